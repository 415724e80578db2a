//! The causes of a refusal that its reason does not distinguish.
//!
//! Applications match on `Reason` and construct `Refusal`, so neither can gain a member. These
//! causes are therefore encoded in other fields, as catena 0.5 sends and expects them. Only this
//! module reads the encodings.

use std::time::Duration;

use bytes::Bytes;

use crate::errors::{Reason, Refusal};

/// The retry delay that marks the refusals of a shard that is being merged. A merge takes a few
/// commits, and a doubling delay would outlast it.
const MERGE_RETRY_AFTER: Duration = Duration::from_millis(2);
/// The words that mark the refusal of a shard with a full log, whose reason is that of any overload.
pub const LOG_FULL: &str = "its log has no room left";
/// The start of the refusal of a prefix that is over its quota, whose reason is that of a full disk.
/// The prefix follows, up to the next quote.
pub const OVER_QUOTA: &str = "quota exceeded for prefix \"";
/// The words that mark the refusal of a user who is over a rate limit, whose reason is that of any
/// overload.
pub const OVER_RATE: &str = "has exceeded the quota of";

/// Returns true if a user's rate limit has caused the refusal.
#[must_use]
pub fn is_over_rate(refusal: &Refusal) -> bool {
    refusal.reason == Reason::Overloaded && refusal.message.contains(OVER_RATE)
}

/// Marks a refusal as one that a merge may have caused.
#[must_use]
pub fn mark_merging(refusal: Refusal) -> Refusal {
    refusal.retry_after(MERGE_RETRY_AFTER)
}

/// Returns true if a merge may have caused the refusal.
#[must_use]
pub fn is_merging(refusal: &Refusal) -> bool {
    refusal.retry_after == Some(MERGE_RETRY_AFTER)
}

/// Returns true if `message` includes the refusal of a shard with a full log.
#[must_use]
pub fn is_log_full(message: &str) -> bool {
    message.contains(LOG_FULL)
}

/// Returns the definite refusal of new data under `prefix`, which is over its quota.
#[must_use]
pub fn over_quota(prefix: &[u8]) -> Refusal {
    let escape = |byte: &u8| match byte {
        b' '..=b'~' if !b"\"\\".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    let prefix: String = prefix.iter().map(escape).collect();
    let message =
        format!("{OVER_QUOTA}{prefix}\": write less, delete keys under it, or raise its quota");
    Refusal::new(Reason::ReadOnly, message)
}

/// Returns the prefix that `message` names, if it is that of [`over_quota`].
#[must_use]
pub fn quota_prefix(message: &str) -> Option<Bytes> {
    let (escaped, _) = message.strip_prefix(OVER_QUOTA)?.split_once('"')?;
    let mut parts = escaped.split("\\x");
    let mut prefix = Vec::from(parts.next()?);
    for part in parts {
        let (digits, plain) = part.split_at_checked(2)?;
        prefix.push(u8::from_str_radix(digits, 16).ok()?);
        prefix.extend(plain.bytes());
    }
    Some(prefix.into())
}
