//! Admission to chains: spares and returning nodes join as learners, and are appended once they
//! have caught up (M4).

pub(in crate::control) mod budget;
pub(in crate::control) mod candidates;
pub(super) mod learners;

use catena_proto::ids::{NodeId, ShardId};

use self::budget::TransferBudget;
use self::candidates::{awaits_return, choose, is_free, may_append};
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::SPARE_AFTER;
use crate::control::round::Round;
use crate::control::split;
use crate::state::{ChainStep, Change};

/// The purpose of a new member. Repairs take precedence when the transfer budget is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// The chain has lost a member.
    Repair,
    /// The chain has its desired length, but a member has to leave.
    Move,
}

/// Drops useless learners, appends those that have caught up, and adds learners to short chains.
pub(crate) fn run(round: &mut Round<'_>) {
    let dropped = learners::drop_hopeless(round);
    append(round);
    let is_short = |found: &Discrepancy| matches!(found, Discrepancy::Short { .. });
    if round.pending.is_empty() && !round.found.iter().any(is_short) {
        return;
    }
    let mut budget = TransferBudget::of(round, dropped);
    wanted(round, &mut budget);
    fill(round, Need::Repair, &mut budget);
    successors(round, &mut budget);
    fill(round, Need::Move, &mut budget);
}

fn append(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::CaughtUp {
            shard, node, disk, ..
        } = discrepancy
        else {
            continue;
        };
        if round.is_healthy(*node) && may_append(round, *shard, *node) {
            let step = ChainStep::Append {
                node: *node,
                disk: *disk,
            };
            round.reconfigure(*shard, discrepancy.to_string(), step);
        }
    }
}

/// Adds the nodes that an operator requested as learners, regardless of the chain's length.
fn wanted(round: &mut Round<'_>, budget: &mut TransferBudget) {
    let wanted: Vec<(ShardId, NodeId)> = round
        .pending
        .iter()
        .flat_map(|(shard, record)| record.wanted().iter().map(|node| (*shard, *node)))
        .collect();
    for (shard, node) in wanted {
        let is_reordered =
            (round.desired.shard(shard)).is_some_and(|record| record.order().contains(&node));
        let by = match round.desired.wanted_merge(shard) {
            _ if is_reordered => "a reordering",
            Some(_) => "a merge or an operator",
            None => "an operator",
        };
        let cause = format!("{by} requested node {node} as a member of shard {shard}");
        follow(round, budget, shard, node, cause);
    }
}

/// Adds the target of each pending move as a learner, before the old member leaves.
fn successors(round: &mut Round<'_>, budget: &mut TransferBudget) {
    let moves: Vec<(ShardId, NodeId, NodeId)> = round
        .pending
        .iter()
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
            let cause = format!("node {to} replaces node {from} in shard {shard}");
            follow(round, budget, shard, to, cause);
        }
    }
}

/// Adds `node` as a learner, if it is eligible and the budget allows.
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
        && round.desired.pending_split(shard).is_none()
        && !split::bars_learners(round, chain)
        && is_free(round, chain, node)
        && budget.allows_learner(node)
        && round.is_healthy(node)
    {
        budget.add(shard, node);
        round.propose(cause, Change::AddLearner { shard, node });
    }
}

/// Adds a learner to each short chain: a recent member if possible, since its log is nearly
/// current, and otherwise a spare.
fn fill(round: &mut Round<'_>, need: Need, budget: &mut TransferBudget) {
    for discrepancy in round.found {
        // Thousands of chains may be short. Skip the search once the budget is used up.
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
        let is_busy = budget.has_learner(shard)
            || round.desired.pending_split(shard).is_some()
            || split::bars_learners(round, chain);
        if this != need || round.is_changed(shard) || is_busy {
            continue;
        }
        if need == Need::Move && !budget.allows_move() {
            return;
        }
        // The delay gives a lost member time to return, so it does not apply to moves.
        let spares_too = is_full_length
            || round.age(discrepancy) >= SPARE_AFTER
            || record.in_sync().len() < 2
            || !awaits_return(round, chain);
        let Some((node, reason)) = choose(round, chain, record, budget, spares_too) else {
            continue;
        };
        budget.add(shard, node);
        let cause = format!(
            "{discrepancy}; node {node} is healthy and {}",
            reason.as_str()
        );
        round.propose(cause, Change::AddLearner { shard, node });
    }
}
