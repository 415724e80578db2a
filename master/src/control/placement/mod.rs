//! The placement loop: the right nodes in each chain, in a good order (DESIGN §4.4).
//!
//! It says who is to take whose place, and takes out whoever is to leave once the
//! chain can do without. Bringing somebody in is the membership loop's work, for
//! moves as for repairs, so that there is one budget and one way in. A move adds
//! first and removes then: no chain is shorter than wanted by one. Only a new
//! order makes it so, for as long as a member takes to come back as tail (M1).

mod load;

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use self::load::{LoadModel, REORDER_LEN_MIN};

use super::discrepancy::{Discrepancy, RebalanceStep};
use super::limits::{MOVE_CANCELED_AFTER, REBALANCE_AFTER, SLOW_HEAD_DEMOTED_AFTER, moves_max};
use super::membership::MEMBERSHIP;
use super::membership::evidence::evidence;
use super::membership::full_disk;
use super::observe::Observed;
use super::observe::slow::is_clearly_slow;
use super::round::Round;
use crate::state::{
    ChainStep, Change, DesiredNodeState, MasterState, Mutant, Removal, ShardRecord, next_to_rejoin,
};

/// The epoch in which a new chain serves first.
const FIRST_SERVING_EPOCH: Epoch = Epoch::new(2);

/// The name by which the placement loop is switched off.
pub const PLACEMENT: &str = "placement";

/// Where chains stand worse than they could, and moves that get stuck.
pub(super) fn compare(desired: &MasterState, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let Some(model) = LoadModel::of(desired, observed, now) else {
        return Vec::new();
    };
    let mut found = model.stuck();
    found.extend(model.shared_zones());
    if model.is_stable() {
        found.extend(model.returning());
        let better = model.next_step().map(|better| Discrepancy::Uneven {
            better,
            at_once: false,
        });
        found.extend(better);
    }
    found
}

/// Takes out who is to leave, goes on with orders, gives up what cannot be, and begins what would be better.
pub(super) fn run(round: &mut Round<'_>) {
    remove_replaced(round);
    cancel_stuck_moves(round);
    // Whoever leaves to come back has to be brought back.
    if !round.desired.is_paused(MEMBERSHIP) {
        reorder(round);
        begin(round);
    }
}

/// A member that is to leave goes when the chain has its length without it, all of it in sync.
fn remove_replaced(round: &mut Round<'_>) {
    for chain in round.config.chains.values() {
        let Some(record) = round.desired.shard(chain.shard) else {
            continue;
        };
        let is_full_length = chain.members.len() > round.desired.replicas_wanted();
        if !is_full_length && !round.desired.has_mutant(Mutant::DrainRemovesFirst) {
            continue;
        }
        let members = || chain.members.iter().map(|m| m.node);
        let leaves = members().find(|node| !round.desired.is_staying(chain, record, *node));
        // Others took places of it before an operator wanted it back: it gets its share elsewhere.
        let replaced = || {
            members()
                .find(|node| round.desired.desired_state(*node) == Some(DesiredNodeState::Return))
        };
        let Some(node) = leaves.or_else(replaced) else {
            continue;
        };
        let cause = match round.desired.is_draining(node) {
            true => format!("node {node} is to be in no chain"),
            false => format!("another node has taken the place of node {node}"),
        };
        remove(round, chain, node, cause);
    }
}

/// Removes a member from a chain that does not wait for anybody else, if M2 allows it now.
fn remove(round: &mut Round<'_>, chain: &ChainConfig, node: NodeId, cause: String) {
    let shard = chain.shard;
    let Some(record) = round.desired.shard(shard) else {
        return;
    };
    let others_in_sync = all_in_sync_except(chain, record, Some(node));
    if round.is_changed(shard) || chain.phase == ChainPhase::Creating || !others_in_sync {
        return;
    }
    if let Ok(evidence) = evidence(round.desired, round.observed, shard, node, round.now) {
        let removal = Removal { node, evidence };
        round.reconfigure(shard, cause, ChainStep::Remove(vec![removal]));
    }
}

/// Whether every member is in sync, one of them left aside.
fn all_in_sync_except(chain: &ChainConfig, record: &ShardRecord, except: Option<NodeId>) -> bool {
    let mut members = chain.members.iter().filter(|m| Some(m.node) != except);
    members.all(|m| record.in_sync().contains(&m.node))
}

/// Moves finish or are undone (FAULTS 31): whose successor stays away keeps its place.
fn cancel_stuck_moves(round: &mut Round<'_>) {
    for discrepancy in round.found {
        if let Discrepancy::MoveStuck { shard, from, .. } = discrepancy
            && round.age(discrepancy) >= MOVE_CANCELED_AFTER
        {
            let (shard, from) = (*shard, *from);
            let cause = format!("{discrepancy}: it is given up");
            let change = Change::MoveMember {
                shard,
                from,
                to: None,
            };
            round.propose(cause, change);
        }
    }
}

