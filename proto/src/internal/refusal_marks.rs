//! The causes of a refusal that its reason does not distinguish.
//!
//! Applications match on `Reason` and construct `Refusal`, so neither can gain a member. These
//! causes are therefore encoded in other fields, as catena 0.5 sends and expects them. Only this
//! module reads the encodings.

use std::time::Duration;

use crate::errors::Refusal;

/// The retry delay that marks the refusals of a shard that is being merged. A merge takes a few
/// commits, and a doubling delay would outlast it.
const MERGE_RETRY_AFTER: Duration = Duration::from_millis(2);
/// The words that mark the refusal of a shard with a full log, whose reason is that of any overload.
pub const LOG_FULL: &str = "its log has no room left";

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
