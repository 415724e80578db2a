//! Who is who among the masters, beside what Raft agrees on.
//!
//! Raft counts votes by number. What makes a vote worth counting is the folder
//! behind the number: it remembers. So masters introduce themselves with the
//! random name of their folder, and with whom they know. That tells a master with
//! an emptied folder that its number votes elsewhere, a removed one that it is
//! removed, and everybody where a master that has moved is now.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::ids::{Generation, MasterId};
use catena_proto::level::{Level, Speaks};
use openraft::Raft;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::peers::Peers;
use crate::raft::timing::Timing;
use crate::raft::types::{LogId, MasterNode, MasterRaft, Membership};
use crate::state::MasterState;

/// What a master says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// Its number.
    pub(crate) master: MasterId,
    /// Its folder, and where it is reached.
    pub(crate) node: MasterNode,
    /// The generation of its state: a restore begins a higher one, in which Raft counts anew.
    pub(crate) generation: Generation,
    /// The newest members that it knows to be agreed on; nobody on a master that has no part in a cluster yet.
    pub(crate) members: Membership,
}

impl Introduction {
    /// It has no part in a cluster yet.
    pub(crate) fn is_new(&self) -> bool {
        self.members.nodes().next().is_none()
    }

    fn age(&self) -> (Generation, Option<LogId>) {
        (self.generation, *self.members.log_id())
    }
}

/// What a master is to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// One of them, as far as anybody knows.
    Member,
    /// Not yet: they have to add it, or there is no cluster yet.
    Awaited,
    /// Its number is another folder's: this one does not remember what was voted with it.
    Forgot,
    /// It was one of them, and was removed.
    Removed,
}

/// What `me` is to the others, by the newest members that anybody knows of.
pub(crate) fn standing(me: &Introduction, told: &[Introduction]) -> Standing {
    let all = told.iter().chain([me]).filter(|one| !one.is_new());
    let Some(newest) = all.max_by_key(|one| one.age()) else {
        return Standing::Awaited;
    };
    match newest.members.membership().get_node(&me.master) {
        Some(node) if node.folder == me.node.folder => Standing::Member,
        Some(_) => Standing::Forgot,
        None if me.is_new() => Standing::Awaited,
        None => Standing::Removed,
    }
}

/// This master, as it introduces itself.
#[derive(Clone)]
pub(crate) struct Myself {
    pub(crate) master: MasterId,
    pub(crate) node: MasterNode,
    pub(crate) raft: Raft<MasterRaft>,
    pub(crate) states: watch::Receiver<Arc<MasterState>>,
    pub(crate) speaks: Speaks,
}

impl Myself {
    /// What it says of itself now; `None` once Raft has ended.
    pub(crate) async fn introduction(&self) -> Option<Introduction> {
        let agreed = self.raft.with_raft_state(|state| {
            let members = state.membership_state.committed();
            Membership::new(*members.log_id(), members.membership().clone())
        });
        Some(Introduction {
            master: self.master,
            node: self.node.clone(),
            members: agreed.await.ok()?,
            generation: self.states.borrow().position().generation,
        })
    }
}

/// Where masters are by their own word, which is newer than what was agreed on when they were added; and what they speak.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    places: Arc<RwLock<BTreeMap<MasterId, MasterNode>>>,
    levels: Arc<RwLock<BTreeMap<MasterId, Level>>>,
    /// The connections to those addresses.
    pub(crate) peers: Peers,
}

impl AddressBook {
    /// A book that knows its owner.
    pub(crate) fn of(master: MasterId, node: &MasterNode, timing: Timing) -> Self {
        let places = BTreeMap::from([(master, node.clone())]);
        Self {
            places: Arc::new(RwLock::new(places)),
            levels: Arc::default(),
            peers: Peers::new(timing),
        }
    }

    pub(crate) fn note(&self, introduced: &Introduction) {
        let mut book = self.places.write();
        // Whoever listens to strangers without a bound has no memory left one day.
        if book.len() < ENTRIES_MAX || book.contains_key(&introduced.master) {
            book.insert(introduced.master, introduced.node.clone());
        }
    }

