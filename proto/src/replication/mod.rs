//! The records and messages of a shard's replicas. The crate's root exports these modules.

pub mod message;
pub mod packed_rows;
pub mod record;
pub mod repair;
pub mod restore;
pub mod salvage;
pub mod transaction;
