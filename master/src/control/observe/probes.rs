//! The masters' probes of the ports of nodes that none of their peers reaches.
//!
//! Such a node may be the last one running, or behind a firewall that keeps its clients out too. Its
//! reports look the same in both cases, so every master tries to connect to it. This module only
//! schedules the attempts and combines their outcomes.
//!
//! A firewall may also keep the masters from all nodes. So a new leader probes a node that its peers
//! can dial, as a *control*. If that fails, and no probe ever succeeds, the probes prove nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::ObservedNode;

/// The pause between two probes of a node.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of nodes that are probed at once. Each costs every master one socket.
const PROBES_MAX: usize = 16;
/// The maximum number of nodes that a leader probes as controls, one after another.
const CONTROLS_MAX: usize = 8;

/// The result of one master's attempt to connect to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The attempt shows nothing: the master is on the node's host, or could not resolve its name.
    Inconclusive,
    /// The node accepted the connection.
    Connected,
    /// The connection was refused, or timed out.
    Failed,
}

/// The result of probing a node's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// Nothing shows that the port is closed.
    Open,
    /// The first probe has not ended.
    Untested,
    /// No master on another host can connect.
    Closed,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    port: Port,
    /// The number of masters that have yet to respond.
    awaited: usize,
    /// The best outcome so far of the probe in flight.
    best: ProbeOutcome,
    /// The time at which the last probe ended.
    ended_at: Option<Mono>,
}

/// The probes of one term; bounded by the number of nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probes {
    suspects: BTreeMap<NodeId, Probe>,
    controls: BTreeMap<NodeId, Probe>,
    has_connected: bool,
    /// The last time at which each port that has been closed counted as closed.
    closed_at: BTreeMap<NodeId, Mono>,
}

impl Probes {
    pub(crate) fn port(&self, node: NodeId) -> Port {
        let has_failed = |control: &Probe| control.port == Port::Closed;
        // If the masters cannot even dial a node that its peers can, a firewall keeps them from all
        // nodes, and a failed probe proves nothing.
        match self.suspects.get(&node) {
            Some(probe) if self.has_connected || !self.controls.values().any(has_failed) => {
                probe.port
            }
            _ => Port::Open,
        }
    }

    pub(crate) fn last_closed_at(&self, node: NodeId) -> Option<Mono> {
        self.closed_at.get(&node).copied()
    }

    /// Returns true if none of its peers reaches `node`.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        self.suspects.contains_key(&node)
    }

    /// Starts the probes that are due. `start` returns the number of masters that will respond.
    pub(super) fn schedule(
        &mut self,
        nodes: &BTreeMap<NodeId, ObservedNode>,
        now: Mono,
        mut start: impl FnMut(NodeId) -> usize,
    ) {
        for (node, seen) in nodes {
            let report = seen.last.as_ref().filter(|_| seen.is_reporting(now));
            let links = report.map_or(&[][..], |last| &last.report.links);
            let has_live_link = links.iter().any(|link| link.alive);
            let is_closed = self.port(*node) == Port::Closed;
            if is_closed {
                self.closed_at.insert(*node, now);
            }
            // A node outside all chains has no links, so only a probe can clear it.
            let is_suspect = !links.is_empty() || is_closed;
            if report.is_some() && !has_live_link && is_suspect {
                self.suspects.entry(*node).or_insert(Probe::NEW);
            } else if self.suspects.get(node).is_some_and(Probe::is_idle) {
                // A probe in flight stays, so that its outcomes are not taken for those of a later
                // one.
                self.suspects.remove(node);
            } else if has_live_link && self.needs_control(*node) {
                let control = self.controls.entry(*node).or_insert(Probe::NEW);
                control.begin(start(*node), now);
            }
        }
        let in_flight = self
            .suspects
            .values()
            .filter(|probe| !probe.is_idle())
            .count();
        let is_due = |probe: &Probe| {
            probe.is_idle()
                && probe
                    .ended_at
                    .is_none_or(|at| now.since(at) >= PROBE_INTERVAL)
        };
        let mut due: Vec<_> = self
            .suspects
            .iter_mut()
            .filter(|(_, p)| is_due(p))
            .collect();
        // Those that have waited longest go first, so that the limit starves none.
        due.sort_by_key(|(_, probe)| probe.ended_at);
        for (node, probe) in due.into_iter().take(PROBES_MAX.saturating_sub(in_flight)) {
            probe.begin(start(*node), now);
        }
    }

    fn needs_control(&self, node: NodeId) -> bool {
        !self.has_connected
            && self.controls.len() < CONTROLS_MAX
            && !self.controls.contains_key(&node)
            && self.controls.values().all(Probe::is_idle)
    }

    /// Records the outcome of one master's attempt.
    pub(crate) fn on_outcome(&mut self, now: Mono, node: NodeId, outcome: ProbeOutcome) {
        self.has_connected |= outcome == ProbeOutcome::Connected;
        let probes = [self.controls.get_mut(&node), self.suspects.get_mut(&node)];
        let Some(probe) = probes.into_iter().flatten().find(|probe| !probe.is_idle()) else {
            return;
        };
        probe.awaited -= 1;
        if outcome != ProbeOutcome::Inconclusive && probe.best != ProbeOutcome::Connected {
            probe.best = outcome;
        }
        // One connection proves that the port is open. A failure may be that master's own, so it
        // counts only once all have responded.
        if probe.is_idle() || probe.best == ProbeOutcome::Connected {
            probe.end(now);
        }
    }
}

impl Probe {
    const NEW: Self = Self {
        port: Port::Untested,
        awaited: 0,
        best: ProbeOutcome::Inconclusive,
        ended_at: None,
    };

    const fn is_idle(&self) -> bool {
        self.awaited == 0
    }

    fn begin(&mut self, masters: usize, now: Mono) {
        (self.awaited, self.best) = (masters, ProbeOutcome::Inconclusive);
        if self.is_idle() {
            self.end(now);
        }
    }

    fn end(&mut self, now: Mono) {
        self.ended_at = Some(now);
        self.port = match self.best {
            ProbeOutcome::Failed => Port::Closed,
            ProbeOutcome::Connected | ProbeOutcome::Inconclusive => Port::Open,
        };
    }
}
