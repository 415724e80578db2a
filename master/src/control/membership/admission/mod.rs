//! Admission to chains: spares and returning nodes join as learners, and are appended once they
//! have caught up (M4).

pub(in crate::control) mod budget;
pub(in crate::control) mod candidates;
pub(super) mod learners;
mod refill;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};

use self::budget::{Lane, TransferBudget};
use self::candidates::{choose, is_free, may_append};
use crate::control::discrepancy::Discrepancy;
use crate::control::round::Round;
use crate::control::split;
use crate::state::{ChainStep, Change, ShardRecord};

/// Drops useless learners, appends those that have caught up, and adds learners: first to the chains
/// that have lost members, and then for requests and moves.
pub(crate) fn run(round: &mut Round<'_>) {
    // Dropping comes first, so that the freed budget is available in the same round.
    let dropped = learners::drop_hopeless(round);
    append(round);
    // Building the budget visits every chain, and most rounds have no learner to add.
    let is_short = |found: &Discrepancy| matches!(found, Discrepancy::Short { .. });
    if round.pending.is_empty() && !round.found.iter().any(is_short) {
        return;
    }
    let mut budget = TransferBudget::of(round, dropped);
    refill::run(round, &mut budget);
    for (shard, record) in round.pending.clone() {
        if let Some(chain) = round.config.chains.get(&shard) {
            add_wanted(round, &mut budget, chain, record);
        }
    }
    successors(round, &mut budget);
    extend(round, &mut budget);
}

/// Returns false while a split or a merge keeps learners out of the chain.
pub(in crate::control) fn accepts_learners(round: &Round<'_>, chain: &ChainConfig) -> bool {
    round.desired.pending_split(chain.shard).is_none() && !split::bars_learners(round, chain)
}

fn append(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::CaughtUp {
            shard, node, disk, ..
        } = discrepancy
        else {
            continue;
        };
        // A learner holds up no write, but a member does. The node may have failed since it was
        // chosen, so it is judged again.
        if round.may_stay(*node)
            && may_append(round, *shard, *node)
            && !awaits_stop(round, *shard, *node)
        {
            let step = ChainStep::Append {
                node: *node,
                disk: *disk,
            };
            round.reconfigure(*shard, discrepancy.to_string(), step);
        }
    }
}

/// Returns true if `node` has a permit to stop, which did not count this chain, and the chain can wait.
fn awaits_stop(round: &Round<'_>, shard: ShardId, node: NodeId) -> bool {
    round.desired.has_stop_permit(node) && round.has_healed(shard)
}

/// Adds a node that an operator requested as a learner, regardless of the chain's length.
fn add_wanted(
    round: &mut Round<'_>,
    budget: &mut TransferBudget,
    chain: &ChainConfig,
    record: &ShardRecord,
) {
    let shard = chain.shard;
    for &node in record.wanted() {
        let is_reordered = record.order().contains(&node);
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
            // If the old member has gone and another node has taken its position, the target would
            // be one member too many.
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
    let Some((chain, record)) = round.shard(shard) else {
        return;
    };
    let lane = Lane::of(round, chain, record, round.gap(chain, node));
    // Two full copies would share their source, and both would end later.
    if !budget.has_learner(shard)
        && accepts_learners(round, chain)
        && is_free(round, chain, node)
        && !round.last_rows.contains_key(&(shard, node))
        && budget.allows_learner(node, lane)
        && round.may_stay(node)
    {
        budget.add(shard, node, lane);
        round.propose(cause, Change::AddLearner { shard, node });
    }
}

/// Adds a learner to each chain that has its desired length but needs another member: to replace a
/// draining one, or to keep its floor during a reordering.
fn extend(round: &mut Round<'_>, budget: &mut TransferBudget) {
    for discrepancy in round.found {
        if !budget.allows_move() {
            return;
        }
        let Discrepancy::Short { shard, .. } = *discrepancy else {
            continue;
        };
        let Some((chain, record)) = round.shard(shard) else {
            continue;
        };
        let is_due = chain.members.len() >= round.desired.replicas_wanted()
            && !round.is_changed(shard)
            && !budget.has_learner(shard)
            && accepts_learners(round, chain);
        if is_due && let Some((node, reason)) = choose(round, chain, record, budget) {
            budget.add(shard, node, Lane::Move);
            let (state, reason) = (round.state(node), reason.as_str());
            let cause = format!("{discrepancy}; node {node} is {state} and {reason}");
            round.propose(cause, Change::AddLearner { shard, node });
        }
    }
}
