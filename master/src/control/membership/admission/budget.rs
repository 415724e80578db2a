//! The budget for concurrent state transfers, shared by repairs and moves so that they cannot
//! overload the cluster.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::ids::{NodeId, ShardId};

use crate::control::balance::{Balance, member_nodes};
use crate::control::limits::{LEARNERS_PER_NODE_MAX, moves_max, transfers_max};
use crate::control::round::Round;

/// The transfers in flight, including those started in this round, and the load of each node.
#[derive(Clone, Debug)]
pub(crate) struct TransferBudget {
    /// The number of chains in which each node is a member or learner.
    chains: BTreeMap<NodeId, usize>,
    /// The work and the bytes of each node, as a member or learner.
    balance: Balance,
    /// The number of chains in which each node is a learner.
    follows: BTreeMap<NodeId, usize>,
    /// The shards that have a learner.
    begun: BTreeSet<ShardId>,
    /// The learners dropped in this round, which must not be added again at once.
    dropped: BTreeSet<(ShardId, NodeId)>,
    in_flight: usize,
    /// The number of registered nodes. The budget grows with it.
    nodes: usize,
    /// True to ignore the limits. The limits only delay transfers, so the preview of a drain leaves
    /// them out.
    unbounded: bool,
}

impl TransferBudget {
    pub(crate) fn of(round: &Round<'_>, dropped: BTreeSet<(ShardId, NodeId)>) -> Self {
        let mut budget = Self {
            chains: BTreeMap::new(),
            balance: Balance::new(round.desired, round.config, round.observed),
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
        if !budget.balance.is_weightless() {
            for chain in round.config.chains.values() {
                budget.balance.add_chain(chain.shard, &member_nodes(chain));
            }
        }
        for learner in &round.config.learners {
            if !budget.dropped.contains(&(learner.shard, learner.node)) {
                budget.add(learner.shard, learner.node);
            }
        }
        budget
    }

    /// Returns a copy of this budget that tracks the same load but enforces no limit.
    pub(crate) fn without_budget(mut self) -> Self {
        self.unbounded = true;
        self
    }

    /// Records that `node` becomes a learner of `shard`.
    pub(crate) fn add(&mut self, shard: ShardId, node: NodeId) {
        *self.chains.entry(node).or_default() += 1;
        *self.follows.entry(node).or_default() += 1;
        self.balance.add_learner(shard, node);
        self.begun.insert(shard);
        self.in_flight += 1;
    }

    /// Returns the number of chains in which `node` is a member or learner.
    pub(crate) fn chains(&self, node: NodeId) -> usize {
        self.chains.get(&node).copied().unwrap_or(0)
    }

    /// Returns a number that grows with the loss of balance if `node` joins the chain of
    /// `shard`. It is 0 for an empty and idle shard.
    pub(crate) fn cost(&self, shard: ShardId, node: NodeId) -> u64 {
        // The bits of floats that are not negative have the order of their values.
        self.balance.cost_of_replica(shard, node).to_bits()
    }

    /// Returns true if the shard has a learner. The state machine allows controllers only one per
    /// shard, which slows the chain least.
    pub(crate) fn has_learner(&self, shard: ShardId) -> bool {
        self.begun.contains(&shard)
    }

    pub(crate) fn is_dropped(&self, shard: ShardId, node: NodeId) -> bool {
        self.dropped.contains(&(shard, node))
    }

    /// Returns true if the cluster-wide budget allows another repair.
    pub(crate) const fn has_capacity(&self) -> bool {
        self.in_flight < transfers_max(self.nodes) || self.unbounded
    }

    /// Returns true if the budget allows another repair on this node.
    pub(crate) fn allows_learner(&self, node: NodeId) -> bool {
        let follows = self.follows.get(&node).copied().unwrap_or(0);
        self.has_capacity() && (follows < LEARNERS_PER_NODE_MAX || self.unbounded)
    }

    /// Returns true if the budget allows another move. Moves get only a fraction of it, since
    /// repairs come first.
    pub(crate) fn allows_move(&self) -> bool {
        self.in_flight < moves_max(self.nodes) || self.unbounded
    }

    /// Describes the budget for operators.
    pub(crate) fn describe(&self) -> String {
        let (budget, moves) = (transfers_max(self.nodes), moves_max(self.nodes));
        format!(
            "{} state transfers are in progress: repairs start while there are fewer than \
             {budget}, and moves while there are fewer than {moves}",
            self.in_flight
        )
    }
}
