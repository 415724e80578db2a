//! The state that all tasks of a master share, and the checks that every request passes.

use std::sync::Arc;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::redirect;
use tokio::sync::watch;
use tonic::Status;

use crate::raft::{ProposeError, RaftHandle};
use crate::state::MasterState;

/// What all tasks of a master share.
pub(crate) struct MasterContext {
    pub(crate) cluster: ClusterId,
    pub(crate) me: MasterId,
    pub(crate) raft: RaftHandle,
    /// A fault switch for tests: no node reaches this master. Never set in builds without the feature `testing`.
    pub(crate) cut_nodes: watch::Sender<bool>,
    pub(crate) stop: watch::Sender<bool>,
}

impl MasterContext {
    /// The newest applied state.
    pub(crate) fn state(&self) -> Arc<MasterState> {
        Arc::clone(&self.raft.states().borrow())
    }

    /// Whether this master leads, with a state that is caught up.
    pub(crate) fn is_leading(&self) -> bool {
        self.raft.leadership().borrow().is_some()
    }

    /// Sends whoever wants the leader there.
    pub(crate) fn check_leading(&self) -> Result<(), Status> {
        if self.is_leading() {
            return Ok(());
        }
        Err(self.not_leader())
    }

    /// "Ask the leader."
    pub(crate) fn not_leader(&self) -> Status {
        let leader = self.raft.metrics().leader;
        let elsewhere = leader.filter(|(id, _)| *id != self.me);
        redirect::not_leader(elsewhere.as_ref().map(|(_, addr)| addr.as_str()))
    }

    /// Resolves when the master is asked to stop.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.stop.subscribe();
        async move {
            // The sender lives as long as the master; if it is gone, so is the master.
            let _ = stop.wait_for(|stop| *stop).await;
        }
    }

    /// A request of another cluster is refused before it is looked at.
    pub(crate) fn check_cluster(&self, theirs: ClusterId) -> Result<(), Status> {
        if theirs == self.cluster {
            return Ok(());
        }
        let reason = format!(
            "this is cluster {}, the request is for {theirs}",
            self.cluster
        );
        Err(Refusal::new(Reason::ForeignCluster, reason).to_status())
    }

    /// The same where the id may be left out.
    pub(crate) fn check_cluster_bytes(&self, theirs: &[u8]) -> Result<(), Status> {
        if theirs.is_empty() {
            return Ok(());
        }
        let theirs = ClusterId::from_slice(theirs)
            .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()).to_status())?;
        self.check_cluster(theirs)
    }

    /// What a client hears when a command was not proposed.
    pub(crate) fn propose_error_status(&self, why: &ProposeError) -> Status {
        match why {
            ProposeError::NotLeader { .. } => self.not_leader(),
            other => Status::unavailable(other.to_string()),
        }
    }
}
