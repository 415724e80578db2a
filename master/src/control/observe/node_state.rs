//! The state of each node, which decides whether it stays in its chains and may join others.
//!
//! Two inputs drive it: the node's current symptom, and its penalty in the replicated ledger.
//! [`Assessment::next`] is the only transition function; `docs/internals/membership.md` has its
//! table. A new leader rebuilds the states from the ledger and the next reports.
//!
//! The controllers ask two separate questions about a node. [`Observed::may_stay`] judges its
//! latest report, and [`Observed::may_join`] its state. A dead node has no symptom, so it can be
//! [`NodeState::Healthy`]; a slow one reports well. A new member should therefore pass both.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::Observed;
use super::probes::Port;
use super::slow::Symptom;
use crate::control::limits::{SLOW_EVICTED_AFTER, SLOW_TRUSTED_AFTER};
use crate::state::WallMs;
use crate::state::ledger::{Ledger, Penalty, wall_distance};

/// The masters' trust in a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeState {
    /// The node has neither a symptom nor a penalty.
    #[default]
    Healthy,
    /// The node's disk or link is far slower than its peers'. Once `is_due`, the node is evicted
    /// from its chains.
    Slow { since: Mono, is_due: bool },
    /// A call to the node's disk does not return, which blocks its chains.
    Stalled,
    /// The node has failed repeatedly, or was too slow, and waits before it may join a chain.
    Evicted { left: Duration },
    /// The wait after an eviction is over. The node joins a short chain only if no healthy node
    /// can, and placement moves no replica to it.
    OnProbation { left: Duration },
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |left: &Duration| left.as_secs() + u64::from(left.subsec_nanos() > 0);
        match self {
            Self::Healthy => f.write_str("healthy"),
            Self::Slow { .. } => f.write_str("slow"),
            Self::Stalled => f.write_str("stalled"),
            Self::Evicted { left } => write!(f, "evicted for another {} s", seconds(left)),
            Self::OnProbation { left } => write!(f, "on probation for another {} s", seconds(left)),
        }
    }
}

impl Observed {
    /// Returns true if nothing in its reports is a reason for `node` to leave a chain: it reports
    /// with its registered disk, accepts writes, is not shutting down, and is not among the nodes
    /// that are `late` with a config. Slowness is no such reason, since it shows only in the state.
    pub(crate) fn may_stay(
        &self,
        config: &ClusterConfig,
        late: &BTreeSet<NodeId>,
        node: NodeId,
        now: Mono,
    ) -> bool {
        let Some((seen, registered)) = self.node(node).zip(config.nodes.get(&node)) else {
            return false;
        };
        seen.is_reporting(now)
            && seen.disk == registered.disk
            && !seen.is_full()
            && !seen.is_leaving()
            && !late.contains(&node)
    }

    /// Returns true if the masters trust `node` to join any chain. Other nodes are a last resort
    /// for a chain that lacks copies.
    pub(crate) fn may_join(&self, node: NodeId) -> bool {
        match self.states().get(node).state {
            // A node behind a firewall reports as usual, but neither peers nor clients reach it.
            NodeState::Healthy => self.probes.port(node) != Port::Closed,
            NodeState::Slow { .. }
            | NodeState::Stalled
            | NodeState::Evicted { .. }
            | NodeState::OnProbation { .. } => false,
        }
    }
}

/// A node's state, and the history on which the next transition depends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Assessment {
    pub(crate) state: NodeState,
    /// True until the node's probation has ended, also while a symptom decides its state.
    pub(crate) is_penalized: bool,
    /// The times of the last symptom, and of the last severe one, while it was penalized.
    symptom_at: Option<Mono>,
    relapsed_at: Option<Mono>,
}

