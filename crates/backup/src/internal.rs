//! Items that other crates of the workspace need. They may change in any release.

pub use crate::metadata::is_forgotten;

/// The shards whose data is read at once. Each holds a few objects in memory.
pub const SHARDS_AT_ONCE: usize = 4;
