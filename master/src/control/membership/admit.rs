//! Admissions: spares and returning nodes follow as learners, and are appended when they have caught up (M4).

use std::collections::BTreeSet;

use catena_proto::ids::{NodeId, ShardId};

use crate::control::round::Turn;
use super::candidates::{choose, is_free};
use super::budget::Copies;
use crate::control::discrepancy::Discrepancy;
use super::full_disk;
use crate::control::limits::SPARE_AFTER;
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
pub(crate) fn run(turn: &mut Turn<'_>) {
    let dropped = drop_useless(turn);
    append(turn);
    let mut copies = Copies::of(turn, dropped);
    wanted(turn, &mut copies);
    fill(turn, Need::Repair, &mut copies);
    successors(turn, &mut copies);
    fill(turn, Need::Move, &mut copies);
}

fn drop_useless(turn: &mut Turn<'_>) -> BTreeSet<(ShardId, NodeId)> {
    let mut dropped = BTreeSet::new();
    for discrepancy in turn.found {
        if let Discrepancy::UselessLearner { shard, node, .. } = discrepancy {
            let (shard, node) = (*shard, *node);
            dropped.insert((shard, node));
            turn.propose(discrepancy.to_string(), Change::DropLearner { shard, node });
        }
    }
    dropped
}

fn append(turn: &mut Turn<'_>) {
    for discrepancy in turn.found {
        let Discrepancy::CaughtUp {
            shard, node, disk, ..
        } = discrepancy
        else {
            continue;
        };
        if turn.is_well(*node) {
            let step = ChainStep::Append {
                node: *node,
                disk: *disk,
            };
            turn.reconfigure(*shard, discrepancy.to_string(), step);
        }
    }
}

/// Nodes that an operator asked for follow, whatever the chain's length.
fn wanted(turn: &mut Turn<'_>, copies: &mut Copies) {
    let wanted: Vec<(ShardId, NodeId)> = turn
        .desired
        .shards()
        .flat_map(|(shard, record)| record.wanted().iter().map(|node| (*shard, *node)))
        .collect();
    for (shard, node) in wanted {
        let cause = format!("an operator wants node {node} as a member of shard {shard}");
        follow(turn, copies, shard, node, cause);
    }
}

/// Whoever is to take another one's place follows before that one leaves.
fn successors(turn: &mut Turn<'_>, copies: &mut Copies) {
    let moves: Vec<(ShardId, NodeId, NodeId)> = turn
        .desired
        .shards()
        .filter_map(|(shard, _)| turn.shard(*shard))
        .flat_map(|(chain, record)| {
            let moves = record.moves().iter();
            let needed = moves.filter(|(from, _)| !turn.desired.is_moot(chain, record, **from));
            needed.map(|(from, to)| (chain.shard, *from, *to))
        })
        .collect();
    for (shard, from, to) in moves {
        if copies.may_move() {
            let cause = format!("node {to} is to take the place of node {from} in shard {shard}");
            follow(turn, copies, shard, to, cause);
        }
    }
}

/// This very node follows, if it can and the budget allows.
fn follow(turn: &mut Turn<'_>, copies: &mut Copies, shard: ShardId, node: NodeId, cause: String) {
    let Some(chain) = turn.config.chains.get(&shard) else {
        return;
    };
    if !copies.is_begun(shard)
        && is_free(turn, chain, node)
        && copies.may_follow(node)
        && turn.is_well(node)
    {
        copies.add(shard, node);
        turn.propose(cause, Change::AddLearner { shard, node });
    }
}

/// A node for each chain that lacks members: one that was there lately (its log is close), else a spare.
fn fill(turn: &mut Turn<'_>, need: Need, copies: &mut Copies) {
    for discrepancy in turn.found {
        // Chains may lack members by the thousand: nobody is looked for who would have to wait.
        if !copies.has_room() {
            return;
        }
        let Discrepancy::Short { shard, .. } = discrepancy else {
            continue;
        };
        let shard = *shard;
        let Some((chain, record)) = turn.shard(shard) else {
            continue;
        };
        let whole = chain.members.len() >= turn.desired.replicas_wanted();
        let this = if whole { Need::Move } else { Need::Repair };
        if this != need || turn.is_changed(shard) || copies.is_begun(shard) {
            continue;
        }
        if need == Need::Move && !copies.may_move() {
            return;
        }
        // Nobody is waited for when nobody was lost.
        let spares_too = whole
            || turn.lasting(discrepancy) >= SPARE_AFTER
            || record.in_sync().len() < 2
            || full_disk::has_lost_full_member(turn, shard);
        let Some((node, because)) = choose(turn, chain, record, copies, spares_too) else {
            continue;
        };
        copies.add(shard, node);
        let cause = format!(
            "{discrepancy}; node {node} reports and {}",
            because.as_str()
        );
        turn.propose(cause, Change::AddLearner { shard, node });
    }
}
