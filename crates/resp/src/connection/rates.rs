//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Connection;
use crate::commands::{Handler, Local, Spec};
use crate::limits::RATE_WAIT_MAX;

/// The commands with which clients renew and release locks.
const LOCK_COMMANDS: [&str; 6] = ["del", "eval", "evalsha", "expire", "pexpire", "unlink"];
/// The size of such a command, which may include its script.
const LOCK_BYTES_MAX: usize = 4 << 10;
/// The pause after which a connection's next such command is not delayed. A holder renews its lock
/// less often, and a flood does not pause.
const LOCK_PAUSE_MIN: Duration = Duration::from_millis(250);

impl Connection {
    /// Returns true if a command must wait for its user's limits.
    pub(super) fn is_over_rate(&mut self, spec: &Spec, bytes: usize, arrived: Instant) -> bool {
        let previous = self.active_at;
        self.active_at = previous.max(arrived);
        let is_exempt = || match spec.handler {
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
