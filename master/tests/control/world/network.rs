//! The network of a scenario: broken links, closed ports, and what the nodes and probes make of them.

use std::collections::BTreeSet;

use catena_master::control::ProbeOutcome;
use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;
use catena_proto::report::{ForwardedLinks, LinkReport};

use super::World;

/// One direction of a link that fails periodically. Times are in milliseconds.
pub(super) struct Flap {
    since: u64,
    down: u64,
    every: u64,
}

impl World {
    /// Makes a link fail now for `down` milliseconds, and again at the interval `every`.
    pub(crate) fn flap(&mut self, from: NodeId, to: NodeId, (down, every): (u64, u64)) {
        let since = self.now;
        self.flaps.insert((from, to), Flap { since, down, every });
    }

    pub(crate) fn cut_master(&mut self, id: NodeId, cut: bool) {
        let now = self.now;
        self.node(id).master_cut = cut;
        if cut {
            self.disconnect(id);
        } else if self.nodes[&id].up && !self.nodes[&id].connected {
            self.node(id).opens_at = Some(now + 200);
        }
    }

    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        if cut {
            self.cuts.insert((from, to));
        } else {
            self.cuts.remove(&(from, to));
        }
    }

    pub(crate) fn close_port(&mut self, id: NodeId, is_closed: bool) {
        if is_closed {
            self.closed_ports.insert(id);
        } else {
            self.closed_ports.remove(&id);
        }
    }

    pub(super) fn probe(&self, id: NodeId) -> ProbeOutcome {
        if self.are_probes_blocked || self.closed_ports.contains(&id) || !self.nodes[&id].up {
            ProbeOutcome::Failed
        } else {
            ProbeOutcome::Connected
        }
    }

    pub(super) fn exchange_heartbeats(&mut self) {
        let running = self.nodes.values().filter(|n| n.up && !n.stopped);
        let running: BTreeSet<NodeId> = running.map(|n| n.model.id).collect();
        for node in self.nodes.values_mut() {
            if !running.contains(&node.model.id) || self.closed_ports.contains(&node.model.id) {
                continue;
            }
            for from in &running {
                let link = (*from, node.model.id);
                let is_down = |flap: &Flap| (self.now - flap.since - 1) % flap.every < flap.down;
                let is_cut =
                    self.cuts.contains(&link) || self.flaps.get(&link).is_some_and(is_down);
                if *from != node.model.id && !is_cut {
                    node.last_contact.insert(*from, self.now);
                }
            }
        }
    }

    /// Returns the lost links of the peers that are alive in `links`.
    pub(super) fn forwarded(&self, links: &[LinkReport]) -> Vec<ForwardedLinks> {
        let peers = links.iter().filter(|link| link.alive);
        let peers = peers.map(|link| &self.nodes[&link.fellow]);
        let peers = peers.filter(|peer| !peer.lost.is_empty());
        peers
            .map(|peer| ForwardedLinks::new(peer.model.id, peer.lost.clone()))
            .collect()
    }

    /// Returns true if all neighbors in `chain` have just reached each other.
    pub(super) fn works(&self, chain: &ChainConfig) -> bool {
        let receives_from =
            |a: NodeId, b: NodeId| self.nodes[&a].last_contact.get(&b) == Some(&self.now);
        let mut neighbors = chain.members.windows(2);
        neighbors.all(|pair| {
            receives_from(pair[0].node, pair[1].node) && receives_from(pair[1].node, pair[0].node)
        })
    }
}
