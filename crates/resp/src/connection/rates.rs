//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.
//!
//! A block waits and counts as a whole, when it ends.
//!
//! Job libraries drop a job or exit after errors of too many commands to list. So no command is refused
//! once its user has shown a worker. Pops and large commands wait for as long as their client does.
//! The others run after a while, because a job whose command times out is dropped too.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout};

use super::Connection;
use super::wire::Grace;
use crate::Access;
use crate::commands::{Control, Handler, Local, Spec, word};
use crate::limits::{MEMORY_EXEMPT_BYTES, RATE_WAIT_MAX, WORKER_RATE_WAIT_MAX};
use crate::store::Executor;
use crate::transaction::Unit;

/// The commands with which clients renew and release locks.
const LOCK_COMMANDS: [&str; 6] = ["del", "eval", "evalsha", "expire", "pexpire", "unlink"];
/// The size of such a command, which may include its script.
const LOCK_BYTES_MAX: usize = 4 << 10;
/// The pause after which a connection's next such command is not delayed. A holder renews its lock
/// less often, and a flood does not pause.
const LOCK_PAUSE_MIN: Duration = Duration::from_millis(250);

/// The amounts that count toward the limits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    commands: usize,
    bytes: usize,
}

impl Cost {
    pub(super) fn of(unit: &Unit) -> Self {
        Self {
            commands: 1,
            bytes: unit.bytes(),
        }
    }

    fn charge(self, access: &dyn Access) {
        access.charge_rates(self.commands as u64, self.bytes as u64);
    }
}

fn size_of_command(args: &[Bytes]) -> usize {
    args.iter().map(Bytes::len).sum()
}

/// Returns true for a command that needs nothing of the cluster, and is never refused. Later commands
/// would run outside their block, as another user or in another database, and a worker could not open
/// the connection for a record.
fn manages_connection(spec: &Spec, args: &[Bytes]) -> bool {
    match spec.handler {
        Handler::Control(control) => !matches!(control, Control::Watch),
        Handler::Local(Local::Auth | Local::Hello | Local::Select) => true,
        Handler::Local(Local::Client) => matches!(word(&args[1]).as_str(), "setinfo" | "setname"),
        _ => matches!(spec.name, "ping" | "role") && args.len() == 1,
    }
}

/// Charges the `unpaid` cost once the limits allow it. Returns the time to wait until then.
pub(super) fn pay_or_delay(unpaid: &mut Option<Cost>, access: &dyn Access) -> Option<Duration> {
    let delay = unpaid.and_then(|_| access.rate_delay());
    if let Some(cost) = unpaid.take_if(|_| delay.is_none()) {
        cost.charge(access);
    }
    delay
}

impl Connection {
    /// Returns true if a command must wait for its user's limits.
    pub(super) fn is_over_rate(&mut self, spec: &Spec, args: &[Bytes], arrived: Instant) -> bool {
        let previous = self.active_at;
        self.active_at = previous.max(arrived);
        let is_exempt = || {
            if self.multi.is_open() {
                return self.multi.would_queue(spec);
            }
            manages_connection(spec, args)
                || LOCK_COMMANDS.contains(&spec.name)
                    && size_of_command(args) <= LOCK_BYTES_MAX
                    && arrived >= previous + LOCK_PAUSE_MIN
        };
        self.access.rate_delay().is_some() && !is_exempt()
    }

    /// Makes such a command wait. Returns false if it has been refused or dropped.
    pub(super) async fn admit_over_rate(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
    ) -> io::Result<bool> {
        let mut takes_job = false;
        let unit = self.multi.preview(spec, args, self.session.database);
        if let (Some(mut unit), Ok(executor)) = (unit, &self.executor) {
            executor.mark_retry(&mut unit);
            executor.note_worker(&unit);
            takes_job = unit.takes_job();
            let is_last = self.wire.unparsed_bytes() == 0;
            // These must outlive their connection, so they wait in the same way as during an outage.
            if self.session.tracker.is_none()
                && (unit.is_record() || is_last && unit.job_identity().is_some())
            {
                self.unpaid = Some(Cost::default());
                return Ok(true);
            }
        }
        self.execute_pending().await?;
        if takes_job {
            self.unstarted.forget();
        }
        if !self.belongs_to_workers() && self.wait_for_rate().await? {
            return Ok(true);
        }
        // The user's first worker may have appeared during that wait.
        if self.belongs_to_workers() {
            let is_admitted = self.wait_as_worker(size_of_command(args), takes_job).await;
            if !is_admitted {
                self.interrupted = Some(args.to_vec());
                self.drop_command();
            }
            return Ok(is_admitted);
        }
        match spec.handler {
            Handler::Control(Control::Exec) => {
                self.multi.reset();
                self.uncharged = Cost::default();
            }
            Handler::Control(Control::Watch) => self.multi.lose_watch(),
            // The block would stay open.
            Handler::Control(_) => return Ok(true),
            _ => {}
        }
        if self.unconfirmed > 0 {
            self.send_confirmations().await?;
        }
        self.tally.on_rejected(spec);
        self.push(Unit::Ready(self.resources.over_rate()));
        Ok(false)
    }

