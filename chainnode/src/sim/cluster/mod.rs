//! The simulated nodes and clients, and the events that a script applies to them.

pub(super) mod configs;
pub(super) mod deletion;
pub(super) mod floors;
pub(super) mod host;
pub(super) mod listings;
pub(super) mod merges;
pub(super) mod owners;
pub(super) mod processes;
pub(super) mod reads;
pub(super) mod recoveries;
pub(super) mod requests;
pub(super) mod shards;
pub(super) mod splits;
mod stamps;
pub(super) mod transactions;
mod turns;
pub(super) mod watches;
pub(super) mod world;
