//! Who seems dead, who bears witness, and which end of a broken link goes (DESIGN §4.3).

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::observed::Observed;

/// Nodes that are a member of any chain.
pub(crate) fn in_service(config: &ClusterConfig) -> BTreeSet<NodeId> {
    let chains = config.chains.values();
    chains
        .flat_map(|chain| chain.members.iter().map(|m| m.node))
        .collect()
}

/// Why nobody can bear witness to a death.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unconfirmed {
    /// A fellow still hears it.
    StillReachable(NodeId),
    /// No fellow that reports knows it.
    NoPeer,
}

/// A fellow that reports, since the suspect's last sign of life, that its link to it is broken; if no fellow reports
/// since then that it hears it.
///
/// A link that never carried anything speaks only for neighbours: others need not have one.
pub(crate) fn confirming_peer(
    config: &ClusterConfig,
    observed: &Observed,
    suspect: NodeId,
    now: Mono,
) -> Result<NodeId, Unconfirmed> {
    let last_sign = observed.last_sign(suspect);
    let mut found = None;
    for (peer, seen) in observed.nodes() {
        let registered = config.nodes.contains_key(&peer);
        if peer == suspect || !registered || !seen.is_reporting(now) {
            continue;
        }
        let newer = seen.last.as_ref().is_some_and(|r| r.at > last_sign);
        let Some(link) = seen.link(suspect).filter(|_| newer) else {
            continue;
        };
        if link.alive {
            return Err(Unconfirmed::StillReachable(peer));
        }
        let is_meaningful = link.silent.is_some() || are_neighbors(config, peer, suspect);
        if is_meaningful && found.is_none() {
            found = Some(peer);
        }
    }
    found.ok_or(Unconfirmed::NoPeer)
}

fn are_neighbors(config: &ClusterConfig, a: NodeId, b: NodeId) -> bool {
    config.chains.values().any(|chain| {
        let pairs = chain.members.windows(2);
        pairs.into_iter().any(|pair| {
            let pair = (pair[0].node, pair[1].node);
            pair == (a, b) || pair == (b, a)
        })
    })
}

/// Pairs of neighbours (lower id first) that both report, of which one at least says that the link is broken.
pub(crate) fn broken_links(
    config: &ClusterConfig,
    observed: &Observed,
    now: Mono,
) -> BTreeSet<(NodeId, NodeId)> {
    let mut broken = BTreeSet::new();
    for (node, seen) in observed.nodes() {
        let links = seen.last.iter().flat_map(|last| &last.report.links);
        let silent = links.filter(|link| !link.alive).map(|link| link.fellow);
        broken.extend(silent.map(|peer| (node.min(peer), node.max(peer))));
    }
    let report = |(a, b)| observed.is_reporting(a, now) && observed.is_reporting(b, now);
    broken.retain(|link| report(*link) && is_broken(observed, link.0, link.1));
    if broken.is_empty() {
        // As a rule: then no chain has to be looked at.
        return broken;
    }
    let pairs = config.chains.values().flat_map(|c| c.members.windows(2));
    let neighbors: BTreeSet<(NodeId, NodeId)> = pairs
        .map(|pair| (pair[0].node, pair[1].node))
        .map(|(a, b)| (a.min(b), a.max(b)))
        .collect();
    broken.retain(|link| neighbors.contains(link));
    broken
}

/// Whether one end at least says that it does not hear the other.
pub(crate) fn is_broken(observed: &Observed, a: NodeId, b: NodeId) -> bool {
    let reports_broken = |from: NodeId, to: NodeId| {
        let link = observed.node(from).and_then(|seen| seen.link(to));
        link.is_some_and(|link| !link.alive)
    };
    reports_broken(a, b) || reports_broken(b, a)
}

/// The end of a broken link that goes, the one that stays, and why it is this way round.
pub(crate) struct LinkEnds {
    pub(crate) excluded: NodeId,
    pub(crate) stays: NodeId,
    pub(crate) reason: &'static str,
}

/// Of a broken link's two ends, the one with more broken links; ties, the later in a chain that has both.
pub(crate) fn choose_link_end(
    config: &ClusterConfig,
    broken: &BTreeSet<(NodeId, NodeId)>,
    (a, b): (NodeId, NodeId),
) -> LinkEnds {
    let mut count: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (low, high) in broken {
        *count.entry(*low).or_default() += 1;
        *count.entry(*high).or_default() += 1;
    }
    let of = |node: NodeId| count.get(&node).copied().unwrap_or(0);
    let a_later = config.chains.values().find_map(|chain| {
        let (at_a, at_b) = (chain.position(a)?, chain.position(b)?);
        Some(at_a > at_b)
    });
    let tie = of(a) == of(b);
    let excludes_a = of(a) > of(b) || (tie && a_later.unwrap_or(false));
    let (excluded, stays) = if excludes_a { (a, b) } else { (b, a) };
    let reason = if tie {
        "is the later in the chain"
    } else {
        "has more broken links"
    };
    LinkEnds {
        excluded,
        stays,
        reason,
    }
}
