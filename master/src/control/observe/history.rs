//! The leader's memory of earlier comparisons: unreliable links, the recovery of penalized nodes,
//! and how each learner began. A new leader starts without it.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::gaps::LearnerOrigins;
use super::link_history::LinkHistory;
use super::node_state::NodeState;
use super::probes::Port;
use super::{DiscrepancyAges, Observed};
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{SOUND_PER_FAULT_TIME, SOUND_TIME_MAX, SOUND_TIME_MIN};
use crate::state::WallMs;
use crate::state::ledger::{Ledger, wall_distance};

/// The facts about links, nodes and learners that the newest reports do not show.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) links: LinkHistory,
    pub(crate) soundness: Soundness,
    pub(crate) learners: LearnerOrigins,
}

impl History {
    /// Adds a comparison.
    pub(super) fn record(
        &mut self,
        (config, ledger): (&ClusterConfig, &Ledger),
        observed: &Observed,
        found: (&[Discrepancy], &DiscrepancyAges),
        (now, wall): (Mono, WallMs),
    ) {
        self.links.record(config, observed, found, now);
        self.soundness = self.soundness.next(observed, ledger, found, (now, wall));
        self.learners = self.learners.next(config, observed, ledger);
    }
}

// Tracks for how long each penalized node has been sound, which ends its wait for a chain that has
// no other candidate.
//
// A node is *sound* while it runs, reports, can be dialed and is not slow. A node that fails only
// as a member is sound in between, so the time that it needs grows with the time for which its last
// fault held up its chains. A new leader does not know that time, and assumes a short one.

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The ledger's time of the failure that this entry is about.
    failed_at: WallMs,
    /// The time for which the node must be sound, and the part of it that is left.
    needed: Duration,
    left: Duration,
    /// The last time at which this leader saw that the node was not sound.
    unsound_at: Option<Mono>,
}

/// The progress of the penalized nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Soundness {
    nodes: BTreeMap<NodeId, Entry>,
    /// The age of each node's oldest fault in the last comparison.
    fault_ages: BTreeMap<NodeId, Duration>,
}

impl Soundness {
    /// Returns the further time for which a penalized node must stay sound.
    pub(crate) fn left(&self, node: NodeId) -> Option<Duration> {
        self.nodes.get(&node).map(|entry| entry.left)
    }

    /// Returns true if a penalized node has been sound for long enough.
    pub(crate) fn is_proven(&self, node: NodeId) -> bool {
        self.left(node) == Some(Duration::ZERO)
    }

    /// Returns the progress after a comparison, from which `observed` has its node states.
    pub(super) fn next(
        &self,
        observed: &Observed,
        ledger: &Ledger,
        (found, ages): (&[Discrepancy], &DiscrepancyAges),
        (now, wall): (Mono, WallMs),
    ) -> Self {
        let penalized = ledger.nodes.iter();
        let penalized = penalized.filter(|(node, _)| observed.states().get(**node).is_penalized);
        let nodes = penalized.map(|(node, failures)| {
            let mut entry = self.entry(*node, failures.failed_at, now);
            if !is_sound(observed, *node, now) {
                entry.unsound_at = Some(now);
            }
            let since_fault = match entry.unsound_at {
                Some(at) => now.since(at),
                // This leader has seen no fault, so the time under earlier leaders counts too.
                None => wall_distance(wall, entry.failed_at),
            };
            let last = observed.node(*node).and_then(|seen| seen.last.as_ref());
            let uptime = last.map_or(Duration::ZERO, |l| l.report.uptime + now.since(l.at));
            // The node may have restarted unnoticed, so no time before its start counts.
            entry.left = entry.needed.saturating_sub(since_fault.min(uptime));
            (*node, entry)
        });
        Self {
            nodes: nodes.collect(),
            fault_ages: fault_ages(observed, found, ages, now),
        }
    }

    /// Returns the entry for the node's failure at `failed_at`, or a new one.
    fn entry(&self, node: NodeId, failed_at: WallMs, now: Mono) -> Entry {
        let known = self.nodes.get(&node).filter(|e| e.failed_at == failed_at);
        known.copied().unwrap_or_else(|| {
            let lasted = self.fault_ages.get(&node).copied();
            let needed = lasted.unwrap_or_default() * SOUND_PER_FAULT_TIME;
            let needed = needed.clamp(SOUND_TIME_MIN, SOUND_TIME_MAX);
            Entry {
                failed_at,
                needed,
                left: needed,
                unsound_at: lasted.map(|_| now),
            }
        })
    }
}

fn is_sound(observed: &Observed, node: NodeId, now: Mono) -> bool {
    let state = observed.states().get(node).state;
    (observed.is_reporting(node, now) || observed.is_unknown(node, now))
        && !matches!(state, NodeState::Slow { .. } | NodeState::Stalled)
        && observed.probes.port(node) != Port::Closed
}

/// Returns the age of each node's oldest fault, among those that hold up writes.
fn fault_ages(
    observed: &Observed,
    found: &[Discrepancy],
    ages: &DiscrepancyAges,
    now: Mono,
) -> BTreeMap<NodeId, Duration> {
    let mut oldest = BTreeMap::new();
    for discrepancy in found {
        let (node, age) = match *discrepancy {
            // A node that has yet to find a new leader has no fault.
            Discrepancy::SeemsDead { node, .. } if observed.is_unknown(node, now) => continue,
            Discrepancy::SeemsDead { node, .. } | Discrepancy::ReplicaStale { node, .. } => {
                (node, ages.age(discrepancy, now))
            }
            Discrepancy::Slow { node, .. } => match observed.states().get(node).state {
                NodeState::Slow { since, .. } => (node, now.since(since)),
                _ => continue,
            },
            _ => continue,
        };
        let known: &mut Duration = oldest.entry(node).or_default();
        *known = age.max(*known);
    }
    oldest
}
