//! What is copied now, and the one budget for all of it, repairs and moves together (FAULTS 31).

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{NodeId, ShardId};

use crate::control::limits::{LEARNERS_PER_NODE_MAX, moves_max, transfers_max};
use crate::control::round::Round;

/// Learners under way, with those that this call adds, and the chains that each node carries.
#[derive(Clone, Debug)]
pub(crate) struct TransferBudget {
    /// Chains that a node is a member or a learner of.
    chains: BTreeMap<NodeId, usize>,
    /// Chains that it follows.
    follows: BTreeMap<NodeId, usize>,
    /// Shards that have a learner.
    begun: BTreeSet<ShardId>,
    /// Learners that are dropped in this call: they are not taken again at once.
    dropped: BTreeSet<(ShardId, NodeId)>,
    in_flight: usize,
    /// Registered nodes: the budget grows with them.
    nodes: usize,
    /// For plans, the budget says only when.
    unbounded: bool,
}

impl TransferBudget {
    pub(crate) fn of(round: &Round<'_>, dropped: BTreeSet<(ShardId, NodeId)>) -> Self {
        let mut budget = Self {
            chains: BTreeMap::new(),
            follows: BTreeMap::new(),
            begun: BTreeSet::new(),
            dropped,
            in_flight: 0,
            nodes: round.config.nodes.len(),
            unbounded: false,
        };
        let chains = round.config.chains.values();
        for member in chains.flat_map(|chain| &chain.members) {
            *budget.chains.entry(member.node).or_default() += 1;
        }
        for learner in &round.config.learners {
            if !budget.dropped.contains(&(learner.shard, learner.node)) {
                budget.add(learner.shard, learner.node);
            }
        }
        budget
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
        self.in_flight += 1;
    }

    /// Chains that a node carries.
    pub(crate) fn chains(&self, node: NodeId) -> usize {
        self.chains.get(&node).copied().unwrap_or(0)
    }

    /// One copy at a time is what a chain is slowed down by least; the state holds the loops to it.
    pub(crate) fn has_learner(&self, shard: ShardId) -> bool {
        self.begun.contains(&shard)
    }

    pub(crate) fn is_dropped(&self, shard: ShardId, node: NodeId) -> bool {
        self.dropped.contains(&(shard, node))
    }

    /// Whether the budget has room for a repair on any node.
    pub(crate) const fn has_capacity(&self) -> bool {
        self.in_flight < transfers_max(self.nodes) || self.unbounded
    }

    /// Whether the budget has room for a repair on this node.
    pub(crate) fn allows_learner(&self, node: NodeId) -> bool {
        let follows = self.follows.get(&node).copied().unwrap_or(0);
        self.has_capacity() && (follows < LEARNERS_PER_NODE_MAX || self.unbounded)
    }

    /// Whether the budget has room for a move: repairs come first, and leave a part of it free.
    pub(crate) fn allows_move(&self) -> bool {
        self.in_flight < moves_max(self.nodes) || self.unbounded
    }

    /// The budget in words.
    pub(crate) fn describe(&self) -> String {
        let (budget, moves) = (transfers_max(self.nodes), moves_max(self.nodes));
        format!(
            "{} copies are under way: repairs begin while there are fewer than {budget}, moves while fewer than {moves}",
            self.in_flight
        )
    }
}
