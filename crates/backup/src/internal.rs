//! Items that other crates of the workspace need. They may change in any release.

/// The shards whose data is read at once. Each holds a few objects in memory.
pub const SHARDS_AT_ONCE: usize = 4;
