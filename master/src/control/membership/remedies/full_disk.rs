//! Replacement of members whose disks are full.
//!
//! A write needs every member, so one full member stops the writes of its chain. It is replaced
//! only if a node with free space can join instead: a full replica still serves reads and counts as
//! a copy. The only full member of a chain is removed first, which brings writes back however long
//! the state transfer takes. Where that would not bring them back, the spare joins first.
//!
//! This module only decides. Removals go through `exclusion` and moves through `placement`, with
//! their budgets, and both use commands that masters of every level know.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{NodeId, ShardId};

use crate::control::alarms::Subject;
use crate::control::discrepancy::Discrepancy;
use crate::control::discrepancy::RebalanceStep;
use crate::control::limits::{ALARM_AFTER, FULL_REPLACED_AFTER};
use crate::control::membership::admission::budget::{Lane, TransferBudget};
use crate::control::membership::admission::candidates::{choose, ineligibility};
use crate::control::membership::exclusion::evidence::keeps_floor;
use crate::control::round::Round;
use crate::state::ShardRecord;

/// The next step for a chain member whose disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// The member is removed now; the other members can accept writes.
    Remove,
    /// A spare joins first, since the others could not accept writes: there are none, they are full
    /// too, they cannot reach each other, or they are too few for the floor.
    Move,
    /// The chain has to finish a repair or a move first.
    Wait,
    /// No node with free space can join the chain.
    NoSpare,
}

/// The nodes that could replace a full member in this round.
pub(crate) struct Spares {
    nodes: Vec<NodeId>,
    budget: TransferBudget,
}

impl Spares {
    pub(crate) fn of(round: &Round<'_>) -> Self {
        let nodes = round.config.nodes.keys().copied();
        Self {
            nodes: nodes
                .filter(|n| round.may_stay(*n) && round.has_capacity(*n))
                .collect(),
            // The limits only delay a spare, and must not make it seem that there is none.
            budget: TransferBudget::of(round, BTreeSet::new()).without_budget(),
        }
    }

    /// Decides the next step for the full member `node` of `chain`.
    pub(crate) fn remedy(
        &self,
        round: &Round<'_>,
        chain: &ChainConfig,
        record: &ShardRecord,
        node: NodeId,
    ) -> Remedy {
        let wanted = round.desired.replicas_wanted();
        let others = || chain.members.iter().map(|m| m.node).filter(|n| *n != node);
        let staying = others().filter(|n| round.desired.is_staying(chain, record, *n));
        let learners = round.config.learners_of(chain.shard);
        let has_replacement =
            staying.count() >= wanted || learners.iter().any(|l| self.nodes.contains(&l.node));
        let fits =
            |spare: &NodeId| ineligibility(round, chain, record, &self.budget, *spare).is_none();
        if !has_replacement && !self.nodes.iter().any(fits) {
            return Remedy::NoSpare;
        }
        // The full member is still a copy, and this chain already lacks one.
        if chain.members.len() < wanted || others().any(|n| !record.in_sync().contains(&n)) {
            return Remedy::Wait;
        }
        if chain.members.len() == 1
            || others().any(|n| round.full.contains_key(&n))
            || round.reachability.needs(chain, node)
            || !keeps_floor(round, chain, node)
        {
            let is_idle = !has_replacement
                && learners.is_empty()
                && record.moves().is_empty()
                && round.desired.pending_split(chain.shard).is_none();
            return if is_idle { Remedy::Move } else { Remedy::Wait };
        }
        if others().all(|n| round.may_stay(n)) {
            Remedy::Remove
        } else {
            Remedy::Wait
        }
    }
}

/// Returns the members whose disk has been full for `FULL_REPLACED_AFTER` and whose next step is
/// `remedy`.
fn due(round: &Round<'_>, remedy: Remedy) -> Vec<(ShardId, NodeId)> {
    let is_due = |node: &NodeId| {
        let age = round.full.get(node);
        age.is_some_and(|age| *age >= FULL_REPLACED_AFTER)
    };
    // The search for spares visits every chain, and most rounds have no full member.
    let mut full = round.full.keys();
    if !full.any(|node| is_due(node) && round.serving.contains(node)) {
        return Vec::new();
    }
    let spares = Spares::of(round);
    let chains = round.config.chains.values();
    let serving = chains.filter(|chain| chain.phase == ChainPhase::Serving);
    let next = serving.filter_map(|chain| {
        let node = chain.members.iter().map(|m| m.node).find(is_due)?;
        let record = round.desired.shard(chain.shard)?;
        (spares.remedy(round, chain, record, node) == remedy).then_some((chain.shard, node))
    });
    next.collect()
}

/// Returns the full members to remove now, each with the shards to remove it from.
pub(crate) fn removals(round: &Round<'_>) -> BTreeMap<NodeId, BTreeSet<ShardId>> {
    let mut removals: BTreeMap<NodeId, BTreeSet<ShardId>> = BTreeMap::new();
    for (shard, node) in due(round, Remedy::Remove) {
        removals.entry(node).or_default().insert(shard);
    }
    removals
}

/// Returns at most `moves_max` moves of members with full disks, each with its cause.
pub(crate) fn moves(round: &Round<'_>, moves_max: usize) -> Vec<(String, RebalanceStep)> {
    let due = due(round, Remedy::Move);
    if due.is_empty() {
        return Vec::new();
    }
    let mut budget = TransferBudget::of(round, BTreeSet::new()).without_budget();
    let moves = due.into_iter().filter_map(|(shard, from)| {
        let (chain, record) = round.shard(shard).filter(|_| !round.is_changed(shard))?;
        let (to, _) = choose(round, chain, record, &budget)?;
        // The next chains must see this choice, or all of them would fill the same spare.
        budget.add(shard, to, Lane::Move);
        let cause = Discrepancy::DiskFull { node: from }.to_string();
        Some((cause, RebalanceStep::Move { shard, from, to }))
    });
    moves.take(moves_max).collect()
}

/// Raises an alarm for each full node. The event log then shows how often a disk has filled.
pub(crate) fn raise_alarms(round: &mut Round<'_>) {
    for (node, age) in &round.full {
        // An open alarm continues under a new leader, or one incident would count as two.
        let subject = Subject::Disk(*node);
        if *age >= ALARM_AFTER || round.logged_alarms.is_raised(subject) {
            let cause = format!(
                "{}, so its chains refuse writes: free space on it, or start a spare node",
                Discrepancy::DiskFull { node: *node }
            );
            round.alarms.alarm(subject, cause);
        }
    }
}
