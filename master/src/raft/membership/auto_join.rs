//! The leader's side of `auto_join`: admits a master that has started with an empty data directory.
//!
//! It takes an operator's steps, through the same checks: it removes the member that has the
//! newcomer's ID, and then adds the newcomer as a learner. The removal needs a majority of the old
//! membership, for which the newcomer never counts, because every Raft message names the directory
//! that it is meant for. The newcomer repeats its handshake until it is a member, so any leader
//! continues after a failed step.

use catena_proto::ids::MasterId;
use tokio::sync::watch;

use super::changes::MembershipChange;
use super::operator::{MembershipError, check_address};
use crate::raft::RaftHandle;
use crate::raft::transport::handshake::Newcomer;

/// The result of [`RaftHandle::admit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admitted {
    /// The master needs no change: it is a member with this directory, or no longer new.
    Already,
    /// The master is a learner now.
    Added,
    /// The master is a learner now, and the member with its ID and another directory is removed.
    Replaced,
}

impl RaftHandle {
    /// Returns a watch of the newcomer that has last sent a handshake to this master.
    pub(crate) fn newcomers(&self) -> watch::Receiver<Option<Newcomer>> {
        self.local.newcomer.subscribe()
    }

    /// Makes the master at `addr` a learner, in place of any silent member with its ID.
    pub(crate) async fn admit(
        &self,
        id: MasterId,
        addr: &str,
    ) -> Result<Admitted, MembershipError> {
        // Nothing is removed for a master that the leader could not add afterward.
        let newcomer = self.greet(id, addr).await?;
        let (membership, nodes) = self.membership(|member| member == id).await;
        let former = nodes.get(&id);
        if !newcomer.is_new() || former.is_some_and(|node| node.folder == newcomer.node.folder) {
            return Ok(Admitted::Already);
        }
        check_address(&nodes, id, addr)?;
        let mut admitted = Admitted::Added;
        if let Some(former) = former {
            // A second process with a wrong ID must not displace a working voter.
            if membership.responsive.contains(&id) {
                return Err(MembershipError::Refused(format!(
                    "master {id} is running at {}: give the master at {addr} another ID",
                    former.addr
                )));
            }
            let remove = MembershipChange::Remove(id);
            self.change_membership(&remove, false).await?;
            admitted = Admitted::Replaced;
        }
        let add = MembershipChange::Add(id, addr.to_owned());
        self.change_membership(&add, false).await?;
        Ok(admitted)
    }

    /// Returns true if a leader has replicated to this master since its start.
    pub(crate) fn has_followed(&self) -> bool {
        self.local.leader_commit.borrow().is_some()
    }

    /// Waits until this master leads or [has followed](Self::has_followed).
    pub(crate) async fn membership_confirmed(&self) {
        let mut commit = self.local.leader_commit.subscribe();
        let mut leadership = self.leadership.clone();
        tokio::select! {
            // The sender lives as long as `self`.
            _ = async { commit.wait_for(Option::is_some).await.is_ok() } => {}
            true = async { leadership.wait_for(Option::is_some).await.is_ok() } => {}
        }
    }

    /// Returns true if a member of this master's own Raft group has confirmed its removal.
    pub(crate) fn is_removal_confirmed(&self) -> bool {
        *self.local.is_removal_confirmed.borrow()
    }

    /// Returns true if this master votes, with its present data directory.
    pub(crate) fn is_voter(&self) -> bool {
        self.elections.is_voter()
    }
}
