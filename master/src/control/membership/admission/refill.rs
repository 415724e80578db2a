//! Refills the chains that have lost members, those with the fewest copies first.
//!
//! Nodes that still have a replica catch up side by side, and never wait for a full copy. A chain
//! gets one full copy at a time, because two would share their source and both end later. The
//! learners that are left when the chain is complete are dropped.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::report::ReplicaRole;

use super::budget::{Lane, TransferBudget};
use super::candidates::{SelectionReason, awaits_return, choose_among};
use super::{accepts_learners, add_wanted, learners};
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{LEARNER_LAG_RECORDS_MAX, SPARE_AFTER, sync_updates_max};
use crate::control::observe::gaps::Gap;
use crate::control::observe::node_state::NodeState;
use crate::control::round::Round;
use crate::state::{Change, Mutant, ShardRecord};

/// A chain with fewer members than desired.
struct ShortChain<'a> {
    short: &'a Discrepancy,
    chain: &'a ChainConfig,
    record: &'a ShardRecord,
    /// The nodes outside the chain that were members, or report a usable replica of it.
    known: BTreeSet<NodeId>,
}

/// Adds learners to the chains that have lost members.
pub(super) fn run(round: &mut Round<'_>, budget: &mut TransferBudget) {
    let idle = learners::idle(round);
    // No budget limits the chains below their floors. A failover must not wait for all of them.
    let actions_max = round.action_count() + sync_updates_max(round.config.chains.len());
    for short in short_chains(round) {
        if round.action_count() >= actions_max {
            return;
        }
        add_wanted(round, budget, short.chain, short.record);
        while short.add_learner(round, budget, &idle) {}
    }
}

/// Returns the short chains that can get a learner now, the most endangered first.
fn short_chains<'a>(round: &Round<'a>) -> Vec<ShortChain<'a>> {
    let chains = round.found.iter().filter_map(|short| {
        let Discrepancy::Short { shard, .. } = *short else {
            return None;
        };
        let (chain, record) = round.shard(shard)?;
        let is_due = chain.members.len() < round.desired.replicas_wanted()
            && !round.is_changed(shard)
            && accepts_learners(round, chain);
        let former = round.ledger.departures(shard).iter().map(|d| &d.node);
        let short = is_due.then(|| ShortChain {
            short,
            chain,
            record,
            known: former.chain(record.order()).copied().collect(),
        });
        Some((shard, short?))
    });
    let mut chains: BTreeMap<ShardId, ShortChain<'a>> = chains.collect();
    // The search below visits every replica of the cluster.
    if chains.is_empty() {
        return Vec::new();
    }
    for (node, seen) in round.observed.nodes() {
        let replicas = seen.last.iter().flat_map(|last| &last.report.replicas);
        for replica in replicas.filter(|replica| replica.standing == ReplicaRole::Outside) {
            // A node with an empty or incomplete replica is a spare, and waits like one.
            if let Some(short) = chains.get_mut(&replica.shard)
                && round.gap(short.chain, node) != Gap::Everything
            {
                short.known.insert(node);
            }
        }
    }
    let mut chains: Vec<_> = chains.into_values().collect();
    chains.sort_by_key(|ShortChain { chain, record, .. }| {
        let takes_writes = !round.config.floors.is_below(chain);
        (record.in_sync().len(), takes_writes, chain.members.len())
    });
    chains
}

