//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.
//!
//! A block waits and counts as a whole, when it ends.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::Connection;
use crate::Access;
use crate::commands::{Call, Control, Handler, Local, Spec};
use crate::limits::RATE_WAIT_MAX;
use crate::transaction::{Exec, Unit, is_result};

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
        let is_exempt = || match spec.handler {
            _ if self.multi.is_open() => self.multi.would_queue(spec),
            // If these were refused, later commands would run outside their block, as another user
            // or in another database.
            Handler::Control(_) | Handler::Local(Local::Auth | Local::Hello | Local::Select) => {
                true
            }
            _ => {
                LOCK_COMMANDS.contains(&spec.name)
                    && bytes <= LOCK_BYTES_MAX
                    && arrived >= previous + LOCK_PAUSE_MIN
            }
        };
        self.access.rate_delay().is_some() && !is_exempt()
    }

    /// Makes such a command wait. Returns false if it has been refused.
    pub(super) async fn admit_over_rate(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
    ) -> io::Result<bool> {
        // A refusal could drop a job, so it waits in the same way as during an outage.
        if self.moves_job(spec, args) {
            self.unpaid = Some(Cost::default());
            return Ok(true);
        }
        self.execute_pending().await?;
        if self.wait_for_rate().await? {
            return Ok(true);
        }
        match spec.handler {
            Handler::Control(Control::Exec) => {
                self.multi.reset();
                self.uncharged = Cost::default();
            }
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

    /// Returns true if the command, or the block that it ends, moves a job and can run as a follow-up.
    fn moves_job(&self, spec: &'static Spec, args: &[Bytes]) -> bool {
        let is_last = self.wire.input.is_empty();
        let call = |spec: &'static Spec, args: &[Bytes]| {
            let args = matches!(spec.handler, Handler::Data(..)).then(|| args.to_vec())?;
            let call = Call::new(spec, args, self.session.database).ok()?;
            Some(Unit::Call(call))
        };
        let unit = match spec.handler {
            _ if self.session.tracker.is_some() => None,
            // Making its unit could store the script, which a refused command must not do.
            Handler::Eval { .. } => {
                return is_last && !self.multi.is_open() && args.get(3).is_some_and(is_result);
            }
            Handler::Control(Control::Exec) => {
                let commands = self.multi.commands().iter();
                let units: Option<_> = commands.map(|(spec, args)| call(spec, args)).collect();
                units.map(|units| Unit::Exec(Exec::new(units, Vec::new())))
            }
            _ => call(spec, args).filter(|_| !self.multi.is_open()),
        };
        let (Some(mut unit), Ok(executor)) = (unit, &self.executor) else {
            return false;
        };
        executor.mark_retry(&mut unit);
        unit.is_record() || is_last && unit.moves_job()
    }

    /// Counts an admitted command of this size. A queued one counts with the end of its block.
    pub(super) fn charge_command(&mut self, spec: &Spec, bytes: usize) {
        self.uncharged.commands += 1;
        self.uncharged.bytes += bytes;
        if let Some(unpaid) = &mut self.unpaid {
            *unpaid = std::mem::take(&mut self.uncharged);
        } else if !self.multi.would_queue(spec) {
            std::mem::take(&mut self.uncharged).charge(&*self.access);
        }
    }

    /// Waits until the user is within its limits. Returns false at the time limit.
    pub(super) async fn wait_for_rate(&mut self) -> io::Result<bool> {
        self.wire.make_room().await?;
        // The commands of a pipeline must not each wait for their own time limit.
        let patience = if self.has_hit_rate {
            Duration::ZERO
        } else {
            RATE_WAIT_MAX
        };
        let began = Instant::now();
        let deadline = began + patience;
        while let Some(delay) = self.access.rate_delay() {
            if Instant::now() >= deadline {
                self.has_hit_rate = true;
                return Ok(false);
            }
            sleep_until(deadline.min(Instant::now() + delay)).await;
            self.active_at = Instant::now();
        }
        self.pipeline.rate_wait = began.elapsed();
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
