//! A user's limits on requests and bytes per second. They are counted here, because the nodes see
//! only the reads and commits that the commands of many connections share.
//!
//! Above a limit, a command waits for as long as its client does, and is never refused. A block
//! waits and counts as a whole, when it ends.

use std::io;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::Connection;
use super::close::dropped;
use crate::commands::{Control, Handler, Spec};

/// The most commands of a handshake. It covers a login, a name, a library, a database and a check.
const HANDSHAKE_COMMANDS_MAX: u8 = 8;

/// The commands of one connection that do not count toward the limits yet.
#[derive(Debug)]
pub(super) struct Uncounted {
    /// The number of further commands that may belong to the handshake, which never counts.
    handshake_left: u8,
    /// The commands of the open block, and their size.
    commands: u64,
    bytes: usize,
}

impl Default for Uncounted {
    fn default() -> Self {
        Self {
            handshake_left: HANDSHAKE_COMMANDS_MAX,
            commands: 0,
            bytes: 0,
        }
    }
}

impl Connection {
    /// Takes the next command, whose `spec` is `None` if it is invalid. Returns true if it must now
    /// wait for the limits, and then count.
    pub(super) fn must_count(&mut self, spec: Option<&Spec>, args: &[Bytes]) -> bool {
        let uncounted = &mut self.uncounted;
        if uncounted.handshake_left > 0 && spec.is_some_and(|spec| spec.is_handshake(args)) {
            uncounted.handshake_left -= 1;
            return false;
        }
        uncounted.handshake_left = 0;
        uncounted.commands += 1;
        uncounted.bytes += args.iter().map(Bytes::len).sum::<usize>();
        let joins_block = |spec: &Spec| match spec.handler {
            Handler::Control(Control::Multi) => !self.multi.is_open(),
            _ => self.multi.would_queue(spec),
        };
        !spec.is_some_and(joins_block)
    }

    /// Counts the last command, or the block that it ends.
    pub(super) fn count_commands(&mut self) {
        let commands = std::mem::take(&mut self.uncounted.commands);
        let bytes = std::mem::take(&mut self.uncounted.bytes);
        self.access.charge_rates(commands, bytes as u64);
    }

    /// Counts the replies since the last call, and returns their size.
    pub(super) fn count_replies(&mut self) -> usize {
        let bytes = std::mem::take(&mut self.wire.uncounted_bytes);
        if bytes > 0 && self.uncounted.handshake_left == 0 {
            self.access.charge_rates(0, bytes as u64);
        }
        bytes
    }

    /// Waits until the user is within its limits. Fails if the input ends first, because the client
    /// may have sent the waiting commands again, and newer ones after them.
    pub(super) async fn wait_for_rate(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let held_bytes = self.uncounted.bytes + self.pending_bytes + self.parser.held_bytes();
        // The command of a revoked user goes on to get its error.
        while let Some(delay) = self.access.rate_delay().filter(|_| !self.is_denied()) {
            let until = Instant::now() + delay;
            while Instant::now() < until {
                let input_max = self.wire.read_ahead_max(began, held_bytes);
                // Pushes must not overtake the replies of pending units.
                if self.pending.is_empty() {
                    self.attend(Some(until), input_max).await?;
                } else {
                    let receiving = self.wire.receive(&self.mailbox, input_max);
                    timeout_at(until, receiving).await.ok().transpose()?;
                }
                if self.wire.has_ended() {
                    return Err(dropped());
                }
            }
            self.on_read_ahead();
        }
        Ok(())
    }
}
