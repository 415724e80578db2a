//! The current address and protocol level of each master, as that master last announced them.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::ids::MasterId;
use catena_proto::level::Level;
use parking_lot::RwLock;

use super::handshake::Handshake;
use super::peers::Peers;
use crate::raft::timing::Timing;
use crate::raft::types::MasterNode;

/// More than a cluster has masters, former ones and those to come.
const ENTRIES_MAX: usize = 64;

/// Where masters are by their own word, which is newer than what was agreed on when they were added; and what they speak.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    addresses: Arc<RwLock<BTreeMap<MasterId, MasterNode>>>,
    levels: Arc<RwLock<BTreeMap<MasterId, Level>>>,
    /// The connections to those addresses.
    pub(crate) peers: Peers,
}

impl AddressBook {
    /// A book that knows its owner.
    pub(crate) fn of(master: MasterId, node: &MasterNode, timing: Timing) -> Self {
        let addresses = BTreeMap::from([(master, node.clone())]);
        Self {
            addresses: Arc::new(RwLock::new(addresses)),
            levels: Arc::default(),
            peers: Peers::new(timing),
        }
    }

    pub(crate) fn record(&self, handshake: &Handshake) {
        let mut book = self.addresses.write();
        // Whoever listens to strangers without a bound has no memory left one day.
        if book.len() < ENTRIES_MAX || book.contains_key(&handshake.master) {
            book.insert(handshake.master, handshake.node.clone());
        }
    }

    /// A member answered, and said what it speaks. Each answer counts: it may be of another release than the last one.
    pub(crate) fn record_level(&self, master: MasterId, newest: Level) {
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
    pub(crate) fn resolve(&self, master: MasterId, member: &MasterNode) -> MasterNode {
        let book = self.addresses.read();
        let announced = book
            .get(&master)
            .filter(|announced| announced.folder == member.folder);
        announced.unwrap_or(member).clone()
    }
}
