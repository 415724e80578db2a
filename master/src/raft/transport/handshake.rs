//! The identity handshake between masters, which runs outside Raft.
//!
//! Raft counts votes by master ID, but a vote is valid only with the data directory that records
//! it. Masters therefore exchange their directory IDs and the membership that they know. From this
//! a master learns that its directory was wiped or that it was removed, and its peers learn its new
//! address after a move.

use std::sync::Arc;

use catena_proto::ids::{Generation, Incarnation, MasterId};
use catena_proto::level::ProtocolRange;
use openraft::Raft;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::raft::bootstrap_options::BootstrapOptions;
use crate::raft::types::{LogId, MasterNode, MasterRaft, Membership};
use crate::state::MasterState;

/// The ID and address of a master that is in no Raft group.
pub(crate) type Newcomer = (MasterId, String);

/// The message in which a master identifies itself. Its JSON names are part of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handshake {
    /// The master's ID.
    pub(crate) master: MasterId,
    /// The master's directory ID and addresses.
    pub(crate) node: MasterNode,
    /// The generation of the master's state. A restore starts a higher one, with a new Raft log.
    pub(crate) generation: Generation,
    /// The newest committed membership that the master knows; empty if it has not joined a cluster.
    pub(crate) members: Membership,
    /// The options with which the master would create a cluster; empty once it has joined one.
    #[serde(default)]
    pub(crate) bootstrap: BootstrapOptions,
}

impl Handshake {
    /// Returns true if the master has not joined a cluster yet.
    pub(crate) fn is_new(&self) -> bool {
        self.members.nodes().next().is_none()
    }

    /// Returns true if this master is a member of the same Raft group as `other`, and that group has
    /// committed a membership without it. Only then may `other` give up its log.
    ///
    /// A newer membership is not enough. A leftover directory of an earlier group with the same
    /// cluster ID may have any age, but two groups never have a directory in common.
    pub(crate) fn confirms_removal_of(&self, other: &Self) -> bool {
        self.shares_group_with(other)
            && self.age() >= other.age()
            && self.has_member(&self.node)
            && !self.has_member(&other.node)
    }

    fn has_member(&self, node: &MasterNode) -> bool {
        self.members
            .nodes()
            .any(|(_, member)| member.folder == node.folder)
    }

    /// Returns true if a common directory shows that both masters are from one Raft group.
    fn shares_group_with(&self, other: &Self) -> bool {
        self.has_member(&other.node)
            || other.has_member(&self.node)
            || other.members.nodes().any(|(_, node)| self.has_member(node))
    }

    /// Returns true if a majority of this master's voters is among those that have responded.
    fn has_quorum_in(&self, responses: &[Self]) -> bool {
        let members = self.members.membership();
        let responds = |id: &MasterId| {
            responses
                .iter()
                .any(|peer| peer.master == *id && self.has_member(&peer.node))
        };
        2 * members.voter_ids().filter(responds).count() > members.voter_ids().count()
    }

    /// Returns true if this master, which is of another group, shows that `other`'s group is over:
    /// it runs in place of one of that group's members, or has a newer membership with other IDs.
    fn supersedes(&self, other: &Self) -> bool {
        let lists = |one: &Self, id| one.members.membership().get_node(&id).is_some();
        lists(other, self.master) || (self.age() > other.age() && !lists(self, other.master))
    }

    fn age(&self) -> (Generation, Option<LogId>) {
        (self.generation, *self.members.log_id())
    }
}

/// A master's status in the newest known membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MembershipStatus {
    /// The master is a member.
    Member,
    /// The master has yet to be added, or the cluster does not exist yet.
    NotYetAdded,
    /// The master's ID belongs to another data directory, so this one lacks its past votes.
    VotesLost,
    /// The master was removed.
    Removed,
    /// The master's directory is left over from a group that another one has replaced.
    Superseded,
}