/// The next step of each order that is wanted: one member goes, and comes back as tail.
fn reorder(round: &mut Round<'_>) {
    let orders: Vec<(ShardId, Vec<NodeId>)> = round
        .desired
        .shards()
        .filter(|(_, record)| !record.order().is_empty())
        .map(|(shard, record)| (*shard, record.order().to_vec()))
        .collect();
    for (shard, order) in orders {
        let Some((chain, record)) = round.shard(shard) else {
            continue;
        };
        let is_full_length = chain.members.len() >= round.desired.replicas_wanted();
        if let Some(away) = order.iter().find(|n| chain.position(**n).is_none()) {
            if is_full_length {
                let cause = format!("node {away} is no member of shard {shard} any more");
                let order = Vec::new();
                round.propose(cause, Change::OrderChain { shard, order });
            }
            continue;
        }
        let members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        let follows = !round.config.learners_of(shard).is_empty();
        if let Some(node) = next_to_rejoin(&members, &order)
            && is_full_length
            && !follows
            // A full node could not come back.
            && !round.full.contains_key(&node)
            && all_in_sync_except(chain, record, None)
            && round.config.learners.len() < moves_max(round.config.nodes.len())
        {
            let cause = format!("node {node} goes to its new place in shard {shard}");
            remove(round, chain, node, cause);
        }
    }
}

/// What would be better, when it has been so for long enough; no more at once than the budget allows.
fn begin(round: &mut Round<'_>) {
    let busy = round.desired.shards().filter(|(shard, record)| {
        let follows = !round.config.learners_of(**shard).is_empty();
        follows || !record.moves().is_empty() || !record.order().is_empty()
    });
    let mut in_flight = busy.count();
    let mut begun = BTreeSet::new();
    let capacity = moves_max(round.config.nodes.len()).saturating_sub(in_flight);
    for (cause, better) in full_disk::moves(round, capacity) {
        begun.insert(better.shard());
        in_flight += 1;
        round.propose(cause, better.change());
    }
    let slow = slow_nodes(round);
    let mut rebalanced = false;
    for discrepancy in round.found {
        let (better, at_once) = match discrepancy {
            Discrepancy::SharedZone {
                shard, from, to, ..
            } => {
                let (shard, from, to) = (*shard, *from, *to);
                // It was made of the nodes that came first, and holds next to nothing.
                let chain = round.config.chains.get(&shard);
                let is_new = chain.is_some_and(|chain| chain.epoch <= FIRST_SERVING_EPOCH);
                (RebalanceStep::Move { shard, from, to }, is_new)
            }
            // One a call: the next one is found with this one counted in.
            Discrepancy::Uneven { .. } if rebalanced => continue,
            // Who is slow gets no more to do.
            Discrepancy::Uneven { better, .. }
                if better.gaining_node().is_some_and(|n| slow.contains(&n)) =>
            {
                continue;
            }
            Discrepancy::Uneven { better, at_once } => (better.clone(), *at_once),
            Discrepancy::Slow { node, .. } => match demote_slow_head(round, discrepancy, *node) {
                Some(better) => (better, true),
                None => continue,
            },
            Discrepancy::Returned { node } => {
                let (node, wish) = (*node, None);
                round.propose(discrepancy.to_string(), Change::WishNode { node, wish });
                continue;
            }
            _ => continue,
        };
        // A node that was full has space again because it lost its chains: it would fill again.
        if let RebalanceStep::Move { to, .. } = better
            && !at_once
            && round.history.times_full(to, round.wall) > 0
        {
            continue;
        }
        let is_due = at_once || round.age(discrepancy) >= REBALANCE_AFTER;
        let has_capacity = in_flight < moves_max(round.config.nodes.len());
        // A chain that is reconfigured in this call may be without the member that this is about.
        let settled = !round.is_changed(better.shard());
        if is_due && has_capacity && settled && begun.insert(better.shard()) {
            rebalanced |= matches!(discrepancy, Discrepancy::Uneven { .. });
            in_flight += 1;
            let change = better.change();
            round.propose(discrepancy.to_string(), change);
        }
    }
}

/// A head decides every write and answers it: when it is slow, another one does so, and it comes back as tail. In any
/// other place nothing would be gained by a turn: a write waits for every member.
fn demote_slow_head(round: &Round<'_>, slow: &Discrepancy, node: NodeId) -> Option<RebalanceStep> {
    if round.age(slow) < SLOW_HEAD_DEMOTED_AFTER || !is_clearly_slow(slow) {
        return None;
    }
    let slow = slow_nodes(round);
    let headed = round.config.chains.values().filter(|chain| {
        let record = round.desired.shard(chain.shard);
        let settled = record.is_some_and(|record| {
            record.order().is_empty()
                && record.moves().is_empty()
                && all_in_sync_except(chain, record, None)
        });
        settled
            && chain.members.len() >= REORDER_LEN_MIN
            && chain.head().is_some_and(|m| m.node == node)
    });
    let demoted = |chain: &ChainConfig| {
        let mut order: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        // To another slow node it would only go on from there.
        let next = order.iter().position(|n| !slow.contains(n))?;
        order.rotate_left(next);
        Some(RebalanceStep::Order {
            shard: chain.shard,
            order,
        })
    };
    { headed }.find_map(demoted)
}

/// Nodes that are slower than their fellows.
fn slow_nodes(round: &Round<'_>) -> BTreeSet<NodeId> {
    let slow = round.found.iter().filter_map(|d| match d {
        Discrepancy::Slow { node, .. } => Some(*node),
        _ => None,
    });
    slow.collect()
}

/// Whether a node that an operator wants back is still waiting for its share.
fn returning_nodes(desired: &MasterState) -> impl Iterator<Item = NodeId> {
    let wishes = desired.desired_states();
    wishes.filter_map(|(node, wish)| (wish == DesiredNodeState::Return).then_some(node))
}