impl ShortChain<'_> {
    /// Adds the best node that would shorten the refill. Returns false if there is none.
    fn add_learner(
        &self,
        round: &mut Round<'_>,
        budget: &mut TransferBudget,
        idle: &BTreeSet<(ShardId, NodeId)>,
    ) -> bool {
        let shard = self.chain.shard;
        let has_room = budget.learners(shard).len() < round.desired.learners_max();
        let gives_way = self.displaceable(round, budget).filter(|_| !has_room);
        let is_queued =
            round.desired.has_mutant(Mutant::ReturnerWaits) && budget.has_learner(shard);
        if is_queued || (!has_room && gives_way.is_none()) {
            return false;
        }
        let Some((node, reason)) = self.next_learner(round, budget, idle) else {
            return false;
        };
        let gap = round.gap(self.chain, node);
        if let Some(slower) = gives_way {
            // The displaced copy loses its progress, which pays only for a node that is both
            // quicker and unlikely to fail.
            if gap == Gap::Everything || !round.may_join(node) {
                return false;
            }
            budget.displace(shard, slower);
            let cause =
                format!("node {node} has a replica of shard {shard}, and catches up sooner");
            let node = slower;
            round.propose(cause, Change::DropLearner { shard, node });
        }
        budget.add(shard, node, Lane::of(round, self.chain, self.record, gap));
        let (short, reason) = (self.short, reason.as_str());
        let cause = format!("{short}; node {node} is {} and {reason}", round.state(node));
        round.propose(cause, Change::AddLearner { shard, node });
        true
    }

    /// Returns a learner whose full copy may give way to a node with a replica. That happens once per
    /// change of the members, or a node that never catches up would keep every copy from finishing.
    fn displaceable(&self, round: &Round<'_>, budget: &TransferBudget) -> Option<NodeId> {
        let shard = self.chain.shard;
        let (learners, entry) = (budget.learners(shard), round.ledger.shards.get(&shard));
        let is_first = entry.is_none_or(|entry| entry.dropped_learners == 0);
        let is_published = |node| {
            round
                .config
                .learners_of(shard)
                .iter()
                .any(|l| l.node == node)
        };
        let mut copies = learners.iter().filter(|(_, lane)| *lane != Lane::CatchUp);
        let (node, _) = copies.rfind(|(node, _)| is_published(*node))?;
        (is_first && learners.len() == round.desired.learners_max()).then_some(*node)
    }

    /// Selects a node that would be in sync before the present learners can complete the chain.
    fn next_learner(
        &self,
        round: &Round<'_>,
        budget: &TransferBudget,
        idle: &BTreeSet<(ShardId, NodeId)>,
    ) -> Option<(NodeId, SelectionReason)> {
        let Self { chain, record, .. } = *self;
        let learners = budget.learners(chain.shard).iter();
        let active = learners.filter(|(node, _)| !idle.contains(&(chain.shard, *node)));
        let active = active.map(|(node, lane)| match lane {
            Lane::CatchUp => round.gap(chain, *node),
            _ => Gap::Everything,
        });
        let active: Vec<Gap> = active.collect();
        let missing = round.desired.replicas_wanted() - chain.members.len();
        let is_endangered = round.is_endangered(chain, record);
        let may_copy = active.len() < missing && !active.contains(&Gap::Everything);
        // The delay gives a lost member time to return.
        let takes_anyone =
            is_endangered || round.age(self.short) >= SPARE_AFTER || !awaits_return(round, chain);
        let helps = |node: &NodeId| {
            // An evicted node is the last resort, so it must not get ahead of the spares only
            // because they are still waiting.
            let is_waiting = matches!(round.state(*node), NodeState::Evicted { .. });
            if is_waiting && !takes_anyone && !record.order().contains(node) {
                return false;
            }
            let Gap::Records(records) = round.gap(chain, *node) else {
                return may_copy;
            };
            // A lead of less than one batch of records is not worth another learner.
            let similar = Gap::Records(records.saturating_add(LEARNER_LAG_RECORDS_MAX));
            let as_near = active.iter().filter(|gap| **gap <= similar).count();
            // A node that may fail again overtakes a healthy one only in an emergency.
            as_near < missing && (active.len() < missing || is_endangered || round.may_join(*node))
        };
        // Thousands of chains may be short. They search all nodes only if a full copy can start.
        let has_budget = round.config.floors.is_below(chain)
            || budget.has_capacity(Lane::of(round, chain, record, Gap::Everything));
        if takes_anyone && may_copy && has_budget {
            let nodes = round.config.nodes.keys().copied();
            choose_among(round, chain, record, budget, nodes.filter(helps))
        } else {
            let nodes = self.known.iter().copied();
            choose_among(round, chain, record, budget, nodes.filter(helps))
        }
    }
}
