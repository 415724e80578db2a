//! Waiting for a change of the masters' Raft membership or leadership.

use std::ops::ControlFlow;

use super::{Check, Progress, pending};
use crate::admin::monitor::Needs;
use crate::admin::{ClusterMonitor, ClusterView};

/// The state of the masters that [`ClusterMonitor::wait_for_masters`] waits for. Each variant holds
/// a master's ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MastersGoal {
    /// This master is a voter.
    Voter(u64),
    /// This master is no longer a voter.
    Removed(u64),
    /// This master is the leader.
    Leader(u64),
    /// Another master is the leader. With `None`, any leader will do.
    LeaderOtherThan(Option<u64>),
}

impl ClusterMonitor {
    /// Waits, without a time limit, until the masters have a leader and have reached `goal`.
    ///
    /// Calls `on_progress` after each poll that does not end the wait.
    pub async fn wait_for_masters(&self, goal: MastersGoal, on_progress: impl FnMut(&Progress)) {
        // A new leader needs a second to find out that a master is silent.
        self.poll_for_until(Needs::Leader, on_progress, |view| check(view, goal))
            .await;
    }
}

fn check(view: &ClusterView, goal: MastersGoal) -> Check<()> {
    let Some(leader) = view.leader() else {
        return ControlFlow::Continue(Progress::no_leader());
    };
    let is_voter = |id: u64| {
        let mut voters = leader.config.iter().flat_map(|config| &config.masters);
        voters.any(|master| master.master_id == id)
    };
    let same_leader = || pending(format!("master {} is still the leader", leader.master_id));
    match goal {
        MastersGoal::Voter(id) if !is_voter(id) => {
            pending(format!("master {id} is catching up as a learner"))
        }
        MastersGoal::Removed(id) if is_voter(id) => {
            pending(format!("master {id} is still a voter"))
        }
        MastersGoal::Leader(id) if leader.master_id != id => same_leader(),
        MastersGoal::LeaderOtherThan(Some(id)) if leader.master_id == id => same_leader(),
        _ => ControlFlow::Break(()),
    }
}
