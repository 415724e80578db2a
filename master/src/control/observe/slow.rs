//! Slow-node detection: finds members that are slower than their peers.
//!
//! A chain writes at the speed of its slowest member. A node measures its own disk. Its peers measure
//! its links and its log, and it is slow only if every reporting peer agrees; otherwise a slow link
//! would blame both ends. Latency is compared with that of other nodes, since all nodes are slower
//! in a busy cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::report::PeerLatency;
use catena_proto::time::Mono;

use super::Observed;
use crate::control::discrepancy::{Discrepancy, SlowComponent};
use crate::control::limits::{
    EVICTED_DISK_MIN, EVICTED_LINK_MIN, SLOW_FACTOR, SLOW_LINK_MIN, SLOW_LOG_MIN,
};

/// Hysteresis: a node stays slow until it falls below half of the thresholds, so that a borderline
/// node does not flap.
const HYSTERESIS_DIVISOR: u32 = 2;

impl SlowComponent {
    const ALL: [Self; 2] = [Self::Log, Self::Link];

    const fn of(self, pace: &PeerLatency) -> Option<Duration> {
        match self {
            Self::Log => pace.log,
            Self::Link => pace.link,
        }
    }

    const fn floor(self) -> Duration {
        match self {
            Self::Log => SLOW_LOG_MIN,
            Self::Link => SLOW_LINK_MIN,
        }
    }
}

/// For each node, the lowest latency that a peer measured, and the peers that measured one.
type PeerMeasurements = BTreeMap<NodeId, (Duration, Vec<NodeId>)>;

/// Returns the slow nodes, each once. A slow log takes precedence over a slow link.
pub(crate) fn compare(config: &ClusterConfig, observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let mut found: BTreeMap<NodeId, Discrepancy> = BTreeMap::new();
    let disks = compare_disks(config, observed, now);
    for (node, (took, others)) in &disks {
        if *took >= others.saturating_mul(SLOW_FACTOR / HYSTERESIS_DIVISOR) {
            let slow = Discrepancy::Slow {
                node: *node,
                part: SlowComponent::Log,
                took: *took,
                others: *others,
            };
            found.insert(*node, slow);
        }
    }
    for part in SlowComponent::ALL {
        // Fast path: usually no latency is high, and no comparison is needed.
        let links = || {
            let reporting = observed.nodes().filter(|(_, seen)| seen.is_reporting(now));
            reporting.flat_map(|(by, seen)| {
                let links = seen.last.iter().flat_map(|last| &last.report.links);
                let alive = links.filter(|link| link.alive);
                alive.filter_map(move |link| Some((by, link.fellow, part.of(&link.pace)?)))
            })
        };
        let least = part.floor() / HYSTERESIS_DIVISOR;
        if !links().any(|(_, _, took)| took >= least) {
            continue;
        }
        let mut measured = PeerMeasurements::new();
        for (by, of, took) in links() {
            let (least, reporters) = measured.entry(of).or_insert((took, Vec::new()));
            *least = took.min(*least);
            reporters.push(by);
        }
        for (node, (took, reporters)) in &measured {
            if part == SlowComponent::Log && disks.contains_key(node) {
                // The node's own measurement is free of queuing, and has decided.
                continue;
            }
            let mut others: Vec<Duration> = reporters
                .iter()
                .filter_map(|peer| Some(measured.get(peer)?.0))
                .collect();
            others.sort_unstable();
            let Some(others) = others.get(others.len() / 2).copied() else {
                continue;
            };
            if *took >= least && *took >= others * SLOW_FACTOR / HYSTERESIS_DIVISOR {
                found.entry(*node).or_insert(Discrepancy::Slow {
                    node: *node,
                    part,
                    took: *took,
                    others,
                });
            }
        }
    }
    found.into_values().collect()
}

