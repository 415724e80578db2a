//! The placement loop: the right nodes in each chain, in a good order (DESIGN §4.4).
//!
//! It says who is to take whose place, and takes out whoever is to leave once the
//! chain can do without. Bringing somebody in is the membership loop's work, for
//! moves as for repairs, so that there is one budget and one way in. A move adds
//! first and removes then: no chain is shorter than wanted by one. Only a new
//! order makes it so, for as long as a member takes to come back as tail (M1).

mod better;
mod forecast;
mod places;

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

pub use super::discrepancy::rebalance::Better;
pub use super::forecast::{Forecast, forecast};
use load::{Places, TURNED_LEN_MIN};

use super::round::{MEMBERSHIP, Turn};
use super::discrepancy::Discrepancy;
use super::membership::evidence::evidence;
use super::membership::full_disk;
use super::limits::{MOVE_GIVEN_UP_AFTER, SLOW_HEAD_TURNED_AFTER, TIDY_AFTER, moves_max};
use super::observe::observed::Observed;
use super::observe::slow::is_plain;
use crate::state::{
    ChainStep, Change, MasterState, Mutant, NodeWish, Removal, ShardRecord, next_to_turn,
};

/// The epoch in which a new chain serves first.
const SERVING_FIRST: Epoch = Epoch::new(2);

/// The name by which the placement loop is switched off.
pub const PLACEMENT: &str = "placement";

/// Where chains stand worse than they could, and moves that get stuck.
pub(super) fn compare(desired: &MasterState, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let Some(places) = Places::of(desired, observed, now) else {
        return Vec::new();
    };
    let mut found = places.stuck();
    found.extend(places.shared_zones());
    if places.is_at_rest() {
        found.extend(places.returning());
        let better = places.better().map(|better| Discrepancy::Uneven {
            better,
            at_once: false,
        });
        found.extend(better);
    }
    found
}

/// Takes out who is to leave, goes on with orders, gives up what cannot be, and begins what would be better.
pub(super) fn run(turn: &mut Turn<'_>) {
    take_out(turn);
    give_up(turn);
    // Whoever leaves to come back has to be brought back.
    if !turn.desired.is_paused(MEMBERSHIP) {
        reorder(turn);
        begin(turn);
    }
}

/// A member that is to leave goes when the chain has its length without it, all of it in sync.
fn take_out(turn: &mut Turn<'_>) {
    for chain in turn.config.chains.values() {
        let Some(record) = turn.desired.shard(chain.shard) else {
            continue;
        };
        let whole = chain.members.len() > turn.desired.replicas_wanted();
        if !whole && !turn.desired.planted(Mutant::DrainRemovesFirst) {
            continue;
        }
        let members = || chain.members.iter().map(|m| m.node);
        let leaves = members().find(|node| !turn.desired.counts(chain, record, *node));
        // Others took places of it before an operator wanted it back: it gets its share elsewhere.
        let replaced = || members().find(|node| turn.desired.wish(*node) == Some(NodeWish::Return));
        let Some(node) = leaves.or_else(replaced) else {
            continue;
        };
        let cause = match turn.desired.is_emptied(node) {
            true => format!("node {node} is to be in no chain"),
            false => format!("another node has taken the place of node {node}"),
        };
        remove(turn, chain, node, cause);
    }
}

/// Removes a member from a chain that does not wait for anybody else, if M2 allows it now.
fn remove(turn: &mut Turn<'_>, chain: &ChainConfig, node: NodeId, cause: String) {
    let shard = chain.shard;
    let Some(record) = turn.desired.shard(shard) else {
        return;
    };
    let others_in_sync = in_sync_but(chain, record, Some(node));
    if turn.is_changed(shard) || chain.phase == ChainPhase::Creating || !others_in_sync {
        return;
    }
    if let Ok(evidence) = evidence(turn.desired, turn.observed, shard, node, turn.now) {
        let removal = Removal { node, evidence };
        turn.reconfigure(shard, cause, ChainStep::Remove(vec![removal]));
    }
}

/// Whether every member is in sync, one of them left aside.
fn in_sync_but(chain: &ChainConfig, record: &ShardRecord, aside: Option<NodeId>) -> bool {
    let mut members = chain.members.iter().filter(|m| Some(m.node) != aside);
    members.all(|m| record.in_sync().contains(&m.node))
}

/// Moves finish or are undone (FAULTS 31): whose successor stays away keeps its place.
fn give_up(turn: &mut Turn<'_>) {
    for discrepancy in turn.found {
        if let Discrepancy::MoveStuck { shard, from, .. } = discrepancy
            && turn.lasting(discrepancy) >= MOVE_GIVEN_UP_AFTER
        {
            let (shard, from) = (*shard, *from);
            let cause = format!("{discrepancy}: it is given up");
            let change = Change::MoveMember {
                shard,
                from,
                to: None,
            };
            turn.propose(cause, change);
        }
    }
}

