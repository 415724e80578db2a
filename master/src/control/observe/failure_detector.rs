//! Failure detection: confirms a suspected failure with a peer's link report, finds broken links,
//! and chooses the end of a broken link to exclude.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::report::LinkReport;
use catena_proto::time::Mono;

use super::observed::{Observed, ObservedNode};

/// Returns the nodes that are a member of any chain.
pub(crate) fn in_service(config: &ClusterConfig) -> BTreeSet<NodeId> {
    let chains = config.chains.values();
    chains
        .flat_map(|chain| chain.members.iter().map(|m| m.node))
        .collect()
}

/// The reason why a suspected failure is not confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unconfirmed {
    /// This peer can still reach the suspect.
    StillReachable(NodeId),
    /// No reporting peer has a link to the suspect.
    NoPeer,
}

/// Returns a peer that has reported a broken link to the suspect since the suspect's last contact,
/// provided that no peer has reported a live link since then.
///
/// A link that has never carried a frame counts only between chain neighbors, since other nodes
/// need not have one.
pub(crate) fn confirming_peer(
    config: &ClusterConfig,
    observed: &Observed,
    suspect: NodeId,
    now: Mono,
) -> Result<NodeId, Unconfirmed> {
    confirm_among(config, observed, suspect, observed.nodes(), now)
}

/// Returns [`confirming_peer`] for each of `suspects`, with one pass over the reports.
pub(crate) fn confirming_peers(
    config: &ClusterConfig,
    observed: &Observed,
    suspects: &BTreeSet<NodeId>,
    now: Mono,
) -> BTreeMap<NodeId, Result<NodeId, Unconfirmed>> {
    if suspects.is_empty() {
        return BTreeMap::new();
    }
    let mut peers: BTreeMap<_, _> = suspects.iter().map(|node| (*node, Vec::new())).collect();
    for (peer, seen) in observed.nodes() {
        for link in seen.last.iter().flat_map(|last| &last.report.links) {
            if let Some(of_suspect) = peers.get_mut(&link.fellow) {
                of_suspect.push((peer, seen));
            }
        }
    }
    let confirm = |(node, peers)| (node, confirm_among(config, observed, node, peers, now));
    peers.into_iter().map(confirm).collect()
}

fn confirm_among<'a>(
    config: &ClusterConfig,
    observed: &Observed,
    suspect: NodeId,
    peers: impl IntoIterator<Item = (NodeId, &'a ObservedNode)>,
    now: Mono,
) -> Result<NodeId, Unconfirmed> {
    let last_sign = observed.last_sign(suspect);
    let mut found = None;
    for (peer, seen) in peers {
        let newer = seen.last.as_ref().is_some_and(|r| r.at > last_sign);
        let Some(link) = seen.link(suspect).filter(|_| newer) else {
            continue;
        };
        if peer == suspect || !config.nodes.contains_key(&peer) || !seen.is_reporting(now) {
            continue;
        }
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

/// Returns the nodes that still count as reporting, but have sent this leader nothing since all their
/// peers stopped hearing from them, long enough ago for those links to be lost. A node that is only
/// cut off from its peers reports within that time, from release 0.4 on. One that has reported
/// overload may lack the CPU even for that, so it gets the full timeout.
pub(super) fn lost_nodes(
    config: &ClusterConfig,
    observed: &Observed,
    now: Mono,
) -> BTreeSet<NodeId> {
    let link_silence = Duration::from_millis(config.settings.link_silence_ms);
    let reports = observed.nodes().filter_map(|(_, seen)| seen.last.as_ref());
    let lost_links = reports.flat_map(|last| {
        let links = last.report.links.iter();
        let lost = links.filter(|link| link.is_lost(link_silence));
        lost.map(move |link| (last.at, link))
    });
    let suspects = lost_links.filter_map(|(reported_at, link)| {
        let seen = observed.node(link.fellow)?;
        // The last frame on an idle link precedes a failure by up to two heartbeats.
        let is_simultaneous =
            reported_at.since(seen.last_sign) + link_silence * 3 / 4 >= link.silent?;
        let is_silent = now.since(seen.last_sign) >= LinkReport::lost_after(link_silence);
        let reports_promptly = seen.health().is_some_and(|health| !health.is_overloaded);
        (reports_promptly && is_simultaneous && is_silent).then_some(link.fellow)
    });
    let suspects = suspects.filter(|node| observed.is_reporting(*node, now));
    let lost = lost_to_all_peers(config, observed, suspects.collect(), now);
    let confirmed = confirming_peers(config, observed, &lost, now).into_iter();
    confirmed
        .filter_map(|(node, peer)| peer.is_ok().then_some(node))
        .collect()
}

/// Returns those of `suspects` that every other member of their chains reports as lost.
pub(crate) fn lost_to_all_peers(
    config: &ClusterConfig,
    observed: &Observed,
    mut suspects: BTreeSet<NodeId>,
    now: Mono,
) -> BTreeSet<NodeId> {
    let link_silence = Duration::from_millis(config.settings.link_silence_ms);
    let has_lost = |peer: NodeId, suspect: NodeId| {
        let seen = observed.node(peer).filter(|seen| seen.is_reporting(now));
        let link = seen.and_then(|seen| seen.link(suspect));
        link.is_some_and(|link| link.is_lost(link_silence))
    };
    for chain in config.chains.values() {
        if suspects.is_empty() {
            break;
        }
        let members = || chain.members.iter().map(|member| member.node);
        for node in members() {
            if suspects.contains(&node)
                && !members().all(|peer| peer == node || has_lost(peer, node))
            {
                suspects.remove(&node);
            }
        }
    }
    suspects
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

/// Returns the pairs of chain neighbors, lower ID first, that both report and whose link at least
/// one reports as broken.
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
        // Fast path: usually no chain needs to be examined.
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

/// Returns true if at least one end reports that it cannot reach the other.
pub(crate) fn is_broken(observed: &Observed, a: NodeId, b: NodeId) -> bool {
    let reports_broken = |from: NodeId, to: NodeId| {
        let link = observed.node(from).and_then(|seen| seen.link(to));
        link.is_some_and(|link| !link.alive)
    };
    reports_broken(a, b) || reports_broken(b, a)
}

/// The end of a broken link to exclude, the end that stays, and the reason for the choice.
pub(crate) struct LinkEnds {
    pub(crate) excluded: NodeId,
    pub(crate) stays: NodeId,
    pub(crate) reason: &'static str,
}

/// Chooses the end with more broken links for exclusion. On a tie, chooses the one that comes later
/// in a chain that contains both.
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
        "is later in the chain"
    } else {
        "has more broken links"
    };
    LinkEnds {
        excluded,
        stays,
        reason,
    }
}
