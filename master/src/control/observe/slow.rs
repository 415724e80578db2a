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
use catena_proto::report::{PeerLatency, ReplicaRole};
use catena_proto::time::Mono;

use super::{Observed, ObservedNode};
use crate::control::discrepancy::{Discrepancy, SlowComponent};
use crate::control::limits::{
    EVICTED_DISK_MIN, EVICTED_LINK_MIN, SLOW_FACTOR, SLOW_LINK_MIN, SLOW_LOG_MIN,
    STALL_EXCLUDED_AFTER, STALL_RELAPSE_MIN,
};
use crate::state::ledger::Ledger;

/// Hysteresis: a node stays slow until it falls below half of the thresholds, so that a borderline
/// node does not flap.
const HYSTERESIS_DIVISOR: u32 = 2;

impl SlowComponent {
    const ALL: [Self; 2] = [Self::Log, Self::Link];

    const fn of(self, latency: &PeerLatency) -> Option<Duration> {
        match self {
            Self::Log => latency.log,
            Self::Link => latency.link,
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
            // One peer that measures a low latency shows that the fault is not this node's.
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

/// The current result of a node's measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// The node is fast enough for a chain member.
    None,
    /// The node is too slow for a member, but a single call, a state transfer or an idle chain may
    /// be the reason.
    Suspect,
    /// One disk call has taken about a second.
    Paused,
    /// The node is too slow for a member, and no passing cause explains that.
    Slow,
    /// A disk call has not returned for [`STALL_EXCLUDED_AFTER`].
    Stalled,
}

/// Returns the symptoms of the nodes that `found` has as slow.
pub(super) fn symptoms(
    found: &[Discrepancy],
    observed: &Observed,
    ledger: &Ledger,
) -> BTreeMap<NodeId, Symptom> {
    let slow = found.iter().filter(|slow| is_clearly_slow(slow));
    let symptoms = slow.filter_map(|slow| {
        let node = slow.node()?;
        let is_evicted = ledger.is_out(node) && observed.states().get(node).is_penalized;
        Some((node, symptom(slow, observed.node(node)?, is_evicted)?))
    });
    symptoms.collect()
}

/// Classifies a slow node. Returns `None` for one of release 0.3, which does not measure itself.
fn symptom(slow: &Discrepancy, seen: &ObservedNode, is_evicted: bool) -> Option<Symptom> {
    let Discrepancy::Slow {
        part, took, others, ..
    } = *slow
    else {
        return None;
    };
    let health = seen.health()?;
    let replicas = || seen.last.iter().flat_map(|last| &last.report.replicas);
    let is_copying = health.has_bulk_traffic
        && replicas().any(|replica| replica.standing == ReplicaRole::Learner && replica.copying);
    // In an idle chain, the other members have no recent measurement to compare with.
    let has_writes = replicas()
        .any(|replica| replica.last > replica.commit || seen.commits_per_second(replica.shard) > 0);
    // This latency is a median of several writes, so one long call evicts nobody.
    let is_sustained =
        health.disk_latency >= EVICTED_DISK_MIN.max(others.saturating_mul(SLOW_FACTOR));
    // A round trip includes the time in queues, so load alone makes a good link look slow.
    let is_busy = health.is_overloaded || health.has_bulk_traffic;
    Some(match part {
        SlowComponent::Log if health.disk_stall >= STALL_EXCLUDED_AFTER => Symptom::Stalled,
        SlowComponent::Log if is_sustained && has_writes && !is_copying => Symptom::Slow,
        SlowComponent::Log if health.disk_wait() >= STALL_RELAPSE_MIN => Symptom::Paused,
        SlowComponent::Log if health.disk_wait() >= EVICTED_DISK_MIN => Symptom::Suspect,
        SlowComponent::Link if took >= EVICTED_LINK_MIN && !is_busy => Symptom::Slow,
        // Its own catch-up does not excuse the link for which it may have been evicted.
        SlowComponent::Link if took >= EVICTED_LINK_MIN && is_evicted => Symptom::Suspect,
        SlowComponent::Log | SlowComponent::Link => Symptom::None,
    })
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
