//! What the replicas of a shard log and exchange. The crate's root exports these modules.

pub mod message;
pub mod record;
pub mod repair;
pub mod restore;