/// Returns the status of `me` in the newest membership among its own and its peers' handshakes.
///
/// The logs of two groups cannot be compared. Another group prevails if its generation is newer, or
/// if the generations are equal and only that group has a quorum.
pub(crate) fn membership_status(me: &Handshake, handshakes: &[Handshake]) -> MembershipStatus {
    let responses = [handshakes, std::slice::from_ref(me)].concat();
    let rank = |one: &Handshake| (one.generation, one.has_quorum_in(&responses));
    // A master that is still catching up has the rank of those that have added it.
    let own = handshakes.iter().filter(|peer| peer.has_member(&me.node));
    let own_rank = own.map(rank).fold(rank(me), Ord::max);
    let prevails = |peer: &Handshake| {
        !peer.is_new()
            && !peer.shares_group_with(me)
            && peer.supersedes(me)
            && rank(peer) > own_rank
    };
    let group = if me.is_new() {
        handshakes
            .iter()
            .find(|peer| peer.has_quorum_in(handshakes))
    } else if handshakes.iter().any(prevails) {
        return MembershipStatus::Superseded;
    } else {
        Some(me)
    };
    let counts =
        |one: &&Handshake| !one.is_new() && group.is_none_or(|group| one.shares_group_with(group));
    let all = handshakes.iter().chain([me]).filter(counts);
    let Some(newest) = all.max_by_key(|one| one.age()) else {
        return MembershipStatus::NotYetAdded;
    };
    match newest.members.membership().get_node(&me.master) {
        Some(node) if node.folder == me.node.folder => MembershipStatus::Member,
        Some(_) => MembershipStatus::VotesLost,
        None if me.is_new() => MembershipStatus::NotYetAdded,
        None => MembershipStatus::Removed,
    }
}

/// This master's identity, and the handles needed to build its handshake.
#[derive(Clone)]
pub(crate) struct LocalMaster {
    pub(crate) master: MasterId,
    pub(crate) node: MasterNode,
    pub(crate) raft: Raft<MasterRaft>,
    pub(crate) states: watch::Receiver<Arc<MasterState>>,
    pub(crate) speaks: ProtocolRange,
    /// Identifies this run of the process.
    pub(crate) incarnation: Incarnation,
    pub(crate) bootstrap: Arc<BootstrapOptions>,
    /// The commit point of the first leader that has replicated to this master since its start.
    pub(crate) leader_commit: watch::Sender<Option<LogId>>,
    /// True once a peer [has confirmed](Handshake::confirms_removal_of) this master's removal.
    pub(crate) is_removal_confirmed: watch::Sender<bool>,
    /// The last master without a Raft group that has sent a handshake.
    pub(crate) newcomer: watch::Sender<Option<Newcomer>>,
}

impl LocalMaster {
    /// Returns an ID for this run of the process. It is never 0, which stands for an unknown one.
    pub(crate) fn new_incarnation() -> Incarnation {
        let random = getrandom::u64().unwrap_or_else(|_| catena_daemon::clock::wall_ms());
        Incarnation::new(random.max(1))
    }

