//! The oracle, and its checks of each feature.

pub(super) mod batch_ttl;
#[cfg(test)]
mod containment;
pub(super) mod floor;
pub(super) mod full_disks;
pub(super) mod learners;
pub(super) mod log_time;
pub(super) mod master_decisions;
pub(super) mod merges;
pub(super) mod oracle;
pub(super) mod outputs;
pub(super) mod reads;
pub(super) mod restores;
pub(super) mod splits;
pub(super) mod transactions;
