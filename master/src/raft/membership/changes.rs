//! Who votes: added, removed and looked after while the cluster runs.
//!
//! An operator changes one thing at a time. What follows from it is the leader's:
//! a master that was added follows first and votes once it has caught up, a change
//! that a lost leader left half done is finished, and a master that has moved is
//! noted with its new address. A leader that takes over finds all that in Raft.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::MasterId;
use catena_proto::limits::MASTERS_MAX;
use openraft::error::{ClientWriteError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::{ChangeMembers, Raft};
use tokio::sync::watch;

use crate::raft::timing::{LEARNER_LAG_MAX, MEMBERSHIP_CHANGE_RETRY};
use crate::raft::transport::address_book::AddressBook;
use crate::raft::types::{MasterNode, MasterRaft, Term};

type Metrics = RaftMetrics<MasterId, MasterNode>;
type Change = ChangeMembers<MasterId, MasterNode>;

/// What an operator wants of the masters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// A master that was started with `--join`, at this address.
    Add(MasterId, String),
    /// A master leaves for good.
    Remove(MasterId),
    /// Another one leads: this one, or whoever is closest.
    Transfer(Option<MasterId>),
}

/// The masters at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftMembership {
    /// Who votes.
    pub(crate) voters: BTreeSet<MasterId>,
    /// Who follows, and does not vote yet.
    pub(crate) learners: BTreeSet<MasterId>,
    /// Who answers, of both.
    pub(crate) responsive: BTreeSet<MasterId>,
    /// A change is half done.
    pub(crate) changing: bool,
}

/// What a change would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangePreview {
    /// Who votes then.
    pub voters: BTreeSet<MasterId>,
    /// For people, one sentence each.
    pub effects: Vec<String>,
    /// What an operator has to accept first; empty if nothing.
    pub risk: String,
}

impl RaftMembership {
    /// Masters that may still be lost while a majority answers; `None` without a majority.
    fn spare(&self) -> Option<usize> {
        let responsive = self.voters.intersection(&self.responsive).count();
        responsive.checked_sub(self.voters.len() / 2 + 1)
    }

    fn preview(&self, voters: BTreeSet<MasterId>, effect: String) -> ChangePreview {
        let after = Self {
            voters,
            ..self.clone()
        };
        let spare = after.spare().unwrap_or(0);
        let risk = match (self.spare(), spare) {
            (Some(1..), 0) => {
                let all = after.voters.len();
                format!(
                    "with {all} masters left the loss of one more leaves no majority, and nothing changes hands until it is back"
                )
            }
            _ => String::new(),
        };
        ChangePreview {
            effects: vec![
                effect,
                format!("the masters then survive the loss of {spare} more"),
            ],
            voters: after.voters,
            risk,
        }
    }

    fn check_no_change_pending(&self) -> Result<(), String> {
        if let Some(learner) = self.learners.first() {
            return Err(format!(
                "master {learner} is being added: wait until it votes, or take it back with `catena master remove {learner}`"
            ));
        }
        match self.changing {
            true => Err("another change of the masters is under way: try again".to_owned()),
            false => Ok(()),
        }
    }

    /// What adding `master` would do; why it cannot be, and what would help.
    pub(crate) fn add(&self, master: MasterId) -> Result<ChangePreview, String> {
        if self.voters.contains(&master) {
            return Err(format!(
                "master {master} votes already: remove it first if it was replaced, or give the new one another number"
            ));
        }
        if !self.learners.contains(&master) {
            self.check_no_change_pending()?;
        }
        if self.voters.len() >= MASTERS_MAX {
            return Err(format!(
                "{} masters vote, the most that a cluster may have: remove one first",
                self.voters.len()
            ));
        }
        let mut voters = self.voters.clone();
        voters.insert(master);
        let effect = format!("master {master} follows, and votes once it has caught up");
        // It is added only if it answers.
        let mut there = self.clone();
        there.responsive.insert(master);
        Ok(there.preview(voters, effect))
    }

    /// The same for removing it.
    pub(crate) fn remove(&self, master: MasterId) -> Result<ChangePreview, String> {
        if self.learners.contains(&master) {
            let effect = format!("master {master} is not added; it never voted");
            return Ok(self.preview(self.voters.clone(), effect));
        }
        self.check_no_change_pending()?;
        let mut voters = self.voters.clone();
        voters.remove(&master);
        if voters.is_empty() {
            return Err(format!(
                "master {master} is the only one: add another one first"
            ));
        }
        let after = Self {
            voters,
            ..self.clone()
        };
        if after.spare().is_none() {
            let silent = after.voters.difference(&after.responsive);
            let silent: Vec<String> = silent.map(ToString::to_string).collect();
            return Err(format!(
                "no majority of those that stay would answer, since master {} does not: start it, or remove that one first",
                silent.join(", ")
            ));
        }
        let effect = format!("master {master} votes no more; stop it and delete its folder");
        Ok(self.preview(after.voters, effect))
    }
}

