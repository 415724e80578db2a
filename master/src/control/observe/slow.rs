//! Slow-node detection: finds members that are slower than their peers.
//!
//! A chain writes at the speed of its slowest member, which cannot detect that itself, so its peers
//! measure and report it. A member is slow only if every reporting peer agrees; otherwise a slow
//! link would blame both ends. Latency is compared with that of other nodes, since all nodes are
//! slower in a busy cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::report::PeerLatency;
use catena_proto::time::Mono;

use super::Observed;
use crate::control::discrepancy::{Discrepancy, SlowComponent};
use crate::control::limits::{SLOW_FACTOR, SLOW_LINK_MIN, SLOW_LOG_MIN};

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
pub(crate) fn compare(observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let mut found: BTreeMap<NodeId, Discrepancy> = BTreeMap::new();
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

/// Returns true if the node exceeds the full thresholds for an alarm or a demotion, not just the
/// lower ones for staying slow.
pub(crate) fn is_clearly_slow(discrepancy: &Discrepancy) -> bool {
    match discrepancy {
        Discrepancy::Slow {
            part, took, others, ..
        } => *took >= part.floor() && *took >= *others * SLOW_FACTOR,
        _ => false,
    }
}
