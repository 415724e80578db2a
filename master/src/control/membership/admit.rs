//! Admissions: spares and returning nodes follow as learners, and are appended when they have caught up (M4).

use std::collections::BTreeSet;

use catena_proto::ids::{NodeId, ShardId};

use super::budget::TransferBudget;
use super::candidates::{choose, is_free};
use super::full_disk;
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::SPARE_AFTER;
use crate::control::round::Round;
use crate::state::{ChainStep, Change};

/// What a new member is for: it decides who comes first when the budget is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// The chain has lost a member.
    Repair,
    /// It has all of them, and one is to leave.
    Move,
}

/// Drops learners that make no sense, appends those that have caught up, and looks for new ones where members lack.
pub(crate) fn run(round: &mut Round<'_>) {
    let dropped = drop_useless(round);
    append(round);
    let mut budget = TransferBudget::of(round, dropped);
    wanted(round, &mut budget);
    fill(round, Need::Repair, &mut budget);
    successors(round, &mut budget);
    fill(round, Need::Move, &mut budget);
}

fn drop_useless(round: &mut Round<'_>) -> BTreeSet<(ShardId, NodeId)> {
    let mut dropped = BTreeSet::new();
    for discrepancy in round.found {
        if let Discrepancy::UselessLearner { shard, node, .. } = discrepancy {
            let (shard, node) = (*shard, *node);
            dropped.insert((shard, node));
            round.propose(discrepancy.to_string(), Change::DropLearner { shard, node });
        }
    }
    dropped
}

fn append(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::CaughtUp {
            shard, node, disk, ..
        } = discrepancy
        else {
            continue;
        };
        if round.is_healthy(*node) {
            let step = ChainStep::Append {
                node: *node,
                disk: *disk,
            };
            round.reconfigure(*shard, discrepancy.to_string(), step);
        }
    }
}

/// Nodes that an operator asked for follow, whatever the chain's length.
fn wanted(round: &mut Round<'_>, budget: &mut TransferBudget) {
    let wanted: Vec<(ShardId, NodeId)> = round
        .desired
        .shards()
        .flat_map(|(shard, record)| record.wanted().iter().map(|node| (*shard, *node)))
        .collect();
    for (shard, node) in wanted {
        let cause = format!("an operator wants node {node} as a member of shard {shard}");
        follow(round, budget, shard, node, cause);
    }
}

/// Whoever is to take another one's place follows before that one leaves.
fn successors(round: &mut Round<'_>, budget: &mut TransferBudget) {
    let moves: Vec<(ShardId, NodeId, NodeId)> = round
        .desired
        .shards()
        .filter_map(|(shard, _)| round.shard(*shard))
        .flat_map(|(chain, record)| {
            let moves = record.moves().iter();
            let needed =
                moves.filter(|(from, _)| !round.desired.is_move_obsolete(chain, record, **from));
            needed.map(|(from, to)| (chain.shard, *from, *to))
        })
        .collect();
    for (shard, from, to) in moves {
        if budget.allows_move() {
            let cause = format!("node {to} is to take the place of node {from} in shard {shard}");
            follow(round, budget, shard, to, cause);
        }
    }
}

/// This very node follows, if it can and the budget allows.
fn follow(
    round: &mut Round<'_>,
    budget: &mut TransferBudget,
    shard: ShardId,
    node: NodeId,
    cause: String,
) {
    let Some(chain) = round.config.chains.get(&shard) else {
        return;
    };
    if !budget.has_learner(shard)
        && is_free(round, chain, node)
        && budget.allows_learner(node)
        && round.is_healthy(node)
    {
        budget.add(shard, node);
        round.propose(cause, Change::AddLearner { shard, node });
    }
}

/// A node for each chain that lacks members: one that was there lately (its log is close), else a spare.
fn fill(round: &mut Round<'_>, need: Need, budget: &mut TransferBudget) {
    for discrepancy in round.found {
        // Chains may lack members by the thousand: nobody is looked for who would have to wait.
        if !budget.has_capacity() {
            return;
        }
        let Discrepancy::Short { shard, .. } = discrepancy else {
            continue;
        };
        let shard = *shard;
        let Some((chain, record)) = round.shard(shard) else {
            continue;
        };
        let is_full_length = chain.members.len() >= round.desired.replicas_wanted();
        let this = if is_full_length {
            Need::Move
        } else {
            Need::Repair
        };
        if this != need || round.is_changed(shard) || budget.has_learner(shard) {
            continue;
        }
        if need == Need::Move && !budget.allows_move() {
            return;
        }
        // Nobody is waited for when nobody was lost.
        let spares_too = is_full_length
            || round.age(discrepancy) >= SPARE_AFTER
            || record.in_sync().len() < 2
            || full_disk::has_lost_full_member(round, shard);
        let Some((node, reason)) = choose(round, chain, record, budget, spares_too) else {
            continue;
        };
        budget.add(shard, node);
        let cause = format!("{discrepancy}; node {node} reports and {}", reason.as_str());
        round.propose(cause, Change::AddLearner { shard, node });
    }
}
