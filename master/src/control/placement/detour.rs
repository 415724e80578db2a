//! Changes the order or the members of a chain in which two neighbors have an unreliable link.
//!
//! A removal only takes the chain off such a link until its member returns. In the chain 1, 2, 3
//! with an unreliable link between 2 and 3, either of the two would rejoin behind the other. Node 1
//! must get between them, which takes two rejoins while the link works.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::NodeId;

use super::all_in_sync_except;
use super::load::may_reorder;
use crate::control::balance::member_nodes;
use crate::control::discrepancy::RebalanceStep;
use crate::control::limits::{moves_max, transfers_max};
use crate::control::membership::admission::budget::{Lane, TransferBudget};
use crate::control::membership::admission::candidates::choose_among;
use crate::control::observe::link_history::LinkHistory;
use crate::control::observe::node_state::NodeState;
use crate::control::round::Round;
use crate::state::{ShardRecord, next_to_rejoin};

/// Starts the detours that are possible now, while `in_flight` chains are changing. Returns their
/// number.
pub(super) fn begin(round: &mut Round<'_>, in_flight: usize) -> usize {
    let links = &round.observed.history().links;
    if !links.has_unreliable() {
        return 0;
    }
    let mut budget = TransferBudget::of(round, BTreeSet::new()).without_budget();
    let (nodes, mut begun) = (round.config.nodes.len(), 0);
    for (chain, record) in round.desired.chains_with_records() {
        // The link pauses the chain's writes, so a reordering may use the budget of repairs.
        if in_flight + begun >= transfers_max(nodes) {
            break;
        }
        let (shard, members) = (chain.shard, member_nodes(chain));
        let Some((a, b)) = links.to_leave(&members, round.now) else {
            continue;
        };
        if !is_settled(round, chain, record) {
            continue;
        }
        // A reordering needs no full copy, so it is preferred even if it must wait.
        let step = if let Some(order) = order(round, chain, &members) {
            if !can_reach(round, &members, &order) {
                continue;
            }
            RebalanceStep::Order { shard, order }
        } else if in_flight + begun < moves_max(nodes)
            && let Some((from, to)) = replacement(round, chain, record, &budget, [b, a])
        {
            budget.add(shard, to, Lane::Move);
            RebalanceStep::Move { shard, from, to }
        } else {
            continue;
        };
        begun += 1;
        round.mark_changed(shard);
        round.propose(describe(a, b), step.change());
    }
    begun
}

fn describe(a: NodeId, b: NodeId) -> String {
    format!("the link between nodes {a} and {b} keeps failing")
}

/// Describes an unreliable link that the chain should leave, with the remedy if it cannot do so with
/// its present members.
pub(in crate::control) fn explain(
    round: &Round<'_>,
    chain: &ChainConfig,
) -> Option<(String, Option<String>)> {
    let members = member_nodes(chain);
    let (a, b) = round
        .observed
        .history()
        .links
        .to_leave(&members, round.now)?;
    let remedy = order(round, chain, &members).is_none().then(|| {
        format!("fix the network between nodes {a} and {b}, or start a spare node to replace one")
    });
    Some((describe(a, b), remedy))
}

fn is_settled(round: &Round<'_>, chain: &ChainConfig, record: &ShardRecord) -> bool {
    let shard = chain.shard;
    chain.phase == ChainPhase::Serving
        && !round.is_changed(shard)
        && round.desired.staying_count(chain, record) >= round.desired.replicas_wanted()
        && all_in_sync_except(chain, record, None)
        && record.moves().is_empty()
        && record.order().is_empty()
        && record.stand_ins().is_empty()
        && record.pending_split().is_none()
        && round.desired.pending_merge(shard).is_none()
        && round.config.learners_of(shard).is_empty()
}

/// Returns the order of `members` that avoids all unreliable links with the fewest rejoins, if the
/// chain can spare a member meanwhile.
fn order(round: &Round<'_>, chain: &ChainConfig, members: &[NodeId]) -> Option<Vec<NodeId>> {
    if !may_reorder(round.desired, chain) {
        return None;
    }
    let mut orders = Vec::new();
    let links = &round.observed.history().links;
    add_orders(links, members, &mut Vec::new(), &mut orders);
    let rejoins = |order: &Vec<NodeId>| rejoining(members, order).len();
    orders.into_iter().min_by_key(rejoins)
}

/// Adds the orders of `members` that begin with `prefix`, and need no unreliable link.
fn add_orders(
    links: &LinkHistory,
    members: &[NodeId],
    prefix: &mut Vec<NodeId>,
    orders: &mut Vec<Vec<NodeId>>,
) {
    if prefix.len() == members.len() {
        return orders.push(prefix.clone());
    }
    for node in members {
        let is_unreliable = |last: &NodeId| links.is_unreliable(*last, *node);
        if !prefix.contains(node) && !prefix.last().is_some_and(is_unreliable) {
            prefix.push(*node);
            add_orders(links, members, prefix, orders);
            prefix.pop();
        }
    }
}

/// Returns the members that must leave and rejoin to reach `order`.
fn rejoining<'a>(members: &[NodeId], order: &'a [NodeId]) -> &'a [NodeId] {
    let first = next_to_rejoin(members, order);
    let at = order.iter().position(|node| Some(*node) == first);
    &order[at.unwrap_or(order.len())..]
}

/// Returns true if all links between the members work now, and those that leave may rejoin at once.
/// The link itself may have earned them a penalty.
fn can_reach(round: &Round<'_>, members: &[NodeId], order: &[NodeId]) -> bool {
    let may_rejoin = |node: &NodeId| match round.state(*node) {
        NodeState::Healthy | NodeState::OnProbation { .. } => true,
        NodeState::Evicted { .. } => round.observed.history().soundness.is_proven(*node),
        NodeState::Slow { .. } | NodeState::Stalled => false,
    };
    let is_cut_off = |a: &NodeId| members.iter().any(|b| round.reachability.is_down(*a, *b));
    rejoining(members, order).iter().all(may_rejoin)
        && members.iter().all(|node| round.may_stay(*node))
        && !members.iter().any(is_cut_off)
}

/// Returns one of the link's `ends`, and a spare with which the other members can avoid all
/// unreliable links.
fn replacement(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
    ends: [NodeId; 2],
) -> Option<(NodeId, NodeId)> {
    let links = &round.observed.history().links;
    ends.into_iter().find_map(|from| {
        let helps = |to: &NodeId| {
            let mut members = member_nodes(chain);
            members.retain(|member| *member != from);
            members.push(*to);
            links.is_avoided_by(&members) || order(round, chain, &members).is_some()
        };
        let nodes = round.config.nodes.keys().copied();
        let spares = nodes.filter(|to| chain.position(*to).is_none() && round.may_join(*to));
        let (to, _) = choose_among(round, chain, record, budget, spares.filter(helps))?;
        Some((from, to))
    })
}
