//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.
//!
//! A block waits and counts as a whole, at its `EXEC`.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::Connection;
use crate::Access;
use crate::commands::{Control, Handler, Local, Spec};
use crate::limits::RATE_WAIT_MAX;
use crate::transaction::{Exec, Unit};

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

    pub(super) fn charge(self, access: &dyn Access) {
        access.charge_rates(self.commands as u64, self.bytes as u64);
    }
}

const fn is_exec(spec: &Spec) -> bool {
    matches!(spec.handler, Handler::Control(Control::Exec))
}

impl Connection {
    /// Returns true if a command must wait for its user's limits.
    pub(super) fn is_over_rate(&mut self, spec: &Spec, bytes: usize, arrived: Instant) -> bool {
        let previous = self.active_at;
        self.active_at = previous.max(arrived);
        let is_exempt = || match spec.handler {
            _ if self.multi.is_open() => !is_exec(spec),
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
        bytes: usize,
    ) -> io::Result<bool> {
        // A refusal could drop a job, so it waits in the same way as during an outage.
        if self.would_be_follow_up(spec, args).await {
            self.unpaid = Some(self.cost(spec, bytes));
            return Ok(true);
        }
        self.execute_pending().await?;
        if self.wait_for_rate().await? {
            return Ok(true);
        }
        if self.unconfirmed > 0 {
            self.send_confirmations().await?;
        }
        if is_exec(spec) {
            self.multi.reset();
        }
        self.tally.on_rejected(spec);
        self.push(Unit::Ready(self.resources.over_rate()));
        Ok(false)
    }

    /// Returns true if the command, or the block that it ends, would run as a follow-up.
    async fn would_be_follow_up(&mut self, spec: &'static Spec, args: &[Bytes]) -> bool {
        let is_last = self.wire.input.is_empty();
        let commands = if is_exec(spec) {
            self.multi.commands().to_vec()
        } else {
            vec![(spec, args.to_vec())]
        };
        let mut units = Vec::new();
        for (spec, args) in commands {
            match spec.handler {
                // A block with such a command does not run as a follow-up.
                Handler::Local(_) => return false,
                // A script may have to be read or stored, which a refused pipeline must not cause.
                Handler::Eval { .. } if !is_last => {}
                Handler::Data(..) | Handler::Eval { .. } => {
                    units.extend(self.unit(spec, args, self.session.database).await);
                }
                Handler::Control(_) | Handler::Range(_) => {}
            }
        }
        let unit = if is_exec(spec) {
            Some(Unit::Exec(Exec::new(units, Vec::new())))
        } else {
            units.pop()
        };
        let (Some(mut unit), Ok(executor)) = (unit, &self.executor) else {
            return false;
        };
        executor.mark_retry(&mut unit);
        self.session.tracker.is_none()
            && (unit.is_record() || is_last && executor.is_follow_up(&unit))
    }

    /// Returns the cost of a command of this size.
    pub(super) fn cost(&self, spec: &Spec, bytes: usize) -> Cost {
        if is_exec(spec) {
            let queued = self.multi.commands();
            let args = queued.iter().flat_map(|(_, args)| args);
            Cost {
                commands: 1 + queued.len(),
                bytes: bytes + args.map(Bytes::len).sum::<usize>(),
            }
        } else if self.multi.is_open() {
            Cost::default()
        } else {
            Cost { commands: 1, bytes }
        }
    }

    /// Charges the cost of a waiting follow-up once the limits allow it. Returns the time to wait until
    /// then.
    pub(super) fn pay_or_delay(&mut self) -> Option<Duration> {
        let delay = self.unpaid.and_then(|_| self.access.rate_delay());
        if let Some(cost) = self.unpaid.take_if(|_| delay.is_none()) {
            cost.charge(&*self.access);
        }
        delay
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