    /// A member answered, and said what it speaks. Each answer counts: it may be of another release than the last one.
    pub(crate) fn note_level(&self, master: MasterId, newest: Level) {
        if self.levels.read().get(&master) != Some(&newest) {
            self.levels.write().insert(master, newest);
        }
    }

    /// A master does not answer.
    pub(crate) fn forget_level(&self, master: MasterId) {
        if self.levels.read().contains_key(&master) {
            self.levels.write().remove(&master);
        }
    }

    /// The newest level that a master speaks, as far as it told this one.
    pub(crate) fn level(&self, master: MasterId) -> Level {
        let levels = self.levels.read();
        levels.get(&master).copied().unwrap_or_default()
    }

    /// A member with the addresses that it gave itself last. Another folder's word does not count.
    pub(crate) fn present(&self, master: MasterId, member: &MasterNode) -> MasterNode {
        let book = self.places.read();
        let said = book
            .get(&master)
            .filter(|said| said.folder == member.folder);
        said.unwrap_or(member).clone()
    }
}

/// More than a cluster has masters, former ones and those to come.
const ENTRIES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use catena_proto::ids::DiskId;
    use openraft::CommittedLeaderId;

    use super::*;

    fn node(folder: u128) -> MasterNode {
        MasterNode {
            addr: format!("m:{folder}"),
            http: String::new(),
            folder: DiskId::new(folder),
        }
    }

    /// A master that knows these members, agreed on in entry `index` of a generation.
    fn knows(
        master: u64,
        folder: u128,
        (generation, index): (u64, u64),
        members: &[(u64, u128)],
    ) -> Introduction {
        let nodes: BTreeMap<MasterId, MasterNode> = members
            .iter()
            .map(|(id, folder)| (MasterId::new(*id), node(*folder)))
            .collect();
        let leader = CommittedLeaderId::new(1, MasterId::new(1));
        let log_id = (!members.is_empty()).then(|| LogId::new(leader, index));
        Introduction {
            master: MasterId::new(master),
            node: node(folder),
            generation: Generation::new(generation),
            members: Membership::new(log_id, nodes.into()),
        }
    }

    #[test]
    fn an_emptied_folder_is_told_that_its_number_votes_elsewhere() {
        let others = [knows(1, 10, (1, 4), &[(1, 10), (2, 20), (3, 30)])];
        let emptied = knows(2, 21, (0, 0), &[]);
        assert_eq!(standing(&emptied, &others), Standing::Forgot);
        let fourth = knows(4, 40, (0, 0), &[]);
        assert_eq!(standing(&fourth, &others), Standing::Awaited);
        assert_eq!(standing(&fourth, &[]), Standing::Awaited);
        let back = knows(2, 20, (1, 1), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(standing(&back, &others), Standing::Member);
    }

    #[test]
    fn only_newer_members_say_that_a_master_was_removed() {
        let without = [knows(1, 10, (1, 9), &[(1, 10), (3, 30)])];
        let removed = knows(2, 20, (1, 4), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(standing(&removed, &without), Standing::Removed);
        let added_since = knows(2, 20, (1, 12), &[(1, 10), (2, 20), (3, 30)]);
        assert_eq!(standing(&added_since, &without), Standing::Member);
        // A restored cluster counts its entries anew, and is newer all the same.
        let restored = [knows(1, 11, (2, 0), &[(1, 11)])];
        assert_eq!(standing(&added_since, &restored), Standing::Removed);
    }

    #[test]
    fn a_moved_master_is_found_and_a_stranger_with_its_number_is_not_followed() {
        let book = AddressBook::default();
        let member = node(20);
        let mut moved = knows(2, 20, (1, 1), &[]);
        moved.node.addr = "new:1".to_owned();
        book.note(&moved);
        assert_eq!(book.present(MasterId::new(2), &member).addr, "new:1");
        moved.node.folder = DiskId::new(99);
        book.note(&moved);
        assert_eq!(book.present(MasterId::new(2), &member), member);
    }
}