    /// Counts an admitted command. A queued one counts with the end of its block.
    pub(super) fn charge_command(&mut self, spec: &Spec, args: &[Bytes]) {
        // Clients that try again after each refusal would otherwise keep their user above the limit.
        if manages_connection(spec, args)
            && !self.multi.is_open()
            && self.access.rate_delay().is_some()
        {
            return;
        }
        self.uncharged.commands += 1;
        self.uncharged.bytes += size_of_command(args);
        if let Some(unpaid) = &mut self.unpaid {
            *unpaid = std::mem::take(&mut self.uncharged);
        } else if !self.multi.would_queue(spec) {
            std::mem::take(&mut self.uncharged).charge(&*self.access);
        }
    }

    /// Returns true if the connection's commands are never refused for a limit. A tracking connection
    /// would get no invalidations while it waits.
    fn belongs_to_workers(&self) -> bool {
        self.session.tracker.is_none() && self.executor.as_ref().is_ok_and(Executor::has_workers)
    }

    /// Waits until the user is within its limits. Returns false at the time limit.
    async fn wait_for_rate(&mut self) -> io::Result<bool> {
        // The commands of a pipeline must not each wait for their own time limit.
        let patience = if self.has_hit_rate {
            Duration::ZERO
        } else {
            RATE_WAIT_MAX
        };
        let began = Instant::now();
        if !self.sleep_while_over_rate(began + patience).await? {
            self.has_hit_rate = true;
            return Ok(false);
        }
        self.pipeline.rate_wait = began.elapsed();
        Ok(true)
    }

    /// Delays the pending units, which have been admitted already. Returns false if they are refused.
    pub(super) async fn delay_pending(&mut self) -> io::Result<bool> {
        if !self.belongs_to_workers() {
            return self.wait_for_rate().await;
        }
        let deadline = Instant::now() + WORKER_RATE_WAIT_MAX;
        self.sleep_while_over_rate(deadline).await.map(|_| true)
    }

    /// Returns false if the user is still above a limit at the `deadline`.
    async fn sleep_while_over_rate(&mut self, deadline: Instant) -> io::Result<bool> {
        self.wire.make_room().await?;
        while let Some(delay) = self.access.rate_delay() {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep_until(deadline.min(Instant::now() + delay)).await;
            self.active_at = Instant::now();
        }
        Ok(true)
    }

    /// Makes a worker's command of this size wait. Returns false if the input has ended first.
    async fn wait_as_worker(&mut self, bytes: usize, takes_job: bool) -> bool {
        let grace = Grace {
            began: Instant::now(),
            carries_job: false,
            is_part: false,
            held_bytes: bytes + self.multi.bytes(),
        };
        let is_bounded = !takes_job && grace.held_bytes <= MEMORY_EXEMPT_BYTES;
        // The command of a revoked user goes on to get its error.
        while let Some(delay) = self.access.rate_delay().filter(|_| !self.is_denied()) {
            if is_bounded && grace.began.elapsed() >= WORKER_RATE_WAIT_MAX {
                break;
            }
            let ended = self.wire.read_ahead(&self.mailbox, grace);
            if timeout(delay, ended).await.is_ok() {
                return false;
            }
            // Later commands may have been sent after a `SCRIPT FLUSH` on another connection.
            self.recent_script = None;
            self.active_at = Instant::now();
            self.authorize();
        }
        true
    }

    /// Counts the replies since the last call, and returns their size.
    pub(super) fn charge_replies(&mut self) -> usize {
        let bytes = std::mem::take(&mut self.wire.uncharged_bytes);
        if bytes > 0 {
            self.access.charge_rates(0, bytes as u64);
        }
        bytes
    }
}
