//! The operator's rules for splitting shards, as the cluster config carries them.
//!
//! The masters own these rules. Nodes hold a copy only so that backups and snapshots have it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The keep-together patterns and the scaling policy. The masters store it as JSON, so its field
/// names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitPolicy {
    /// The keep-together patterns, in ascending order.
    pub keep_together: Vec<Bytes>,
    /// True if an operator has paused the scaling controller.
    pub paused: bool,
    /// True if the scaling controller splits shards.
    pub enabled: bool,
    /// The size above which a shard is too large; 0 if it is automatic.
    pub shard_bytes_max: u64,
    /// The reads and writes per second below which a shard is never hot.
    pub hot_requests_per_s: u64,
    /// The amount by which the load of a hot shard's busiest member exceeds that of the average
    /// node.
    pub hot_excess_percent: u64,
    /// True if an operator has set `hot_requests_per_s` to [`HOT_REQUESTS_PER_S_DEFAULT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default_rate_chosen: bool,
    /// True if the scaling controller also merges small and idle shards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub merges: bool,
}

/// The request rate below which a shard is never hot, unless an operator has set another.
pub const HOT_REQUESTS_PER_S_DEFAULT: u64 = 300;

/// Returns true if a shard is hot only while a member is near its capacity. A rate that an operator
/// has set decides instead of that.
#[must_use]
pub const fn is_hot_by_capacity(hot_requests_per_s: u64, is_default_rate_chosen: bool) -> bool {
    hot_requests_per_s == HOT_REQUESTS_PER_S_DEFAULT && !is_default_rate_chosen
}
