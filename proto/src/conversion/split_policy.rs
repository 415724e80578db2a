//! Conversion of the split policy. The masters validate its values, and nodes only store them.

use crate::split_policy::SplitPolicy;
use crate::wire;

impl From<&SplitPolicy> for wire::SplitPolicy {
    fn from(policy: &SplitPolicy) -> Self {
        Self {
            keep_together: policy.keep_together.clone(),
            paused: policy.paused,
            enabled: policy.enabled,
            shard_bytes_max: policy.shard_bytes_max,
            hot_requests_per_s: policy.hot_requests_per_s,
            hot_excess_percent: policy.hot_excess_percent,
            is_default_rate_chosen: policy.is_default_rate_chosen,
            merges: policy.merges,
        }
    }
}

impl From<wire::SplitPolicy> for SplitPolicy {
    fn from(from: wire::SplitPolicy) -> Self {
        Self {
            keep_together: from.keep_together,
            paused: from.paused,
            enabled: from.enabled,
            shard_bytes_max: from.shard_bytes_max,
            hot_requests_per_s: from.hot_requests_per_s,
            hot_excess_percent: from.hot_excess_percent,
            is_default_rate_chosen: from.is_default_rate_chosen,
            merges: from.merges,
        }
    }
}