    /// Returns this master's current handshake, or `None` once Raft has stopped.
    pub(crate) async fn handshake(&self) -> Option<Handshake> {
        let agreed = self.raft.with_raft_state(|state| {
            // A master exits when it learns of its removal, and an uncommitted membership may still
            // be undone.
            let members = state.membership_state.committed();
            Membership::new(*members.log_id(), members.membership().clone())
        });
        let mut handshake = Handshake {
            master: self.master,
            node: self.node.clone(),
            members: agreed.await.ok()?,
            generation: self.states.borrow().position().generation,
            bootstrap: BootstrapOptions::default(),
        };
        if handshake.is_new() {
            handshake.bootstrap.clone_from(&self.bootstrap);
        }
        Some(handshake)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use catena_proto::ids::DiskId;
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::raft::AddressBook;

    fn node(disk: u128) -> MasterNode {
        MasterNode {
            addr: format!("m:{disk}"),
            http: String::new(),
            folder: DiskId::new(disk),
        }
    }

    /// Returns the handshake of a master that knows `members`, committed at `index` of a
    /// generation.
    fn handshake(
        master: u64,
        disk: u128,
        (generation, index): (u64, u64),
        members: &[(u64, u128)],
    ) -> Handshake {
        let nodes: BTreeMap<MasterId, MasterNode> = members
            .iter()
            .map(|(id, disk)| (MasterId::new(*id), node(*disk)))
            .collect();
        let leader = CommittedLeaderId::new(1, MasterId::new(1));
        let log_id = (!members.is_empty()).then(|| LogId::new(leader, index));
        Handshake {
            master: MasterId::new(master),
            node: node(disk),
            generation: Generation::new(generation),
            members: Membership::new(log_id, nodes.into()),
            bootstrap: BootstrapOptions::default(),
        }
    }

    #[test]
    fn a_wiped_directory_is_detected_by_its_id() {
        let others = [handshake(1, 10, (1, 4), &[(1, 10), (2, 20), (3, 30)])];
        let emptied = handshake(2, 21, (0, 0), &[]);
        assert_eq!(
            membership_status(&emptied, &others),
            MembershipStatus::VotesLost
        );
        let fourth = handshake(4, 40, (0, 0), &[]);
        assert_eq!(
            membership_status(&fourth, &others),
            MembershipStatus::NotYetAdded
        );
        assert_eq!(
            membership_status(&fourth, &[]),
            MembershipStatus::NotYetAdded
        );
        let back = handshake(2, 20, (1, 1), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(membership_status(&back, &others), MembershipStatus::Member);
    }

    #[test]
    fn only_a_newer_membership_shows_a_removal() {
        let without = [handshake(1, 10, (1, 9), &[(1, 10), (3, 30)])];
        let removed = handshake(2, 20, (1, 4), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(
            membership_status(&removed, &without),
            MembershipStatus::Removed
        );
        let added_since = handshake(2, 20, (1, 12), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(
            membership_status(&added_since, &without),
            MembershipStatus::Member
        );
        // A restored cluster restarts its log indexes, but its generation is newer.
        let restored = [handshake(1, 11, (2, 0), &[(1, 11)])];
        assert_eq!(
            membership_status(&added_since, &restored),
            MembershipStatus::Superseded
        );
    }

    #[test]
    fn only_a_member_of_the_same_group_confirms_a_removal() {
        let me = handshake(2, 20, (1, 4), &[(1, 10), (2, 20), (3, 30)]);
        let confirms = |disk, age, members: &[(u64, u128)]| {
            handshake(1, disk, age, members).confirms_removal_of(&me)
        };
        assert!(confirms(10, (1, 9), &[(1, 10)]));
        assert!(confirms(11, (1, 9), &[(1, 11), (2, 21), (3, 30)]));
        assert!(!confirms(10, (1, 9), &[(1, 10), (2, 20)]), "not removed");
        assert!(!confirms(10, (1, 3), &[(1, 10)]), "added since");
        assert!(!confirms(10, (1, 9), &[(3, 30)]), "not from a member");
        assert!(!confirms(11, (2, 9), &[(1, 11)]), "another group");
    }

    #[test]
    fn a_new_address_counts_only_with_the_same_directory_id() {
        let book = AddressBook::default();
        let member = node(20);
        let mut moved = handshake(2, 20, (1, 1), &[]);
        moved.node.addr = "new:1".to_owned();
        book.record(&moved);
        assert_eq!(book.resolve(MasterId::new(2), &member).addr, "new:1");
        moved.node.folder = DiskId::new(99);
        book.record(&moved);
        assert_eq!(book.resolve(MasterId::new(2), &member), member);
    }

    #[test]
    fn a_leftover_of_an_earlier_group_stops_only_itself() {
        let earlier = [(1, 10), (2, 20), (3, 30), (4, 40), (5, 50)];
        let current = [(1, 11), (2, 21), (3, 31)];
        let live = current.map(|(id, disk)| handshake(id, disk, (2, 4), &current));
        for age in [(1, 1), (1, 90), (2, 90)] {
            let left = earlier.map(|(id, disk)| handshake(id, disk, age, &earlier));
            for peers in [&left[3..], &left[1..2]] {
                assert_eq!(membership_status(&live[0], peers), MembershipStatus::Member);
            }
            let peers = [&live[..], &left[4..]].concat();
            assert_eq!(
                membership_status(&left[3], &peers),
                MembershipStatus::Superseded
            );
            let joining = handshake(4, 41, (0, 0), &[]);
            assert_eq!(
                membership_status(&joining, &peers),
                MembershipStatus::NotYetAdded
            );
            let single = handshake(1, 11, (2, 4), &current[..1]);
            assert_eq!(
                membership_status(&single, &left[1..]),
                MembershipStatus::Member
            );
        }
    }

    #[test]
    fn a_quorum_yields_only_to_a_newer_generation_that_has_replaced_a_member() {
        let ours = [(1, 10), (2, 20), (3, 30)];
        let status = |other: Handshake| {
            let peers = [other, handshake(3, 30, (2, 4), &ours)];
            membership_status(&handshake(2, 20, (2, 4), &ours), &peers)
        };
        let restored = handshake(1, 11, (3, 0), &[(1, 11), (4, 41), (5, 51)]);
        assert_eq!(status(restored), MembershipStatus::Superseded);
        let single = handshake(1, 11, (2, 90), &[(1, 11)]);
        assert_eq!(status(single), MembershipStatus::Member);
        // Until its thaw, a new group may have a lower generation than a surplus leftover.
        let surplus = handshake(4, 41, (7, 1), &[(1, 11), (2, 21), (3, 31), (4, 41)]);
        assert_eq!(status(surplus), MembershipStatus::Member);
    }
}
