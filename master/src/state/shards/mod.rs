//! The shards: their records, chain changes, placement and splits.

pub mod chains;
pub mod keep_together;
pub mod placement;
pub mod reconfigure;
pub(super) mod scaling;
pub mod shard;
pub(super) mod split;
