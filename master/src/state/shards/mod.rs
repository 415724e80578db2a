//! The shards: their records, chain changes, placement, splits and merges.

pub(super) mod boundary;
pub mod chains;
pub(super) mod floor;
pub mod keep_together;
pub(super) mod merge;
pub mod placement;
pub mod reconfigure;
pub(super) mod replicas;
pub(super) mod retired;
pub(super) mod scaling;
pub mod shard;
pub(super) mod split;
pub(super) mod voluntary;
