//! What operators ask of the masters themselves: planned, then done, by the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use catena_proto::ids::MasterId;
use futures::future::join_all;
use openraft::RaftMetrics;
use openraft::error::{ClientWriteError, RaftError};

use super::changes::{ChangePreview, MembershipChange, RaftMembership, removal, was_refused};
use crate::raft::timing::PROPOSALS_MAX;
use crate::raft::transport::handshake::Handshake;
use crate::raft::transport::network::PeerClient;
use crate::raft::types::MasterNode;
use crate::raft::{ProposeError, RaftHandle};

/// Why the masters were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// It makes no sense, or would leave no majority: nothing was done. The words name the mend.
    #[error("{0}")]
    Refused(String),
    /// No master has that name: nothing was done.
    #[error("there is no master {0}: see `catena master list`")]
    NoSuch(MasterId),
    /// Not as far as is known.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

fn refused<T>(reason: String) -> Result<T, MembershipError> {
    Err(MembershipError::Refused(reason))
}

impl RaftHandle {
    /// Changes the masters, or with `dry_run` says what would change. Only the leader can.
    ///
    /// It returns when the change is agreed on; a master that was added votes later, once it has caught up.
    ///
    /// # Errors
    /// [`MembershipError::Refused`]: nothing was done. [`MembershipError::Propose`]: this master does not lead (any more), or
    /// no majority answered.
    pub async fn change_membership(
        &self,
        change: &MembershipChange,
        dry_run: bool,
    ) -> Result<ChangePreview, MembershipError> {
        self.check_leading()?;
        // The two halves of a change that is being finished are a moment apart, and so are what counts and what is agreed on.
        let settled = self.raft.wait(Some(self.timing.propose_timeout()));
        let is_settled = |m: &RaftMetrics<MasterId, MasterNode>| {
            let agreed = m.last_applied >= *m.membership_config.log_id();
            agreed && !is_joint(m.membership_config.membership())
        };
        let settled = settled.metrics(is_settled, "settled");
        // If it stays so, that is what `membership` finds.
        let _ = settled.await;
        let (membership, nodes) = self.membership().await;
        match change {
            MembershipChange::Add(id, addr) => {
                let preview = membership.add(*id).map_err(MembershipError::Refused)?;
                let joiner = self.joiner(*id, addr).await?;
                if !dry_run {
                    let added = self.raft.add_learner(*id, joiner.node, false);
                    self.finished(added).await?;
                }
                Ok(preview)
            }
            MembershipChange::Remove(id) => {
                if !nodes.contains_key(id) {
                    return Err(MembershipError::NoSuch(*id));
                }
                let preview = membership.remove(*id).map_err(MembershipError::Refused)?;
                if dry_run {
                    return Ok(preview);
                }
                if *id == self.me {
                    // Its successor takes it out: whoever asked goes on there.
                    self.transfer_leadership(&membership, &nodes, None).await?;
                    return Err(self.not_leading().into());
                }
                let removed = self
                    .raft
                    .change_membership(removal(&membership, *id), false);
                self.finished(removed).await?;
                Ok(preview)
            }
            MembershipChange::Transfer(to) => {
                let successor = successor(self.me, &membership, *to)?;
                if !dry_run && successor != self.me {
                    self.transfer_leadership(&membership, &nodes, Some(successor))
                        .await?;
                }
                Ok(ChangePreview {
                    voters: membership.voters,
                    effects: vec![format!("master {successor} leads")],
                    risk: String::new(),
                })
            }
        }
    }