/// Returns the longest recent wait of a reporting node for its disk, if its release reports that.
pub(crate) fn disk_wait(observed: &Observed, node: NodeId, now: Mono) -> Option<Duration> {
    let seen = observed.node(node).filter(|seen| seen.is_reporting(now))?;
    Some(seen.health()?.disk_wait())
}

/// Returns the wait of each node whose disk may be slow, and the wait to compare it with.
///
/// The members and learners of a chain write the same data. So each is compared with the fastest other
/// member, in the chain where that is slowest. Any other node is compared with the cluster's median.
fn compare_disks(
    config: &ClusterConfig,
    observed: &Observed,
    now: Mono,
) -> BTreeMap<NodeId, (Duration, Duration)> {
    let wait = |node| disk_wait(observed, node, now);
    let waits = || {
        observed
            .nodes()
            .filter_map(|(node, _)| Some((node, wait(node)?)))
    };
    let suspects = waits().filter(|(_, took)| *took >= SLOW_LOG_MIN / HYSTERESIS_DIVISOR);
    let mut suspects: BTreeMap<_, _> = suspects.map(|(node, took)| (node, (took, None))).collect();
    if suspects.is_empty() {
        return BTreeMap::new();
    }
    let members = config.chains.values().flat_map(|chain| {
        let members = chain.members.iter();
        members.map(move |member| (chain, member.node))
    });
    let learners = config.learners.iter();
    let learners =
        learners.filter_map(|learner| Some((config.chains.get(&learner.shard)?, learner.node)));
    let mut has_peers = BTreeSet::new();
    for (chain, node) in members.chain(learners) {
        if let Some((_, others)) = suspects.get_mut(&node) {
            let peers = chain.members.iter().filter(|peer| peer.node != node);
            has_peers.extend(peers.clone().next().map(|_| node));
            let fastest = peers.filter_map(|peer| wait(peer.node)).min();
            *others = fastest.max(*others);
        }
    }
    // Peers of release 0.3 do not report their disks. They measure the node's log instead.
    suspects.retain(|node, (_, others)| others.is_some() || !has_peers.contains(node));
    let mut all: Vec<Duration> = waits().map(|(_, took)| took).collect();
    all.sort_unstable();
    // The lower median of all but the slowest, which may be the suspect itself.
    let median = all[all.len().saturating_sub(2) / 2];
    let compared = suspects.into_iter();
    compared
        .map(|(node, (took, others))| (node, (took, others.unwrap_or(median))))
        .collect()
}

/// Returns true if a chain is better off without the node: its disk or its link is far slower than
/// its peers', and its load does not explain that.
pub(crate) fn is_too_slow(discrepancy: &Discrepancy, observed: &Observed) -> bool {
    let Discrepancy::Slow { node, part, .. } = discrepancy else {
        return false;
    };
    let Some(health) = observed.node(*node).and_then(super::ObservedNode::health) else {
        return false;
    };
    is_clearly_slow(discrepancy)
        && match part {
            SlowComponent::Log => health.disk_wait() >= EVICTED_DISK_MIN,
            SlowComponent::Link => {
                is_link_too_slow(discrepancy) && !health.is_overloaded && !health.has_bulk_traffic
            }
        }
}

/// Returns true if a link is too slow for a member, whatever the cause.
pub(crate) fn is_link_too_slow(discrepancy: &Discrepancy) -> bool {
    let is_long = matches!(
        discrepancy,
        Discrepancy::Slow { part: SlowComponent::Link, took, .. } if *took >= EVICTED_LINK_MIN
    );
    is_long && is_clearly_slow(discrepancy)
}

/// Returns true if the node exceeds the full thresholds for an alarm or a demotion, not just the
/// lower ones for staying slow.
pub(crate) fn is_clearly_slow(discrepancy: &Discrepancy) -> bool {
    match discrepancy {
        Discrepancy::Slow {
            part, took, others, ..
        } => *took >= part.floor() && *took >= others.saturating_mul(SLOW_FACTOR),
        _ => false,
    }
}
