//! Selects the nodes of the next wave.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{Candidate, ChainConfig, ClusterConfig};
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use crate::control::Observed;
use crate::state::rollout::{Rollout, WaveSize};

/// The nodes that start to apply the new settings together.
pub(super) struct Wave {
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) is_last: bool,
}

/// Returns the next wave, or `None` if the final one has started. The final wave is the one that
/// includes every reporting node. Absent and later nodes get the settings when the rollout
/// finishes.
pub(super) fn next(
    config: &ClusterConfig,
    rollout: &Rollout,
    candidate: &Candidate,
    observed: &Observed,
    now: Mono,
) -> Option<Wave> {
    if rollout.is_last {
        return None;
    }
    let mut left: Vec<NodeId> = config
        .nodes
        .keys()
        .filter(|node| !candidate.nodes.contains(node) && observed.is_reporting(**node, now))
        .copied()
        .collect();
    let had = candidate.nodes.len();
    let all = had + left.len();
    let wanted = match rollout.plan.waves.get(rollout.wave) {
        Some(WaveSize::Nodes(count)) => usize::try_from(*count).unwrap_or(usize::MAX),
        Some(WaveSize::Percent(part)) => all * usize::try_from(*part).unwrap_or(100) / 100,
        None => all,
    };
    let serving: BTreeSet<NodeId> = members(config).collect();
    let mut heads: BTreeMap<NodeId, usize> = BTreeMap::new();
    for head in config.chains.values().filter_map(ChainConfig::head) {
        *heads.entry(head.node).or_default() += 1;
    }
    // Lowest risk first: nodes that head the fewest chains. Spares come last, since they yield no
    // statistics.
    left.sort_by_key(|node| {
        let heads = heads.get(node).copied().unwrap_or(0);
        (!serving.contains(node), heads, *node)
    });
    // In a small cluster, a percentage may round down to no further node.
    left.truncate(wanted.saturating_sub(had).max(1));
    let is_last = had + left.len() == all;
    (!left.is_empty()).then(|| Wave {
        nodes: left.into_iter().collect(),
        is_last,
    })
}

/// Returns the members of all chains, once per chain. Only they have request statistics.
pub(super) fn members(config: &ClusterConfig) -> impl Iterator<Item = NodeId> {
    let chains = config.chains.values();
    chains.flat_map(|chain| chain.members.iter().map(|member| member.node))
}
