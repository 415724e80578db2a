//! The marks of the rows of native locks, on which clients and nodes must agree.
//! `docs/guide/locks.md` specifies the formats.

/// The start of the value of a lock or an election.
pub const TAG: &str = "catena-lock/1";
/// The separator between a lock's name and the entries of its queue.
pub const INFIX: &str = "/.waiters/";

/// Returns true if `key` lies in the queue of a lock.
#[must_use]
pub fn is_waiter_key(key: &[u8]) -> bool {
    key.windows(INFIX.len())
        .any(|window| window == INFIX.as_bytes())
}
