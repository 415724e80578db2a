//! What speaks against settings at once, without any figures: refusals, crashes, nodes that are gone.

use std::collections::BTreeSet;

use catena_proto::config::{Candidate, ClusterConfig};
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::limits::{AFFECTED_ONE_IN, CRASHES_MIN, LOST_AFTER};
use crate::control::{Observed, ObservedNode};
use crate::state::rollout::Rollout;

/// Why the settings have to go, if something says so.
pub(super) fn failure(
    config: &ClusterConfig,
    rollout: &Rollout,
    candidate: &Candidate,
    observed: &Observed,
    now: Mono,
) -> Option<String> {
    let refusal = observed
        .nodes()
        .find_map(|(node, seen)| refusal(rollout, candidate, node, seen));
    if refusal.is_some() {
        return refusal;
    }
    let crashes = |node: &NodeId| {
        let last = observed.node(*node).and_then(|seen| seen.last.as_ref());
        last.map_or(0, |last| last.report.settings.crashes)
    };
    let crashed = anomalous_node(config, candidate, |node| crashes(node) >= CRASHES_MIN);
    if let Some(node) = crashed {
        let times = crashes(&node);
        return Some(format!(
            "node {node} has them, and has crashed {times} times since"
        ));
    }
    let is_lost = |node: &NodeId| {
        !observed.is_reporting(*node, now) && now.since(observed.last_sign(*node)) >= LOST_AFTER
    };
    // Who sees most nodes gone is cut off itself (FAULTS 20).
    let lost = config.nodes.keys().filter(|node| is_lost(node)).count();
    if lost * 2 > config.nodes.len() {
        return None;
    }
    anomalous_node(config, candidate, is_lost)
        .map(|node| format!("node {node} has them, and is gone for {LOST_AFTER:?}"))
}

/// A node that does not take them, whether it was to act by them yet or not (FAULTS 27).
fn refusal(
    rollout: &Rollout,
    candidate: &Candidate,
    node: NodeId,
    seen: &ObservedNode,
) -> Option<String> {
    let version = candidate.settings.version;
    if let Some(refusal) = seen.refusal.as_ref().filter(|r| r.to >= rollout.told) {
        return Some(format!("node {node} refuses them: {}", refusal.reason));
    }
    let (refused, why) = seen.last.as_ref()?.report.settings.refused.as_ref()?;
    (*refused == version).then(|| format!("node {node} does without them: {why}"))
}

/// A node of those that have the settings to which this happened, if it happened to enough of them, and to a larger
/// part than of the others.
fn anomalous_node(
    config: &ClusterConfig,
    candidate: &Candidate,
    happened: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    let (having, rest): (BTreeSet<NodeId>, BTreeSet<NodeId>) = config
        .nodes
        .keys()
        .partition(|node| candidate.nodes.contains(node));
    let hit: Vec<&NodeId> = having.iter().filter(|node| happened(node)).collect();
    let others = rest.iter().filter(|node| happened(node)).count();
    let is_enough = hit.len() * AFFECTED_ONE_IN >= having.len();
    let is_more = rest.is_empty() || hit.len() * rest.len() > others * having.len();
    hit.first()
        .filter(|_| is_enough && is_more)
        .map(|node| **node)
}
