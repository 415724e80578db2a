//! Nodes by address, so that a new node is checked without a search of all others.

use std::collections::BTreeSet;
use std::sync::Arc;

use catena_proto::config::{ClusterConfig, DeltaItem};
use catena_proto::ids::NodeId;

use crate::state::MasterState;

/// A set of nodes with their addresses, whose case is ignored.
#[derive(Debug, Default)]
pub(super) struct AddressIndex(BTreeSet<(String, NodeId)>);

impl AddressIndex {
    pub(super) fn insert(&mut self, addr: &str, node: NodeId) {
        self.0.insert((addr.to_ascii_lowercase(), node));
    }

    pub(super) fn remove(&mut self, addr: &str, node: NodeId) {
        self.0.remove(&(addr.to_ascii_lowercase(), node));
    }

    /// Returns the nodes at `addr`, ordered by ID.
    pub(super) fn get(&self, addr: &str) -> impl Iterator<Item = NodeId> {
        let key = |node| (addr.to_ascii_lowercase(), NodeId::new(node));
        self.0.range(key(0)..=key(u64::MAX)).map(|(_, node)| *node)
    }
}

/// The index of the registered nodes.
#[derive(Debug, Default)]
pub(super) struct RegisteredAddresses {
    indexed: Option<Arc<ClusterConfig>>,
    pub(super) index: AddressIndex,
}

impl RegisteredAddresses {
    /// Updates the index to the config of `state`.
    pub(super) fn follow(&mut self, state: &MasterState) {
        let Some(config) = state.config() else {
            return;
        };
        let before = self.indexed.replace(Arc::clone(config));
        let delta = before
            .as_ref()
            .and_then(|before| state.delta_since(before.position));
        let Some((before, delta)) = before.zip(delta) else {
            self.index = AddressIndex::default();
            for info in config.nodes.values() {
                self.index.insert(&info.addr, info.node);
            }
            return;
        };
        for item in delta.items {
            let node = match item {
                DeltaItem::Node(info) => info.node,
                DeltaItem::NodeForgotten(node) => node,
                _ => continue,
            };
            if let Some(old) = before.nodes.get(&node) {
                self.index.remove(&old.addr, node);
            }
            if let Some(new) = config.nodes.get(&node) {
                self.index.insert(&new.addr, node);
            }
        }
    }
}
