//! The current address and protocol level of each master, as that master last announced them.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::ids::MasterId;
use catena_proto::level::Level;
use parking_lot::RwLock;

use super::handshake::Handshake;
use super::peers::Peers;
use crate::raft::types::MasterNode;

/// The maximum number of addresses; well above the current, former and future masters of a cluster.
const ENTRIES_MAX: usize = 64;

/// The addresses and protocol levels that masters have announced. An announced address is newer
/// than the one in the Raft membership.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    addresses: Arc<RwLock<BTreeMap<MasterId, MasterNode>>>,
    levels: Arc<RwLock<BTreeMap<MasterId, Level>>>,
    /// The connection pool for the other masters.
    pub(crate) peers: Peers,
}

impl AddressBook {
    /// Returns an address book that contains only the local master.
    pub(crate) fn of(master: MasterId, node: &MasterNode, peers: Peers) -> Self {
        let addresses = BTreeMap::from([(master, node.clone())]);
        Self {
            addresses: Arc::new(RwLock::new(addresses)),
            levels: Arc::default(),
            peers,
        }
    }

    pub(crate) fn record(&self, handshake: &Handshake) {
        let mut book = self.addresses.write();
        // Any caller can send a handshake, so the number of entries needs a bound.
        if book.len() < ENTRIES_MAX || book.contains_key(&handshake.master) {
            book.insert(handshake.master, handshake.node.clone());
        }
    }

    /// Records the protocol level in a member's response. Every response counts, since the member
    /// may have restarted with another release.
    pub(crate) fn record_level(&self, master: MasterId, newest: Level) {
        if self.levels.read().get(&master) != Some(&newest) {
            self.levels.write().insert(master, newest);
        }
    }

    /// Forgets the level of a master that does not respond.
    pub(crate) fn forget_level(&self, master: MasterId) {
        if self.levels.read().contains_key(&master) {
            self.levels.write().remove(&master);
        }
    }

    /// Returns the newest level that a master has announced, or the oldest level if it is unknown.
    pub(crate) fn level(&self, master: MasterId) -> Level {
        let levels = self.levels.read();
        levels.get(&master).copied().unwrap_or_default()
    }

    /// Returns `member` with the addresses that it announced last. Announcements from another data
    /// directory are ignored.
    pub(crate) fn resolve(&self, master: MasterId, member: &MasterNode) -> MasterNode {
        let book = self.addresses.read();
        let announced = book
            .get(&master)
            .filter(|announced| announced.folder == member.folder);
        announced.unwrap_or(member).clone()
    }
}