impl Assessment {
    /// Returns the assessment after an observation. `penalty` comes with the time since the failure.
    fn next(self, symptom: Symptom, penalty: Option<(Penalty, Duration)>, now: Mono) -> Self {
        let left = |length: Duration, from: Option<Mono>| {
            from.map_or(Duration::ZERO, |at| length.saturating_sub(now.since(at)))
        };
        let (wait_left, probation_left) = penalty.map_or_else(Default::default, |(p, elapsed)| {
            let wait = p.wait.saturating_sub(elapsed);
            let probation = (p.wait + p.probation).saturating_sub(elapsed);
            (
                wait.max(left(SLOW_TRUSTED_AFTER, self.symptom_at)),
                probation.max(left(p.probation, self.relapsed_at)),
            )
        });
        let state = match symptom {
            Symptom::Stalled => NodeState::Stalled,
            Symptom::Paused | Symptom::Slow | Symptom::Suspect => {
                // An inconclusive symptom keeps the time running, but only a conclusive one evicts.
                let since = match self.state {
                    NodeState::Slow { since, .. } => since,
                    _ => now,
                };
                let is_due = symptom == Symptom::Slow && now.since(since) >= SLOW_EVICTED_AFTER;
                NodeState::Slow { since, is_due }
            }
            Symptom::None if probation_left.is_zero() => NodeState::Healthy,
            Symptom::None if wait_left.is_zero() => NodeState::OnProbation {
                left: probation_left,
            },
            Symptom::None => NodeState::Evicted { left: wait_left },
        };
        if probation_left.is_zero() {
            return Self {
                state,
                ..Self::default()
            };
        }
        // Any symptom delays the return by seconds. Only a severe one restarts the probation, which
        // may last for hours.
        let is_relapse = matches!(symptom, Symptom::Stalled | Symptom::Paused)
            || matches!(state, NodeState::Slow { is_due: true, .. });
        let now_if = |is_now: bool| is_now.then_some(now);
        Self {
            state,
            is_penalized: true,
            symptom_at: now_if(symptom != Symptom::None).or(self.symptom_at),
            relapsed_at: now_if(is_relapse).or(self.relapsed_at),
        }
    }
}

/// The assessments of the nodes that are not healthy.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStates(BTreeMap<NodeId, Assessment>);

impl NodeStates {
    pub(crate) fn get(&self, node: NodeId) -> Assessment {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Takes one transition for every node that has a symptom or a penalty.
    pub(super) fn advance(
        &mut self,
        symptoms: &BTreeMap<NodeId, Symptom>,
        ledger: &Ledger,
        (now, wall): (Mono, WallMs),
    ) {
        let penalized = ledger.nodes.iter().filter(|(_, e)| e.penalty().is_some());
        let nodes = penalized.map(|(node, _)| node).chain(symptoms.keys());
        let nodes: BTreeSet<NodeId> = nodes.copied().collect();
        let next = nodes.into_iter().map(|node| {
            let symptom = symptoms.get(&node).copied().unwrap_or(Symptom::None);
            let entry = ledger.nodes.get(&node);
            let penalty =
                entry.and_then(|e| Some((e.penalty()?, wall_distance(wall, e.failed_at))));
            (node, self.get(node).next(symptom, penalty, now))
        });
        self.0 = next
            .filter(|(_, next)| next.state != NodeState::Healthy)
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PENALTY: Penalty = Penalty {
        wait: Duration::from_secs(10),
        probation: Duration::from_secs(300),
    };

    /// Returns the state after each `(second, symptom)`, for a node that failed at second 0.
    fn states(penalty: Option<Penalty>, observations: &[(u64, Symptom)]) -> Vec<String> {
        let mut assessment = Assessment::default();
        let states = observations.iter().map(|(second, symptom)| {
            let penalty = penalty.map(|penalty| (penalty, Duration::from_secs(*second)));
            assessment = assessment.next(*symptom, penalty, Mono::from_millis(second * 1_000));
            match assessment.state {
                NodeState::Slow { is_due: true, .. } => "due".to_owned(),
                state => state.to_string(),
            }
        });
        states.collect()
    }

    #[test]
    fn only_conclusive_and_unbroken_slowness_becomes_due() {
        use Symptom::{None, Slow, Suspect};
        let seen = [(1, Slow), (5, None), (6, Slow), (11, Suspect), (12, Slow)];
        let expected = ["slow", "healthy", "slow", "slow", "due"];
        assert_eq!(states(Option::None, &seen), expected);
    }

    #[test]
    fn a_penalty_runs_out_unless_the_node_relapses() {
        use Symptom::{None, Paused, Suspect};
        let seen = [
            (1, None),
            (10, None),
            (20, Suspect),
            (22, None),
            (310, None),
        ];
        let expected = [
            "evicted for another 9 s",
            "on probation for another 300 s",
            "slow",
            "evicted for another 3 s",
            "healthy",
        ];
        assert_eq!(states(Some(PENALTY), &seen), expected);
        let seen = [(300, Paused), (400, None), (600, None), (700, Paused)];
        let expected = ["slow", "on probation for another 200 s", "healthy", "slow"];
        assert_eq!(states(Some(PENALTY), &seen), expected);
        let cleared = states(Some(PENALTY), &[(700, Paused), (701, None)]);
        assert_eq!(cleared, ["slow", "healthy"]);
    }
}
