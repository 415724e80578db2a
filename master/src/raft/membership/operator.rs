//! Carries out an operator's membership changes and leadership transfers on the leader.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::MasterId;
use futures::future::join_all;
use openraft::RaftMetrics;
use openraft::error::{ClientWriteError, RaftError};

use super::changes::{ChangePreview, MembershipChange, RaftMembership, removal, was_refused};
use crate::raft::elections::Elections;
use crate::raft::timing::PROPOSALS_MAX;
use crate::raft::transport::handshake::Handshake;
use crate::raft::transport::network::PeerClient;
use crate::raft::types::MasterNode;
use crate::raft::{ProposeError, RaftHandle};

/// The reason why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The change is invalid or would leave no majority, and was not made. The message includes the
    /// remedy.
    #[error("{0}")]
    Refused(String),
    /// No master has this ID; nothing was changed.
    #[error("there is no master {0}: see `catena master list`")]
    NoSuch(MasterId),
    /// Raft did not confirm the change; see [`ProposeError`] for whether it may still happen.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

fn refused<T>(reason: String) -> Result<T, MembershipError> {
    Err(MembershipError::Refused(reason))
}

impl RaftHandle {
    /// Changes the Raft membership, or only previews the change if `dry_run` is set. Only the
    /// leader can do either.
    ///
    /// Returns when the change is committed. An added master becomes a voter later, once it has
    /// caught up.
    ///
    /// # Errors
    /// [`MembershipError::Refused`] if nothing was changed. [`MembershipError::Propose`] if this
    /// master is not the leader, or no majority responded.
    pub async fn change_membership(
        &self,
        change: &MembershipChange,
        dry_run: bool,
    ) -> Result<ChangePreview, MembershipError> {
        self.check_leading()?;
        // Wait briefly for a change in progress to leave its joint configuration and be applied.
        let settled = self.raft.wait(Some(self.timing.propose_timeout()));
        let is_settled = |m: &RaftMetrics<MasterId, MasterNode>| {
            let agreed = m.last_applied >= *m.membership_config.log_id();
            agreed && !is_joint(m.membership_config.membership())
        };
        let settled = settled.metrics(is_settled, "settled");
        // On a timeout, the checks below report the pending change.
        let _ = settled.await;
        let is_silent = |id| self.book.peers.unreachable_for(id).is_some();
        let needs_probe = |id| needs_probe(change, id, is_silent(id));
        let (membership, nodes) = self.membership(needs_probe).await;
        match change {
            MembershipChange::Add(id, addr) => {
                let preview = membership.add(*id).map_err(MembershipError::Refused)?;
                check_address(&nodes, *id, addr)?;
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
                    // The next leader removes this master: the client is redirected and retries
                    // there.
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
                    effects: vec![format!("master {successor} becomes the leader")],
                    risk: String::new(),
                })
            }
        }
    }

    /// Returns the current membership and addresses, after probing some masters with a handshake.
    /// The others do not count as responsive.
    pub(super) async fn membership(
        &self,
        needs_probe: impl Fn(MasterId) -> bool,
    ) -> (RaftMembership, BTreeMap<MasterId, MasterNode>) {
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
        let others = nodes
            .iter()
            .filter(|(id, _)| **id != self.me && needs_probe(**id));
        let requests = others.map(|(id, node)| {
            let (mut caller, me) = (self.caller(), &me);
            // A change probes three times, and a dead host would use up each timeout.
            if self.book.peers.unreachable_for(*id).is_some() {
                caller.timeout = self.timing.heartbeat_interval();
            }
            async move {
                let response = caller.introduce(&node.addr, Some(*id), me).await.ok()?;
                // A process with another directory lacks this member's votes, and cannot stand in
                // for it.
                (response.master == *id && response.node.folder == node.folder).then_some(*id)
            }
        });
        let responsive = join_all(requests).await;
        membership
            .responsive
            .extend(responsive.into_iter().flatten());
        (membership, nodes)
    }

    /// Returns the handshake of master `id`, if it responds at `addr` and advertises that address.
    pub(super) async fn greet(
        &self,
        id: MasterId,
        addr: &str,
    ) -> Result<Handshake, MembershipError> {
        let Some(me) = self.local.handshake().await else {
            return Err(self.not_leading().into());
        };
        let caller = PeerClient {
            // Allow time to establish the connection.
            timeout: self.timing.silence_max(),
            ..self.caller()
        };
        let joiner = match caller.introduce(addr, Some(id), &me).await {
            Ok(joiner) => joiner,
            Err(error) => {
                return refused(format!(
                    "no master of this cluster responds at {addr} ({error}): start it with --join first"
                ));
            }
        };
        if joiner.master != id {
            return refused(format!("{addr} is master {}, not {id}", joiner.master));
        }
        if joiner.node.addr != addr {
            return refused(format!(
                "master {id} advertises {}, not {addr}: set `advertise` in its config, or use \
                 the advertised address",
                joiner.node.addr
            ));
        }
        Ok(joiner)
    }

    /// Returns the handshake of the master to add, if it responds and has never been in a group.
    async fn joiner(&self, id: MasterId, addr: &str) -> Result<Handshake, MembershipError> {
        let joiner = self.greet(id, addr).await?;
        let members = self.raft.metrics().borrow().membership_config.clone();
        let known = members.membership().get_node(&id);
        if known.is_some_and(|known| known.folder != joiner.node.folder) {
            return refused(format!(
                "master {id} is being added with another data directory: run \
                 `catena master remove {id}` first"
            ));
        }
        // Its log and votes belong to another membership, and Raft would take them for this one's.
        if known.is_none() && !joiner.is_new() {
            return refused(format!(
                "master {id} has belonged to a cluster before: empty its data directory, and \
                 start it with --join"
            ));
        }
        Ok(joiner)
    }

    /// Transfers leadership: waits until a majority is free to vote for another master, then has
    /// the successor start an election.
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
        // The successor needs the complete log to win, so block proposals until the transfer ends.
        let all = u32::try_from(PROPOSALS_MAX).unwrap_or(u32::MAX);
        let quiet = tokio::time::timeout(
            self.timing.propose_timeout(),
            self.proposals.acquire_many(all),
        )
        .await;
        let Ok(Ok(_quiet)) = quiet else {
            return Err(ProposeError::Busy.into());
        };
        // If the successor needs votes of followers, the elector now stops the heartbeats until
        // their leases have expired. One last heartbeat makes them all expire together.
        let _transfer = Transfer::start(&self.elections, to);
        let sent = self.raft.trigger().heartbeat().await;
        sent.map_err(|why| unavailable(why.to_string()))?;
        tokio::time::sleep(self.timing.transfer_delay()).await;
        let requests = self.caller().take_over(to, node).await;
        requests
            .map_err(|why| unavailable(format!("master {to} did not start an election: {why}")))?;
        let mut metrics = self.raft.metrics();
        let elected = async {
            let leads = metrics.wait_for(|m| m.current_leader.is_some_and(|id| id != self.me));
            leads.await.ok()?.current_leader
        };
        let timeout = self.timing.transfer_timeout();
        let Ok(Some(leader)) = self.elections.wait_for_disks(timeout, elected).await else {
            return Err(unavailable(format!("master {to} was not elected: try again")).into());
        };
        tracing::info!(%leader, "leadership transferred");
        Ok(())
    }

    /// Waits for a membership change to commit, with a timeout.
    async fn finished<T>(
        &self,
        change: impl Future<
            Output = Result<T, RaftError<MasterId, ClientWriteError<MasterId, MasterNode>>>,
        >,
    ) -> Result<(), MembershipError> {
        let timeout = self.timing.propose_timeout();
        match self.elections.wait_for_disks(timeout, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(self.not_leading().into())
            }
            Ok(Err(why)) if was_refused(&why) => refused(format!(
                "another membership change is in progress: try again ({why})"
            )),
            Ok(Err(why)) => Err(ProposeError::Unavailable {
                why: why.to_string(),
            }
            .into()),
            Err(timeout) => Err(ProposeError::Unavailable {
                why: format!("timed out after {timeout:?}"),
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

/// Refuses the address of another master, which could never respond again but would still count
/// toward the majority.
pub(super) fn check_address(
    nodes: &BTreeMap<MasterId, MasterNode>,
    id: MasterId,
    addr: &str,
) -> Result<(), MembershipError> {
    let mut others = nodes.iter().filter(|(other, _)| **other != id);
    match others.find(|(_, node)| node.addr.eq_ignore_ascii_case(addr)) {
        Some((holder, _)) => refused(format!(
            "{addr} is the address of master {holder}: give master {id} an address of its own; \
             or, if master {holder} is lost, run `catena master remove {holder}` first"
        )),
        None => Ok(()),
    }
}

/// Returns true if `change` depends on whether master `id` responds now. `is_silent` is true if it
/// has stopped responding to heartbeats, in which case a probe probably uses up its timeout.
fn needs_probe(change: &MembershipChange, id: MasterId, is_silent: bool) -> bool {
    match change {
        MembershipChange::Transfer(Some(to)) => id == *to,
        MembershipChange::Transfer(None) => !is_silent,
        // Whether the master that is removed responds has no effect on the new majority.
        MembershipChange::Remove(removed) if id == *removed => !is_silent,
        // A master that has just been started may be needed for the majority.
        MembershipChange::Add(..) | MembershipChange::Remove(_) => true,
    }
}

/// Returns true if Raft is in a joint configuration.
fn is_joint(members: &openraft::Membership<MasterId, MasterNode>) -> bool {
    members.get_joint_config().len() > 1
}

/// Returns the next leader: the one that the operator named, or the first other voter that
/// responds.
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
            "master {to} does not respond: start it, or choose another one"
        )),
        Some(to) => Err(MembershipError::NoSuch(to)),
        None => {
            let others = membership.voters.iter().filter(|id| **id != me);
            others.copied().find(votes).map_or_else(
                || refused("no other master responds: start one first".into()),
                Ok,
            )
        }
    }
}

/// Lets the leader vote for its successor, until it is dropped.
struct Transfer<'a>(&'a Elections);

impl<'a> Transfer<'a> {
    fn start(elections: &'a Elections, to: MasterId) -> Self {
        elections.with(|elector, _| elector.on_transfer(Some(to)));
        Self(elections)
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.with(|elector, _| elector.on_transfer(None));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_master_is_probed_only_for_a_change_that_depends_on_it() {
        let (silent, other) = (MasterId::new(1), MasterId::new(2));
        for (change, expected) in [
            (MembershipChange::Transfer(None), false),
            (MembershipChange::Transfer(Some(other)), false),
            (MembershipChange::Transfer(Some(silent)), true),
            (MembershipChange::Remove(silent), false),
            (MembershipChange::Remove(other), true),
        ] {
            assert_eq!(needs_probe(&change, silent, true), expected, "{change:?}");
        }
    }
}
