//! What is copied now, and the one budget for all of it, repairs and moves together (FAULTS 31).

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{NodeId, ShardId};

use crate::control::round::Turn;
use crate::control::limits::{LEARNERS_PER_NODE_MAX, copies_max, moves_max};

/// Learners under way, with those that this call adds, and the chains that each node carries.
#[derive(Clone, Debug)]
pub(crate) struct Copies {
    /// Chains that a node is a member or a learner of.
    chains: BTreeMap<NodeId, usize>,
    /// Chains that it follows.
    follows: BTreeMap<NodeId, usize>,
    /// Shards that have a learner.
    begun: BTreeSet<ShardId>,
    /// Learners that are dropped in this call: they are not taken again at once.
    dropped: BTreeSet<(ShardId, NodeId)>,
    under_way: usize,
    /// Registered nodes: the budget grows with them.
    nodes: usize,
    /// For plans, the budget says only when.
    unbounded: bool,
}

impl Copies {
    pub(crate) fn of(turn: &Turn<'_>, dropped: BTreeSet<(ShardId, NodeId)>) -> Self {
        let mut copies = Self {
            chains: BTreeMap::new(),
            follows: BTreeMap::new(),
            begun: BTreeSet::new(),
            dropped,
            under_way: 0,
            nodes: turn.config.nodes.len(),
            unbounded: false,
        };
        let chains = turn.config.chains.values();
        for member in chains.flat_map(|chain| &chain.members) {
            *copies.chains.entry(member.node).or_default() += 1;
        }
        for learner in &turn.config.learners {
            if !copies.dropped.contains(&(learner.shard, learner.node)) {
                copies.add(learner.shard, learner.node);
            }
        }
        copies
    }

    /// The same load, with room for everything.
    pub(crate) fn without_budget(mut self) -> Self {
        self.unbounded = true;
        self
    }

    /// `node` begins to follow `shard`.
    pub(crate) fn add(&mut self, shard: ShardId, node: NodeId) {
        *self.chains.entry(node).or_default() += 1;
        *self.follows.entry(node).or_default() += 1;
        self.begun.insert(shard);
        self.under_way += 1;
    }

    /// Chains that a node carries.
    pub(crate) fn chains(&self, node: NodeId) -> usize {
        self.chains.get(&node).copied().unwrap_or(0)
    }

    /// One copy at a time is what a chain is slowed down by least; the state holds the loops to it.
    pub(crate) fn is_begun(&self, shard: ShardId) -> bool {
        self.begun.contains(&shard)
    }

    pub(crate) fn is_dropped(&self, shard: ShardId, node: NodeId) -> bool {
        self.dropped.contains(&(shard, node))
    }

    /// Whether the budget has room for a repair on any node.
    pub(crate) const fn has_room(&self) -> bool {
        self.under_way < copies_max(self.nodes) || self.unbounded
    }

    /// Whether the budget has room for a repair on this node.
    pub(crate) fn may_follow(&self, node: NodeId) -> bool {
        let follows = self.follows.get(&node).copied().unwrap_or(0);
        self.has_room() && (follows < LEARNERS_PER_NODE_MAX || self.unbounded)
    }

    /// Whether the budget has room for a move: repairs come first, and leave a part of it free.
    pub(crate) fn may_move(&self) -> bool {
        self.under_way < moves_max(self.nodes) || self.unbounded
    }

    /// The budget in words.
    pub(crate) fn told(&self) -> String {
        let (copies, moves) = (copies_max(self.nodes), moves_max(self.nodes));
        format!(
            "{} copies are under way: repairs begin while there are fewer than {copies}, moves while fewer than {moves}",
            self.under_way
        )
    }
}
