//! Plans moves and reorderings of a chain's members.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, NodeId};
use catena_proto::redirect::{change_refused, no_such};
use catena_proto::time::Mono;
use catena_proto::wire;
use tonic::Status;

use super::PlannedChanges;
use crate::control::Observed;
use crate::runtime::audit::OPERATOR_CAUSE;
use crate::state::{Change, MasterState, next_to_rejoin};

/// Plans the replacement of a member by a node that joins first.
pub(crate) fn plan_move(
    state: &MasterState,
    observed: &Observed,
    chain: &ChainConfig,
    wanted: &wire::MemberMove,
    now: Mono,
) -> Result<PlannedChanges, Status> {
    let shard = chain.shard;
    let (from, to) = (
        NodeId::new(wanted.from_node_id),
        NodeId::new(wanted.to_node_id),
    );
    if chain.position(from).is_none() {
        return Err(no_such(format!(
            "node {from} is not a member of shard {shard}: see `catena chain show {shard}`"
        )));
    }
    let nodes = state.config().map(|c| &c.nodes);
    let zone = |node: NodeId| nodes.and_then(|n| n.get(&node)).map(|info| &*info.zone);
    let Some(its_zone) = zone(to) else {
        return Err(no_such(format!(
            "node {to} is not registered: start it with this cluster's masters"
        )));
    };
    // Placement would cancel this move a few seconds after the operator was told of its success.
    if !observed.is_reporting(to, now) {
        return Err(change_refused(format!(
            "node {to} does not report: start it, or see `catena why node/{to}`"
        )));
    }
    let mut effects = vec![
        format!("node {to} joins shard {shard} as a learner, catches up, and becomes the tail"),
        format!(
            "node {from} then leaves: at least {} members stay in sync throughout",
            chain.members.len()
        ),
    ];
    let mut others = chain.members.iter().map(|m| m.node).filter(|n| *n != from);
    let shares = others.find(|other| !its_zone.is_empty() && zone(*other) == Some(its_zone));
    if let Some(other) = shares {
        effects.push(format!(
            "nodes {to} and {other} share zone {its_zone}: the placement controller separates \
             them when it can"
        ));
    }
    let to = Some(to);
    let change = Change::MoveMember { shard, from, to };
    Ok((vec![(OPERATOR_CAUSE.to_owned(), change)], effects))
}

/// Plans a new order of the members.
pub(crate) fn plan_order(
    state: &MasterState,
    chain: &ChainConfig,
    wanted: &wire::MemberOrder,
) -> PlannedChanges {
    let shard = chain.shard;
    let order = ids(wanted);
    let steps = rejoin_count(chain, &order);
    let effects = vec![match steps {
        0 => format!("shard {shard} already has this order"),
        _ if state.needs_stand_in(chain) => format!(
            "a spare node gets a copy of shard {shard} and joins it, to keep its floor; then, \
             {steps} times, a member leaves and rejoins as the tail (M1); then the spare leaves"
        ),
        _ => format!(
            "{steps} times, a member of shard {shard} leaves and rejoins as the tail, \
             catching up from its own log (M1); the chain keeps {} meanwhile",
            chain.members.len() - 1
        ),
    }];
    let change = Change::OrderChain { shard, order };
    (vec![(OPERATOR_CAUSE.to_owned(), change)], effects)
}

fn ids(order: &wire::MemberOrder) -> Vec<NodeId> {
    order.node_ids.iter().copied().map(NodeId::new).collect()
}

/// Returns the number of members that must leave and rejoin to reach `order`.
fn rejoin_count(chain: &ChainConfig, order: &[NodeId]) -> usize {
    let mut members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
    let mut rejoin_count = 0;
    // The order has not been validated yet, and one that names a node twice could never be reached.
    while let Some(node) = next_to_rejoin(&members, order).filter(|_| rejoin_count < order.len()) {
        members.retain(|member| *member != node);
        members.push(node);
        rejoin_count += 1;
    }
    rejoin_count
}

/// Returns the risks of reordering `before` into `after`.
pub(crate) fn risks(before: &ChainConfig, after: &ChainConfig) -> Vec<String> {
    let alone = before.members.len() == 2 && before.members != after.members;
    let line = "while a member rejoins, only one node has new writes: if its disk fails then, they are lost";
    alone.then(|| line.to_owned()).into_iter().collect()
}

/// Updates a predicted chain for the removal of `node`, which takes one epoch.
pub(crate) fn apply_removal(chain: &mut ChainConfig, node: NodeId) {
    chain.members.retain(|member| member.node != node);
    chain.epoch = chain.epoch.next();
}

/// Updates a predicted chain for a new order. Each member that rejoins takes two epochs.
pub(crate) fn apply_order(chain: &mut ChainConfig, order: &wire::MemberOrder) {
    let order = ids(order);
    let rejoin_count = u64::try_from(rejoin_count(chain, &order)).unwrap_or(u64::MAX);
    let position_of = |node: NodeId| order.iter().position(|other| *other == node);
    chain.members.sort_by_key(|member| position_of(member.node));
    chain.epoch = Epoch::new(chain.epoch.get().saturating_add(2 * rejoin_count));
}
