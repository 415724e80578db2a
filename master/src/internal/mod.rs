//! Items for the binary, tests and the harness. They may change in any release.

// Not behind `testing`: the default build has the harness, and must have no failpoints.
mod node_model;

pub use self::node_model::NodeModel;
pub use crate::control::stop::{
    MasterStanding, STOP_PERMIT_LIFETIME, Shortfall, SizeLimit, StopFacts, StopObstacle,
    StopVerdict, may_stop,
};
pub use crate::leader::stops::StopDecisions;
use crate::runtime::RunningMaster;

/// Waits until `master` leads, or a leader has replicated to it. Cancel-safe.
pub async fn membership_confirmed(master: &RunningMaster) {
    master.context.raft.membership_confirmed().await;
}

/// Returns true if `master` has failed, and its own Raft group has confirmed its removal.
#[must_use]
pub fn is_removal_confirmed(master: &RunningMaster) -> bool {
    master.context.raft.is_removal_confirmed()
}

/// Adds `delay` to each fsync of a master's Raft log, also to one that is in progress.
#[cfg(feature = "testing")]
pub fn delay_fsyncs(raft: &crate::raft::RaftHandle, delay: std::time::Duration) {
    raft.delay_fsyncs(delay);
}
