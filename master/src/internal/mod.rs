//! Items for tests and the harness. They may change in any release.

// Not behind `testing`: the default build has the harness, and must have no failpoints.
mod node_model;

pub use self::node_model::NodeModel;
pub use crate::control::stop::{
    MasterStanding, STOP_PERMIT_LIFETIME, Shortfall, SizeLimit, StopFacts, StopObstacle,
    StopVerdict, may_stop,
};

/// Adds `delay` to each fsync of a master's Raft log, also to one that is in progress.
#[cfg(feature = "testing")]
pub fn delay_fsyncs(raft: &crate::raft::RaftHandle, delay: std::time::Duration) {
    raft.delay_fsyncs(delay);
}
