//! The messages between `catena lock` and its guard: one JSON line each, on two pipes.

use serde::{Deserialize, Serialize};

/// A message to the guard. The end of the pipe has the meaning of [`Order::Stop`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// The lock is held until this time, in nanoseconds since boot.
    HeldUntil(u64),
    /// Pass this signal on to the command.
    Signal(i32),
    /// The lock is lost.
    Stop,
}

/// The guard's only message, sent when the command and all its descendants are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Report {
    /// The command ended under the lock, with this exit status.
    Exited(u8),
    /// The command was stopped, or never started, because the lock was lost or about to expire.
    Stopped,
}

/// Returns the line of a message. It is short enough for a pipe to take it atomically.
pub(super) fn encode(message: impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(&message).unwrap_or_default();
    line.push(b'\n');
    line
}
