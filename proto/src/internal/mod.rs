//! Items that other crates of the workspace need. They may change in any release.

pub mod audit;

use crate::limits::{BATCH_OPS_MAX, LARGE_BATCH_OP_BYTES};

/// Returns the bytes that this many operations count toward the size limit of a batch, beside their
/// keys and values.
#[must_use]
pub const fn batch_overhead_bytes(ops: usize) -> usize {
    ops.saturating_sub(BATCH_OPS_MAX) * LARGE_BATCH_OP_BYTES
}
