//! The health checks that fail a rollout at once, without statistics: refusals, crashes and lost
//! nodes.

use std::collections::BTreeSet;

use catena_proto::config::{Candidate, ClusterConfig};
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::limits::{AFFECTED_ONE_IN, CRASHES_MIN, LOST_AFTER};
use crate::control::{Observed, ObservedNode};
use crate::state::rollout::Rollout;

/// Returns the reason to roll back, if there is one.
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
            "node {node} has crashed {times} times since it applied the new settings"
        ));
    }
    let is_lost = |node: &NodeId| {
        !observed.is_reporting(*node, now) && now.since(observed.last_sign(*node)) >= LOST_AFTER
    };
    // If most nodes are unreachable, this leader is probably the partitioned one.
    let lost = config.nodes.keys().filter(|node| is_lost(node)).count();
    if lost * 2 > config.nodes.len() {
        return None;
    }
    anomalous_node(config, candidate, is_lost).map(|node| {
        format!("node {node} has the new settings and has been unreachable for {LOST_AFTER:?}")
    })
}

/// Describes a node's refusal of the candidate, whether or not its wave has started.
fn refusal(
    rollout: &Rollout,
    candidate: &Candidate,
    node: NodeId,
    seen: &ObservedNode,
) -> Option<String> {
    let version = candidate.settings.version;
    // An earlier push did not contain the candidate, so its refusal has another cause.
    if let Some(refusal) = seen.refusal.as_ref().filter(|r| r.to >= rollout.told) {
        return Some(format!(
            "node {node} refuses the new settings: {}",
            refusal.reason
        ));
    }
    let (refused, why) = seen.last.as_ref()?.report.settings.refused.as_ref()?;
    (*refused == version).then(|| format!("node {node} fell back to the previous settings: {why}"))
}

/// Returns a node that has the new settings and satisfies `happened`. It returns one only if enough
/// nodes with the new settings are affected, and a larger fraction of them than of the other nodes.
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
    // A fault that hits the nodes with the old settings as often is not caused by the new ones.
    let is_more = rest.is_empty() || hit.len() * rest.len() > others * having.len();
    hit.first()
        .filter(|_| is_enough && is_more)
        .map(|node| **node)
}
