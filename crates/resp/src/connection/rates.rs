//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.
//!
//! A block waits and counts as a whole, when it ends.
//!
//! Job libraries drop a job or exit after errors of too many commands to list. So no command is refused
//! once its user has shown a worker. It waits for as long as its client does.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout};

use super::Connection;
use super::wire::Grace;
use crate::Access;
use crate::commands::{Call, Control, Handler, Local, Spec};
use crate::limits::RATE_WAIT_MAX;
use crate::store::Executor;
use crate::transaction::{Exec, Unit};

/// The commands with which clients renew and release locks.
const LOCK_COMMANDS: [&str; 6] = ["del", "eval", "evalsha", "expire", "pexpire", "unlink"];
/// The size of such a command, which may include its script, and of a `PING` that is never refused.
const SMALL_BYTES_MAX: usize = 4 << 10;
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

/// Returns true for a command that needs nothing of the cluster, and is never refused. Later commands
/// would run outside their block, as another user or in another database, and clients take a failed
/// `PING` for a failed server.
fn manages_connection(spec: &Spec, bytes: usize) -> bool {
    match spec.handler {
        Handler::Control(control) => !matches!(control, Control::Watch),
        Handler::Local(Local::Auth | Local::Hello | Local::Select) => true,
        _ => spec.name == "ping" && bytes <= SMALL_BYTES_MAX,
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
    pub(super) fn is_over_rate(&mut self, spec: &Spec, bytes: usize, arrived: Instant) -> bool {
        let previous = self.active_at;
        self.active_at = previous.max(arrived);
        let is_exempt = || {
            if self.multi.is_open() {
                return self.multi.would_queue(spec);
            }
            manages_connection(spec, bytes)
                || LOCK_COMMANDS.contains(&spec.name)
                    && bytes <= SMALL_BYTES_MAX
                    && arrived >= previous + LOCK_PAUSE_MIN
        };
        self.access.rate_delay().is_some() && !is_exempt()
    }

    /// Makes such a command wait. Returns false if it has been refused.
    pub(super) async fn admit_over_rate(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
    ) -> io::Result<bool> {
        if let (Some(mut unit), Ok(executor)) = (self.preview(spec, args), &self.executor) {
            executor.mark_retry(&mut unit);
            executor.note_worker(&unit);
            let is_last = self.wire.input.is_empty();
            // These must outlive their connection, so they wait in the same way as during an outage.
            if self.session.tracker.is_none()
                && (unit.is_record() || is_last && unit.job_identity().is_some())
            {
                self.unpaid = Some(Cost::default());
                return Ok(true);
            }
        }
        self.execute_pending().await?;
        let bytes = args.iter().map(Bytes::len).sum();
        if self.wait_for_rate(bytes).await? {
            return Ok(true);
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

    /// Returns the unit of a data command, or of the block of such commands that it ends.
    fn preview(&self, spec: &'static Spec, args: &[Bytes]) -> Option<Unit> {
        let call = |spec: &'static Spec, args: &[Bytes]| {
            let args = matches!(spec.handler, Handler::Data(..)).then(|| args.to_vec())?;
            let call = Call::new(spec, args, self.session.database).ok()?;
            Some(Unit::Call(call))
        };
        if matches!(spec.handler, Handler::Control(Control::Exec)) {
            let commands = self.multi.commands().iter();
            let units: Option<_> = commands.map(|(spec, args)| call(spec, args)).collect();
            return units.map(|units| Unit::Exec(Exec::new(units, Vec::new())));
        }
        call(spec, args).filter(|_| !self.multi.is_open())
    }

    /// Counts an admitted command of this size. A queued one counts with the end of its block.
    pub(super) fn charge_command(&mut self, spec: &Spec, bytes: usize) {
        // Clients that try again after each refusal would otherwise keep their user above the limit.
        if manages_connection(spec, bytes)
            && !self.multi.is_open()
            && self.access.rate_delay().is_some()
        {
            return;
        }
        self.uncharged.commands += 1;
        self.uncharged.bytes += bytes;
        if let Some(unpaid) = &mut self.unpaid {
            *unpaid = std::mem::take(&mut self.uncharged);
        } else if !self.multi.would_queue(spec) {
            std::mem::take(&mut self.uncharged).charge(&*self.access);
        }
    }

    /// Waits until the user is within its limits, with commands of `held_bytes`. Returns false at the
    /// time limit, or for a user with workers at the end of the input.
    pub(super) async fn wait_for_rate(&mut self, held_bytes: usize) -> io::Result<bool> {
        self.wire.make_room().await?;
        let grace = Grace {
            began: Instant::now(),
            ends_early: false,
            held_bytes: held_bytes + self.multi.bytes() + self.parser.held_bytes(),
        };
        let deadline = grace.began + RATE_WAIT_MAX;
        while let Some(delay) = self.access.rate_delay() {
            // A tracking connection would get no invalidations while it waits.
            let is_patient = self.session.tracker.is_none()
                && self.executor.as_ref().is_ok_and(Executor::has_workers);
            // The commands of a pipeline must not each wait for their own time limit or grace.
            let is_late = if is_patient {
                self.has_hit_rate && self.wire.has_ended()
            } else {
                self.has_hit_rate || Instant::now() >= deadline
            };
            if is_late {
                self.has_hit_rate = true;
                return Ok(false);
            }
            if is_patient {
                let ended = self.wire.read_ahead(&self.mailbox, grace);
                self.has_hit_rate = timeout(delay, ended).await.is_ok();
                // Later commands may have arrived, or the user may have been revoked.
                self.recent_script = None;
                self.authorize();
            } else {
                sleep_until(deadline.min(Instant::now() + delay)).await;
            }
            self.active_at = Instant::now();
        }
        self.pipeline.rate_wait = grace.began.elapsed().min(RATE_WAIT_MAX);
        Ok(true)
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