/// What is to be done next so that every member votes, under its present address.
fn next_step(metrics: &Metrics, book: &AddressBook) -> Option<Change> {
    let members = metrics.membership_config.membership();
    if members.get_joint_config().len() > 1 {
        // The second half of a change: towards whom the first half has named last.
        return Some(ChangeMembers::AddVoterIds(BTreeSet::new()));
    }
    let mut nodes = members.nodes();
    let moved = nodes.find_map(|(id, node)| {
        let present = book.resolve(*id, node);
        (present != *node).then_some((*id, present))
    });
    if let Some((id, present)) = moved {
        return Some(ChangeMembers::SetNodes(BTreeMap::from([(id, present)])));
    }
    let matched = metrics.replication.as_ref()?;
    let last = metrics.last_log_index?;
    let caught_up = |id: &MasterId| {
        let matched = matched.get(id).copied().flatten();
        matched.is_some_and(|at| at.index + LEARNER_LAG_MAX >= last)
    };
    let learner = members.learner_ids().find(caught_up)?;
    Some(ChangeMembers::AddVoterIds(BTreeSet::from([learner])))
}

/// Does what is to be done whenever this master leads, until Raft ends.
pub(crate) async fn run(
    raft: Raft<MasterRaft>,
    book: AddressBook,
    mut leadership: watch::Receiver<Option<Term>>,
) {
    let mut metrics = raft.metrics();
    while leadership.wait_for(Option::is_some).await.is_ok() {
        let step = next_step(&metrics.borrow_and_update(), &book);
        let Some(step) = step else {
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
            }
            continue;
        };
        let what = format!("{step:?}");
        match raft.change_membership(step, false).await {
            Ok(done) => tracing::info!(what, at = done.log_id.index, "the masters changed"),
            Err(error) => {
                tracing::debug!(what, %error, "the masters did not change yet");
                tokio::time::sleep(MEMBERSHIP_CHANGE_RETRY).await;
            }
        }
    }
}

/// The change of Raft's members that takes a master out.
pub(crate) fn removal(membership: &RaftMembership, master: MasterId) -> Change {
    let ids = BTreeSet::from([master]);
    match membership.learners.contains(&master) {
        true => ChangeMembers::RemoveNodes(ids),
        false => ChangeMembers::RemoveVoters(ids),
    }
}

/// Whether Raft did not even begin with a change.
pub(crate) const fn was_refused(
    reason: &RaftError<MasterId, ClientWriteError<MasterId, MasterNode>>,
) -> bool {
    matches!(
        reason,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(_))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<MasterId> {
        ids.iter().copied().map(MasterId::new).collect()
    }

    fn membership(voters: &[u64], responsive: &[u64]) -> RaftMembership {
        RaftMembership {
            voters: ids(voters),
            responsive: ids(responsive),
            ..RaftMembership::default()
        }
    }

    #[test]
    fn a_removal_never_leaves_fewer_than_a_majority_alive() {
        let id = MasterId::new;
        let all = membership(&[1, 2, 3], &[1, 2, 3]);
        let one_less = all.remove(id(3)).expect("two are left");
        assert_eq!(one_less.voters, ids(&[1, 2]));
        assert!(!one_less.risk.is_empty(), "two masters survive no loss");
        let five = membership(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
        assert_eq!(five.remove(id(5)).expect("four are left").risk, "");

        let one_dead = membership(&[1, 2, 3], &[1, 2]);
        let dead = one_dead.remove(id(3)).expect("the dead one may go");
        assert_eq!(dead.risk, "", "it is no worse than before");
        let refused = one_dead.remove(id(2)).expect_err("1 alone is no majority");
        assert!(refused.contains("master 3 does not"), "{refused}");
        let alone = membership(&[1], &[1]).remove(id(1)).expect_err("the last");
        assert!(alone.contains("add another one"), "{alone}");
    }

    #[test]
    fn masters_change_one_at_a_time_and_a_change_can_be_taken_back() {
        let id = MasterId::new;
        let mut membership = membership(&[1, 2, 3], &[1, 2, 3]);
        let added = membership.add(id(4)).expect("there is room");
        assert_eq!(
            (added.voters, added.risk),
            (ids(&[1, 2, 3, 4]), String::new())
        );
        membership.learners = ids(&[4]);
        assert!(membership.add(id(5)).is_err() && membership.remove(id(3)).is_err());
        assert!(membership.add(id(4)).is_ok(), "asked for twice");
        assert_eq!(
            membership.remove(id(4)).expect("taken back").voters,
            ids(&[1, 2, 3])
        );
        assert!(
            membership
                .add(id(3))
                .expect_err("it votes")
                .contains("votes already")
        );
    }
}
