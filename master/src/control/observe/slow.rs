//! Members that are slower than their fellows (FAULTS 16).
//!
//! A chain writes as fast as its slowest member, and that one does not know it:
//! its neighbours measure it and report. It counts as slow only if *every* fellow
//! that reports says so, or a slow link would put the blame on both its ends; and
//! only beside the others, since in a busy cluster everybody is slower.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::report::PeerLatency;
use catena_proto::time::Mono;

use super::Observed;
use crate::control::discrepancy::{Discrepancy, SlowComponent};
use crate::control::limits::{SLOW_FACTOR, SLOW_LINK_MIN, SLOW_LOG_MIN};

/// A node is slow no more once it is below half of what made it so: who stands at the border does not come and go.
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

/// What fellows say of each node: the least of it, and who said something.
type PeerMeasurements = BTreeMap<NodeId, (Duration, Vec<NodeId>)>;

/// Nodes that are slower than their fellows, each once, for the worse reason first.
pub(crate) fn compare(observed: &Observed, now: Mono) -> Vec<Discrepancy> {
    let mut found: BTreeMap<NodeId, Discrepancy> = BTreeMap::new();
    for part in SlowComponent::ALL {
        // As a rule nobody is: then no node is compared with any other.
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

/// Whether it is slow enough to be told or acted on, and not only to stay so.
pub(crate) fn is_clearly_slow(discrepancy: &Discrepancy) -> bool {
    match discrepancy {
        Discrepancy::Slow {
            part, took, others, ..
        } => *took >= part.floor() && *took >= *others * SLOW_FACTOR,
        _ => false,
    }
}
