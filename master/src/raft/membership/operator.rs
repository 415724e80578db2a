//! What operators ask of the masters themselves: planned, then done, by the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use catena_proto::ids::MasterId;
use futures::future::join_all;
use openraft::RaftMetrics;
use openraft::error::{ClientWriteError, RaftError};

use crate::raft::transport::handshake::Introduction;
use super::changes::{Council, MembersChange, Outlook, removal, was_refused};
use crate::raft::transport::network::Caller;
use crate::raft::timing::PROPOSALS_MAX;
use crate::raft::types::MasterNode;
use crate::raft::{ProposeError, RaftHandle};

/// Why the masters were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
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

fn refused<T>(why: String) -> Result<T, MembersError> {
    Err(MembersError::Refused(why))
}

impl RaftHandle {
    /// Changes the masters, or with `dry_run` says what would change. Only the leader can.
    ///
    /// It returns when the change is agreed on; a master that was added votes later, once it has caught up.
    ///
    /// # Errors
    /// [`MembersError::Refused`]: nothing was done. [`MembersError::Propose`]: this master does not lead (any more), or
    /// no majority answered.
    pub async fn change_members(
        &self,
        change: &MembersChange,
        dry_run: bool,
    ) -> Result<Outlook, MembersError> {
        self.check_leading()?;
        // The two halves of a change that is being finished are a moment apart, and so are what counts and what is agreed on.
        let whole = self.raft.wait(Some(self.timing.propose_timeout()));
        let is_whole = |m: &RaftMetrics<MasterId, MasterNode>| {
            let agreed = m.last_applied >= *m.membership_config.log_id();
            agreed && !is_joint(m.membership_config.membership())
        };
        let whole = whole.metrics(is_whole, "whole");
        // If it stays so, that is what `council` finds.
        let _ = whole.await;
        let (council, nodes) = self.council().await;
        match change {
            MembersChange::Add(id, addr) => {
                let outlook = council.add(*id).map_err(MembersError::Refused)?;
                let newcomer = self.newcomer(*id, addr).await?;
                if !dry_run {
                    let added = self.raft.add_learner(*id, newcomer.node, false);
                    self.finished(added).await?;
                }
                Ok(outlook)
            }
            MembersChange::Remove(id) => {
                if !nodes.contains_key(id) {
                    return Err(MembersError::NoSuch(*id));
                }
                let outlook = council.remove(*id).map_err(MembersError::Refused)?;
                if dry_run {
                    return Ok(outlook);
                }
                if *id == self.me {
                    // Its successor takes it out: whoever asked goes on there.
                    self.hand_over(&council, &nodes, None).await?;
                    return Err(self.not_leading().into());
                }
                let removed = self.raft.change_membership(removal(&council, *id), false);
                self.finished(removed).await?;
                Ok(outlook)
            }
            MembersChange::Transfer(to) => {
                let successor = successor(self.me, &council, *to)?;
                if !dry_run && successor != self.me {
                    self.hand_over(&council, &nodes, Some(successor)).await?;
                }
                Ok(Outlook {
                    voters: council.voters,
                    effects: vec![format!("master {successor} leads")],
                    risk: String::new(),
                })
            }
        }
    }

    /// Who votes and follows, and who of them answers now.
    async fn council(&self) -> (Council, BTreeMap<MasterId, MasterNode>) {
        let (mut council, nodes) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            let members = metrics.membership_config.membership();
            let council = Council {
                voters: members.voter_ids().collect(),
                learners: members.learner_ids().collect(),
                answering: BTreeSet::from([self.me]),
                changing: is_joint(members),
            };
            let nodes = members.nodes();
            let nodes = nodes.map(|(id, node)| (*id, self.book.present(*id, node)));
            (council, nodes.collect::<BTreeMap<_, _>>())
        };
        let Some(me) = self.myself.introduction().await else {
            return (council, nodes);
        };
        let caller = self.caller();
        let others = nodes.iter().filter(|(id, _)| **id != self.me);
        let asked = others.map(|(id, node)| {
            let (caller, me) = (&caller, &me);
            async move {
                let answer = caller.introduce(&node.addr, me).await.ok()?;
                (answer.master == *id && answer.node.folder == node.folder).then_some(*id)
            }
        });
        let answering = join_all(asked).await;
        council.answering.extend(answering.into_iter().flatten());
        (council, nodes)
    }

    /// The master that is to be added, if it is there and has no past.
    async fn newcomer(&self, id: MasterId, addr: &str) -> Result<Introduction, MembersError> {
        let Some(me) = self.myself.introduction().await else {
            return Err(self.not_leading().into());
        };
        let caller = Caller {
            // There is no connection to it yet.
            within: self.timing.silence_max(),
            ..self.caller()
        };
        let there = match caller.introduce(addr, &me).await {
            Ok(there) => there,
            Err(why) => {
                return refused(format!(
                    "no master of this cluster answers at {addr} ({why}): start it with --join first"
                ));
            }
        };
        if there.master != id {
            return refused(format!("{addr} is master {}, not {id}", there.master));
        }
        if there.node.addr != addr {
            return refused(format!(
                "master {id} says that it is reached at {}, not at {addr}: set `advertise` in its config, or name that address",
                there.node.addr
            ));
        }
        let members = self.raft.metrics().borrow().membership_config.clone();
        let known = members.membership().get_node(&id);
        if known.is_some_and(|known| known.folder != there.node.folder) {
            return refused(format!(
                "master {id} is being added with another folder: `catena master remove {id}` first"
            ));
        }
        if known.is_none() && !there.is_new() {
            return refused(format!(
                "master {id} has had a part in a cluster: empty its folder, and start it with --join"
            ));
        }
        Ok(there)
    }

    /// Lets another master lead: waits until a majority may vote, and asks it to start an election.
    async fn hand_over(
        &self,
        council: &Council,
        nodes: &BTreeMap<MasterId, MasterNode>,
        to: Option<MasterId>,
    ) -> Result<(), MembersError> {
        let to = match to {
            Some(to) => to,
            None => successor(self.me, council, None)?,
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
            (council.voters.len() > 3).then(|| HeartbeatPause::new(&self.heartbeats_paused));
        let sent = self.raft.trigger().heartbeat().await;
        sent.map_err(|why| unavailable(why.to_string()))?;
        tokio::time::sleep(self.timing.hand_over_delay()).await;
        let asked = self.caller().take_over(to, node).await;
        asked.map_err(|why| unavailable(format!("master {to} does not take over: {why}")))?;
        let leads = self.raft.wait(Some(self.timing.hand_over_timeout()));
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
    ) -> Result<(), MembersError> {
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

    fn caller(&self) -> Caller {
        Caller {
            cluster: self.cluster,
            me: self.me,
            within: self.timing.election_timeout(),
            peers: self.book.peers.clone(),
            speaks: self.myself.speaks.clone(),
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
    council: &Council,
    to: Option<MasterId>,
) -> Result<MasterId, MembersError> {
    let votes = |id: &MasterId| council.voters.contains(id) && council.answering.contains(id);
    match to {
        Some(to) if votes(&to) => Ok(to),
        Some(to) if council.voters.contains(&to) => refused(format!(
            "master {to} does not answer: start it, or name another one"
        )),
        Some(to) => Err(MembersError::NoSuch(to)),
        None => {
            let others = council.voters.iter().filter(|id| **id != me);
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
