//! Items that other crates of the workspace need. They may change in any release.

pub use crate::metadata::is_forgotten;
use crate::read::ShardPlan;

/// The shards whose data is read at once. Each holds a few objects in memory.
pub const SHARDS_AT_ONCE: usize = 4;

/// Returns the start of the range that a plan restores.
#[must_use]
pub fn first_key(plan: &ShardPlan) -> &[u8] {
    &plan.range.start
}

/// Returns true if the plans restore only a part of some batches from before their shards' split.
#[must_use]
pub fn may_divide_batches(left: &ShardPlan, right: &ShardPlan) -> bool {
    left.lacks_shared_write(right) || right.lacks_shared_write(left)
}
