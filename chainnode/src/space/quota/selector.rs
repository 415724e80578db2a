//! The choice of the node to which reports go: the first in a fixed order that responds.
//!
//! A node that reports to another passes on the reports that it receives. One that reaches no
//! earlier node looks for a *detour* through a later one, so a single broken link divides nothing.
//! Only the first hop can be a detour, so reports cannot loop.

use catena_proto::ids::NodeId;
use catena_proto::rng::mix;

/// The later nodes that are tried as a detour.
const DETOURS_MAX: usize = 2;

#[derive(Debug)]
pub(crate) struct Selector {
    me: NodeId,
    /// The nodes that precede this one, and then the detours.
    candidates: Vec<NodeId>,
    /// The position of the target; beyond `candidates` if this node collects.
    current: usize,
    probes: usize,
}

/// The order is that of a hash, so that the nodes of a failed zone do not follow each other.
const fn rank(node: NodeId) -> u64 {
    mix(node.get())
}

impl Selector {
    pub(crate) const fn new(me: NodeId) -> Self {
        Self {
            me,
            candidates: Vec::new(),
            current: 0,
            probes: 0,
        }
    }

    pub(crate) fn set_nodes(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let mut candidates: Vec<_> = nodes.filter(|node| *node != self.me).collect();
        candidates.sort_by_key(|node| rank(*node));
        let earlier = candidates.partition_point(|node| rank(*node) < rank(self.me));
        candidates.truncate(if earlier == 0 {
            0
        } else {
            earlier + DETOURS_MAX
        });
        if candidates != self.candidates {
            (self.candidates, self.current) = (candidates, 0);
        }
    }

    /// Returns the receiver of reports, or `None` if this node collects them.
    pub(crate) fn target(&self) -> Option<NodeId> {
        self.candidates.get(self.current).copied()
    }

    /// Returns true if this node brings the reports of another closer to the start of the order.
    pub(crate) fn serves(&self, from: NodeId) -> bool {
        !self.is_on_detour() && rank(self.target().unwrap_or(self.me)) < rank(from)
    }

    fn is_on_detour(&self) -> bool {
        self.target()
            .is_some_and(|target| rank(target) > rank(self.me))
    }

    pub(crate) fn on_failure(&mut self, node: NodeId) {
        if self.target() == Some(node) {
            self.current += 1;
            // The earlier nodes are more likely down than cut off, so only a probe starts a detour.
            if self.is_on_detour() {
                self.current = self.candidates.len();
            }
        }
    }

    /// Returns the next node to try that would be a better target.
    pub(crate) fn next_probe(&mut self) -> Option<NodeId> {
        self.probes += 1;
        Some(self.candidates[self.probes.checked_rem(self.current)?])
    }

    pub(crate) fn on_response(&mut self, node: NodeId) {
        let position = self.candidates[..self.current]
            .iter()
            .position(|other| *other == node);
        self.current = position.unwrap_or(self.current);
    }
}
