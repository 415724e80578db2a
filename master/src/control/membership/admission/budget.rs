//! The budgets for concurrent state transfers, which keep repairs and moves from overloading the
//! cluster. A transfer never waits for a less urgent one.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};

use crate::control::balance::{Balance, member_nodes};
use crate::control::limits::{LEARNERS_PER_NODE_MAX, REFILL_STEP_BYTES, moves_max, transfers_max};
use crate::control::observe::gaps::Gap;
use crate::control::round::Round;
use crate::state::ShardRecord;

/// The kind of a transfer, which decides what it must wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// A transfer for a chain that has its desired length. It waits for all others.
    Move,
    /// A full copy for a short chain. It waits for the other full copies for short chains.
    Copy,
    /// A full copy for a chain that [is in danger](Round::is_endangered). It waits only for its like.
    UrgentCopy,
    /// A replica that rejoins a short chain from its own log. It waits only for its like.
    CatchUp,
}

impl Lane {
    pub(crate) fn of(
        round: &Round<'_>,
        chain: &ChainConfig,
        record: &ShardRecord,
        gap: Gap,
    ) -> Self {
        if chain.members.len() >= round.desired.replicas_wanted() {
            Self::Move
        } else if gap != Gap::Everything {
            Self::CatchUp
        } else if round.is_endangered(chain, record) {
            Self::UrgentCopy
        } else {
            Self::Copy
        }
    }
}

/// The number of transfers in each [`Lane`].
#[derive(Clone, Copy, Debug, Default)]
struct Counts([usize; 4]);

impl Counts {
    /// Counts the transfers that one in `lane` must wait for.
    fn ahead_of(&self, lane: Lane) -> usize {
        match lane {
            Lane::Move => self.0.iter().sum(),
            Lane::Copy => self.0[Lane::Copy as usize] + self.0[Lane::UrgentCopy as usize],
            Lane::UrgentCopy | Lane::CatchUp => self.0[lane as usize],
        }
    }
}

/// The transfers in flight, including those started in this round, and the load of each node.
#[derive(Clone, Debug)]
pub(crate) struct TransferBudget {
    /// The number of chains in which each node is a member or learner.
    chains: BTreeMap<NodeId, usize>,
    /// The work and the bytes of each node, as a member or learner.
    balance: Balance,
    /// The transfers that each node receives.
    follows: BTreeMap<NodeId, Counts>,
    /// The size of the full copies that each node receives for short chains.
    refill_bytes: BTreeMap<NodeId, f64>,
    /// The learners of each shard that has any.
    learners: BTreeMap<ShardId, Vec<(NodeId, Lane)>>,
    /// The learners dropped in this round, which must not be added again at once.
    dropped: BTreeSet<(ShardId, NodeId)>,
    in_flight: Counts,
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
            refill_bytes: BTreeMap::new(),
            learners: BTreeMap::new(),
            dropped,
            in_flight: Counts::default(),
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
            let (shard, node) = (learner.shard, learner.node);
            if let Some((chain, record)) = round.shard(shard)
                && !budget.is_dropped(shard, node)
            {
                // A learner that began with nothing stays in the lane of a full copy until it
                // joins, so that it takes no permit from the members that return.
                let gap = if round.observed.history().learners.had_replica(shard, node) {
                    round.gap(chain, node)
                } else {
                    Gap::Everything
                };
                budget.add(shard, node, Lane::of(round, chain, record, gap));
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
    pub(crate) fn add(&mut self, shard: ShardId, node: NodeId, lane: Lane) {
        *self.chains.entry(node).or_default() += 1;
        self.follows.entry(node).or_default().0[lane as usize] += 1;
        self.balance.add_learner(shard, node);
        if matches!(lane, Lane::Copy | Lane::UrgentCopy) {
            *self.refill_bytes.entry(node).or_default() += self.balance.weight(shard).bytes;
        }
        self.learners.entry(shard).or_default().push((node, lane));
        self.in_flight.0[lane as usize] += 1;
    }

    /// Records that a learner gives way to another. Its transfer counts until the next round.
    pub(crate) fn displace(&mut self, shard: ShardId, node: NodeId) {
        let learners = self.learners.entry(shard).or_default();
        learners.retain(|(learner, _)| *learner != node);
        self.dropped.insert((shard, node));
    }

    /// Returns the number of chains in which `node` is a member or learner.
    pub(crate) fn chains(&self, node: NodeId) -> usize {
        self.chains.get(&node).copied().unwrap_or(0)
    }

    /// Returns a number that grows with the time that `node` needs for its refills.
    pub(crate) fn backlog(&self, node: NodeId) -> u64 {
        let bytes = self.refill_bytes.get(&node).copied().unwrap_or(0.0);
        (bytes / REFILL_STEP_BYTES as f64).floor().to_bits()
    }

    /// Returns a number that grows with the loss of balance if `node` joins the chain of
    /// `shard`. It is 0 for an empty and idle shard.
    pub(crate) fn cost(&self, shard: ShardId, node: NodeId) -> u64 {
        // The bits of floats that are not negative have the order of their values.
        self.balance.cost_of_replica(shard, node).to_bits()
    }

    pub(crate) fn learners(&self, shard: ShardId) -> &[(NodeId, Lane)] {
        self.learners.get(&shard).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn has(&self, shard: ShardId, node: NodeId) -> bool {
        self.learners(shard)
            .iter()
            .any(|(learner, _)| *learner == node)
    }

    pub(crate) fn has_learner(&self, shard: ShardId) -> bool {
        !self.learners(shard).is_empty()
    }

    pub(crate) fn is_dropped(&self, shard: ShardId, node: NodeId) -> bool {
        self.dropped.contains(&(shard, node))
    }

    /// Returns true if the cluster-wide budget allows another transfer in `lane`.
    pub(crate) fn has_capacity(&self, lane: Lane) -> bool {
        self.in_flight.ahead_of(lane) < transfers_max(self.nodes) || self.unbounded
    }

    /// Returns true if the budget allows another transfer in `lane` to this node.
    pub(crate) fn allows_learner(&self, node: NodeId, lane: Lane) -> bool {
        let follows = self.follows.get(&node).map_or(0, |c| c.ahead_of(lane));
        self.has_capacity(lane) && (follows < LEARNERS_PER_NODE_MAX || self.unbounded)
    }

    /// Returns true if the budget allows another move. Moves get only a fraction of it, since
    /// repairs come first.
    pub(crate) fn allows_move(&self) -> bool {
        self.in_flight.ahead_of(Lane::Move) < moves_max(self.nodes) || self.unbounded
    }

    /// Describes the budget for operators.
    pub(crate) fn describe(&self) -> String {
        let (budget, moves) = (transfers_max(self.nodes), moves_max(self.nodes));
        format!(
            "{} state transfers are in progress: repairs start while there are fewer than \
             {budget}, and moves while there are fewer than {moves}",
            self.in_flight.ahead_of(Lane::Move)
        )
    }
}
