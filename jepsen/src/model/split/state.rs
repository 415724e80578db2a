//! The state of the split model, and queries on it that involve several nodes.

use std::ops::{Index, IndexMut};

use super::bounds::Bounds;
use super::node::{Node, Session};

/// One of the two shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Shard {
    /// The shard that is split, and keeps the lower half.
    Parent,
    /// The shard that gets the upper half.
    Child,
}

pub(super) const SHARDS: [Shard; 2] = [Shard::Parent, Shard::Child];

impl<T> Index<Shard> for [T; 2] {
    type Output = T;

    fn index(&self, shard: Shard) -> &T {
        &self[shard as usize]
    }
}

impl<T> IndexMut<Shard> for [T; 2] {
    fn index_mut(&mut self, shard: Shard) -> &mut T {
        &mut self[shard as usize]
    }
}

/// The only key of each half.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Lower,
    Upper,
}

/// The epoch of the split, which is also the child's first. The parent is wide in epoch 0.
pub(super) const SPLIT_EPOCH: u8 = 1;

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The members of each epoch of each chain, as sets of nodes. Chains are in node order.
    pub(super) members: [Vec<u8>; 2],
    pub(super) nodes: Vec<Node>,
    /// The ID of each client's session, once the client knows it.
    pub(super) sessions: Vec<Option<u8>>,
    /// The set of clients that have asked for a session.
    pub(super) opening: u8,
    /// For each key, the set of clients whose write was acknowledged.
    pub(super) acked: [u8; 2],
    pub(super) writes: u8,
    pub(super) crashes: u8,
    pub(super) corruptions: u8,
    /// True once a split record was appended. Only a mutation sets it.
    pub(super) was_appended: bool,
    pub(super) executed_twice: bool,
    pub(super) version_fell: bool,
}

impl State {
    pub(super) fn new(bounds: Bounds) -> Self {
        let clients = 0..bounds.clients.len() as u8;
        // No record has such a seq.
        let sessions: Vec<_> = clients.map(|c| (!bounds.opens).then_some(64 + c)).collect();
        let open = sessions.iter().flatten();
        let node = Node::new(open.map(|&id| Session { id, is_used: false }).collect());
        Self {
            members: [vec![(1 << bounds.nodes) - 1], vec![0]],
            nodes: vec![node; usize::from(bounds.nodes)],
            sessions,
            opening: 0,
            acked: [0; 2],
            writes: 0,
            crashes: 0,
            corruptions: 0,
            was_appended: false,
            executed_twice: false,
            version_fell: false,
        }
    }

    pub(super) fn node(&self, id: u8) -> &Node {
        &self.nodes[usize::from(id)]
    }

    pub(super) fn node_mut(&mut self, id: u8) -> &mut Node {
        &mut self.nodes[usize::from(id)]
    }

    pub(super) fn ids(&self) -> std::ops::Range<u8> {
        0..self.nodes.len() as u8
    }

    pub(super) fn epoch(&self, id: u8, shard: Shard) -> u8 {
        self.node(id).memory[shard].epoch
    }

    /// Returns the masters' epoch of the chain.
    pub(super) fn epoch_newest(&self, shard: Shard) -> u8 {
        self.members[shard].len() as u8 - 1
    }

    /// Returns the members of an epoch, head first.
    pub(super) fn chain(&self, shard: Shard, epoch: u8) -> impl Iterator<Item = u8> + use<> {
        let set = self.members[shard][usize::from(epoch)];
        self.ids().filter(move |id| set & 1 << id != 0)
    }

    /// Returns the members of the config that node `id` holds.
    pub(super) fn chain_at(&self, id: u8, shard: Shard) -> impl Iterator<Item = u8> + use<> {
        self.chain(shard, self.epoch(id, shard))
    }

    pub(super) fn is_member(&self, id: u8, shard: Shard) -> bool {
        self.chain_at(id, shard).any(|member| member == id)
    }

    pub(super) fn is_head(&self, id: u8, shard: Shard) -> bool {
        self.chain_at(id, shard).next() == Some(id)
    }

    /// Returns true if the config that node `id` holds gives it the key.
    pub(super) fn serves(&self, id: u8, shard: Shard, key: Key) -> bool {
        match shard {
            Shard::Parent => key == Key::Lower || self.epoch(id, shard) < SPLIT_EPOCH,
            Shard::Child => key == Key::Upper,
        }
    }
}