/// The next step of each order that is wanted: one member goes, and comes back as tail.
fn reorder(turn: &mut Turn<'_>) {
    let orders: Vec<(ShardId, Vec<NodeId>)> = turn
        .desired
        .shards()
        .filter(|(_, record)| !record.order().is_empty())
        .map(|(shard, record)| (*shard, record.order().to_vec()))
        .collect();
    for (shard, order) in orders {
        let Some((chain, record)) = turn.shard(shard) else {
            continue;
        };
        let whole = chain.members.len() >= turn.desired.replicas_wanted();
        if let Some(away) = order.iter().find(|n| chain.position(**n).is_none()) {
            if whole {
                let cause = format!("node {away} is no member of shard {shard} any more");
                let order = Vec::new();
                turn.propose(cause, Change::OrderChain { shard, order });
            }
            continue;
        }
        let members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        let follows = !turn.config.learners_of(shard).is_empty();
        if let Some(node) = next_to_turn(&members, &order)
            && whole
            && !follows
            // A full node could not come back.
            && !turn.full.contains_key(&node)
            && in_sync_but(chain, record, None)
            && turn.config.learners.len() < moves_max(turn.config.nodes.len())
        {
            let cause = format!("node {node} goes to its new place in shard {shard}");
            remove(turn, chain, node, cause);
        }
    }
}

/// What would be better, when it has been so for long enough; no more at once than the budget allows.
fn begin(turn: &mut Turn<'_>) {
    let wishes = turn.desired.shards().filter(|(shard, record)| {
        let follows = !turn.config.learners_of(**shard).is_empty();
        follows || !record.moves().is_empty() || !record.order().is_empty()
    });
    let mut under_way = wishes.count();
    let mut begun = BTreeSet::new();
    let room = moves_max(turn.config.nodes.len()).saturating_sub(under_way);
    for (cause, better) in full_disk::moves(turn, room) {
        begun.insert(better.shard());
        under_way += 1;
        turn.propose(cause, better.change());
    }
    let slow = slow_nodes(turn);
    let mut evened = false;
    for discrepancy in turn.found {
        let (better, at_once) = match discrepancy {
            Discrepancy::SharedZone {
                shard, from, to, ..
            } => {
                let (shard, from, to) = (*shard, *from, *to);
                // It was made of the nodes that came first, and holds next to nothing.
                let chain = turn.config.chains.get(&shard);
                let is_new = chain.is_some_and(|chain| chain.epoch <= SERVING_FIRST);
                (Better::Move { shard, from, to }, is_new)
            }
            // One a call: the next one is found with this one counted in.
            Discrepancy::Uneven { .. } if evened => continue,
            // Who is slow gets no more to do.
            Discrepancy::Uneven { better, .. }
                if better.busier().is_some_and(|n| slow.contains(&n)) =>
            {
                continue;
            }
            Discrepancy::Uneven { better, at_once } => (better.clone(), *at_once),
            Discrepancy::Slow { node, .. } => match relief(turn, discrepancy, *node) {
                Some(better) => (better, true),
                None => continue,
            },
            Discrepancy::Returned { node } => {
                let (node, wish) = (*node, None);
                turn.propose(discrepancy.to_string(), Change::WishNode { node, wish });
                continue;
            }
            _ => continue,
        };
        // A node that was full has space again because it lost its chains: it would fill again.
        if let Better::Move { to, .. } = better
            && !at_once
            && turn.history.times_full(to, turn.wall) > 0
        {
            continue;
        }
        let ripe = at_once || turn.lasting(discrepancy) >= TIDY_AFTER;
        let room = under_way < moves_max(turn.config.nodes.len());
        // A chain that is reconfigured in this call may be without the member that this is about.
        let still = !turn.is_changed(better.shard());
        if ripe && room && still && begun.insert(better.shard()) {
            evened |= matches!(discrepancy, Discrepancy::Uneven { .. });
            under_way += 1;
            let change = better.change();
            turn.propose(discrepancy.to_string(), change);
        }
    }
}

/// A head decides every write and answers it: when it is slow, another one does so, and it comes back as tail. In any
/// other place nothing would be gained by a turn: a write waits for every member.
fn relief(turn: &Turn<'_>, slow: &Discrepancy, node: NodeId) -> Option<Better> {
    if turn.lasting(slow) < SLOW_HEAD_TURNED_AFTER || !is_plain(slow) {
        return None;
    }
    let slow = slow_nodes(turn);
    let headed = turn.config.chains.values().filter(|chain| {
        let record = turn.desired.shard(chain.shard);
        let still = record.is_some_and(|record| {
            record.order().is_empty()
                && record.moves().is_empty()
                && in_sync_but(chain, record, None)
        });
        still
            && chain.members.len() >= TURNED_LEN_MIN
            && chain.head().is_some_and(|m| m.node == node)
    });
    let relieved = |chain: &ChainConfig| {
        let mut order: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        // To another slow node it would only go on from there.
        let next = order.iter().position(|n| !slow.contains(n))?;
        order.rotate_left(next);
        Some(Better::Order {
            shard: chain.shard,
            order,
        })
    };
    { headed }.find_map(relieved)
}

/// Nodes that are slower than their fellows.
fn slow_nodes(turn: &Turn<'_>) -> BTreeSet<NodeId> {
    let slow = turn.found.iter().filter_map(|d| match d {
        Discrepancy::Slow { node, .. } => Some(*node),
        _ => None,
    });
    slow.collect()
}

/// Whether a node that an operator wants back is still waiting for its share.
fn returns(desired: &MasterState) -> impl Iterator<Item = NodeId> {
    let wishes = desired.wishes();
    wishes.filter_map(|(node, wish)| (wish == NodeWish::Return).then_some(node))
}
