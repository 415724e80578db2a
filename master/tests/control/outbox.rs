//! The leader's transport in a scenario. A subscription has the number of its node.

use std::collections::BTreeSet;

use catena_master::leader::{Sent, SubscriptionId, Transport};
use catena_proto::ids::NodeId;
use catena_proto::report::MasterFrame;

/// Frames and ends of streams that the nodes have not seen yet.
#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) frames: Vec<(NodeId, MasterFrame)>,
    pub(crate) closed: BTreeSet<NodeId>,
    pub(crate) probed: Vec<NodeId>,
}

impl Transport for Outbox {
    fn send(&mut self, to: SubscriptionId, frame: &MasterFrame) -> Sent {
        self.frames.push((NodeId::new(to.0), frame.clone()));
        Sent::Queued
    }

    fn close(&mut self, subscription: SubscriptionId) {
        self.closed.insert(NodeId::new(subscription.0));
    }

    fn probe(&mut self, node: NodeId) -> usize {
        self.probed.push(node);
        1
    }
}