    /// Who votes and follows, and who of them answers now.
    async fn membership(&self) -> (RaftMembership, BTreeMap<MasterId, MasterNode>) {
        let (mut membership, nodes) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            let members = metrics.membership_config.membership();
            let membership = RaftMembership {
                voters: members.voter_ids().collect(),
                learners: members.learner_ids().collect(),
                responsive: BTreeSet::from([self.me]),
                changing: is_joint(members),
            };
            let nodes = members.nodes();
            let nodes = nodes.map(|(id, node)| (*id, self.book.resolve(*id, node)));
            (membership, nodes.collect::<BTreeMap<_, _>>())
        };
        let Some(me) = self.local.handshake().await else {
            return (membership, nodes);
        };
        let caller = self.caller();
        let others = nodes.iter().filter(|(id, _)| **id != self.me);
        let requests = others.map(|(id, node)| {
            let (caller, me) = (&caller, &me);
            async move {
                let response = caller.introduce(&node.addr, me).await.ok()?;
                (response.master == *id && response.node.folder == node.folder).then_some(*id)
            }
        });
        let responsive = join_all(requests).await;
        membership
            .responsive
            .extend(responsive.into_iter().flatten());
        (membership, nodes)
    }

    /// The master that is to be added, if it is there and has no past.
    async fn joiner(&self, id: MasterId, addr: &str) -> Result<Handshake, MembershipError> {
        let Some(me) = self.local.handshake().await else {
            return Err(self.not_leading().into());
        };
        let caller = PeerClient {
            // There is no connection to it yet.
            timeout: self.timing.silence_max(),
            ..self.caller()
        };
        let joiner = match caller.introduce(addr, &me).await {
            Ok(joiner) => joiner,
            Err(error) => {
                return refused(format!(
                    "no master of this cluster answers at {addr} ({error}): start it with --join first"
                ));
            }
        };
        if joiner.master != id {
            return refused(format!("{addr} is master {}, not {id}", joiner.master));
        }
        if joiner.node.addr != addr {
            return refused(format!(
                "master {id} says that it is reached at {}, not at {addr}: set `advertise` in its config, or name that address",
                joiner.node.addr
            ));
        }
        let members = self.raft.metrics().borrow().membership_config.clone();
        let known = members.membership().get_node(&id);
        if known.is_some_and(|known| known.folder != joiner.node.folder) {
            return refused(format!(
                "master {id} is being added with another folder: `catena master remove {id}` first"
            ));
        }
        if known.is_none() && !joiner.is_new() {
            return refused(format!(
                "master {id} has had a part in a cluster: empty its folder, and start it with --join"
            ));
        }
        Ok(joiner)
    }

    /// Lets another master lead: waits until a majority may vote, and asks it to start an election.
    async fn transfer_leadership(
        &self,
        membership: &RaftMembership,
        nodes: &BTreeMap<MasterId, MasterNode>,
        to: Option<MasterId>,
    ) -> Result<(), MembershipError> {
        let to = match to {
            Some(to) => to,
            None => successor(self.me, membership, None)?,
        };
        let Some(node) = nodes.get(&to) else {
            return refused(format!("there is no master {to}"));
        };
        let unavailable = |why: String| ProposeError::Unavailable { why };
        // Whoever is to win must lack nothing: nobody proposes until it is over.
        let all = u32::try_from(PROPOSALS_MAX).unwrap_or(u32::MAX);
        let quiet = tokio::time::timeout(
            self.timing.propose_timeout(),
            self.proposals.acquire_many(all),
        )
        .await;
        let Ok(Ok(_quiet)) = quiet else {
            return Err(ProposeError::Busy.into());
        };
        // Of up to three voters, the successor and this master are a majority. With more, the
        // followers' leases have to expire. They all start with one last heartbeat.
        let _pause =
            (membership.voters.len() > 3).then(|| HeartbeatPause::new(&self.heartbeats_paused));
        let sent = self.raft.trigger().heartbeat().await;
        sent.map_err(|why| unavailable(why.to_string()))?;
        tokio::time::sleep(self.timing.transfer_delay()).await;
        let requests = self.caller().take_over(to, node).await;
        requests.map_err(|why| unavailable(format!("master {to} does not take over: {why}")))?;
        let leads = self.raft.wait(Some(self.timing.transfer_timeout()));
        let leads = leads.metrics(|m| m.current_leader.is_some_and(|id| id != self.me), "");
        let metrics = leads
            .await
            .map_err(|_| unavailable(format!("master {to} was not elected: try again")))?;
        tracing::info!(leader = ?metrics.current_leader, "handed over");
        Ok(())
    }

    /// Waits for a change of the members, within a bound.
    async fn finished<T>(
        &self,
        change: impl Future<
            Output = Result<T, RaftError<MasterId, ClientWriteError<MasterId, MasterNode>>>,
        >,
    ) -> Result<(), MembershipError> {
        match tokio::time::timeout(self.timing.propose_timeout(), change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(self.not_leading().into())
            }
            Ok(Err(why)) if was_refused(&why) => refused(format!(
                "another change of the masters is under way: try again ({why})"
            )),
            Ok(Err(why)) => Err(ProposeError::Unavailable {
                why: why.to_string(),
            }
            .into()),
            Err(_) => Err(ProposeError::Unavailable {
                why: format!("waited for {:?}", self.timing.propose_timeout()),
            }
            .into()),
        }
    }

    fn caller(&self) -> PeerClient {
        PeerClient {
            cluster: self.cluster,
            me: self.me,
            timeout: self.timing.election_timeout(),
            peers: self.book.peers.clone(),
            speaks: self.local.speaks.clone(),
        }
    }

    fn check_leading(&self) -> Result<(), ProposeError> {
        match *self.leadership.borrow() {
            Some(_) => Ok(()),
            None => Err(self.not_leading()),
        }
    }
}

/// Raft is between two sets of members.
fn is_joint(members: &openraft::Membership<MasterId, MasterNode>) -> bool {
    members.get_joint_config().len() > 1
}

/// Who leads next: whom the operator named, or the first that answers.
fn successor(
    me: MasterId,
    membership: &RaftMembership,
    to: Option<MasterId>,
) -> Result<MasterId, MembershipError> {
    let votes =
        |id: &MasterId| membership.voters.contains(id) && membership.responsive.contains(id);
    match to {
        Some(to) if votes(&to) => Ok(to),
        Some(to) if membership.voters.contains(&to) => refused(format!(
            "master {to} does not answer: start it, or name another one"
        )),
        Some(to) => Err(MembershipError::NoSuch(to)),
        None => {
            let others = membership.voters.iter().filter(|id| **id != me);
            others.copied().find(votes).map_or_else(
                || refused("no other master answers: start one first".into()),
                Ok,
            )
        }
    }
}

/// Pauses the heartbeats until it is dropped.
struct HeartbeatPause<'a>(&'a AtomicBool);

impl<'a> HeartbeatPause<'a> {
    fn new(paused: &'a AtomicBool) -> Self {
        paused.store(true, Ordering::Relaxed);
        Self(paused)
    }
}

impl Drop for HeartbeatPause<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
