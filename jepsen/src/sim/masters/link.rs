//! Simulated subscriptions between nodes and masters. Each is a pair of FIFO queues that loses
//! messages only when it breaks.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use catena_master::leader::{Sent, SubscriptionId, Transport};
use catena_proto::config::ConfigPosition;
use catena_proto::ids::NodeId;
use catena_proto::report::{MasterFrame, NodeFrame};
use catena_proto::time::Mono;

use super::network::Route;

/// A message from a node to a master.
#[derive(Clone, Debug)]
pub(super) enum ToMaster {
    Frame(NodeFrame),
    Closed,
}

/// A message from a master to a node.
#[derive(Clone, Debug)]
pub(super) enum ToNode {
    Frame(MasterFrame),
    Closed,
}

/// The two message queues of one node's subscription to a master.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) route: Route,
    /// The messages in flight to the master, as (arrival time, send time, message).
    up: VecDeque<(Mono, Mono, ToMaster)>,
    down: VecDeque<(Mono, ToNode)>,
}

/// All subscriptions, by id.
#[derive(Clone, Debug, Default)]
pub(super) struct Links {
    streams: BTreeMap<u64, Stream>,
    made: u64,
    /// The message delay of each node.
    pub(super) delays: BTreeMap<u64, Duration>,
    /// The rate limit of pushes, as the least time between two, and the time of the last one.
    pub(super) push_interval: Duration,
    pushed_at: Mono,
    /// The newest config that any master has sent to each node.
    pub(super) pushed: BTreeMap<u64, ConfigPosition>,
    /// The node whose push the rate limit has just refused.
    pub(super) throttled: Option<u64>,
    /// The nodes that the leader has just asked to probe.
    pub(super) probed: Vec<NodeId>,
    /// The number of masters, each of which takes part in a probe.
    masters: usize,
}

impl Links {
    pub(super) fn new(masters: usize) -> Self {
        Self {
            masters,
            ..Self::default()
        }
    }

    pub(super) fn open(&mut self, route: Route) -> u64 {
        self.made += 1;
        let stream = Stream {
            route,
            up: VecDeque::new(),
            down: VecDeque::new(),
        };
        self.streams.insert(self.made, stream);
        self.made
    }

    fn delay(&self, node: u64) -> Duration {
        self.delays.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Stream> {
        self.streams.get(&id)
    }

    /// Returns the streams of a master, oldest first.
    pub(super) fn of_master(&self, master: usize) -> Vec<u64> {
        let of = self
            .streams
            .iter()
            .filter(|(_, s)| s.route.master == master);
        of.map(|(id, _)| *id).collect()
    }

    pub(super) fn send_to_master(&mut self, id: u64, now: Mono, what: ToMaster) {
        let delay = self.streams.get(&id).map(|s| self.delay(s.route.node));
        if let (Some(stream), Some(delay)) = (self.streams.get_mut(&id), delay) {
            stream.up.push_back((now.plus(delay), now, what));
        }
    }

    pub(super) fn send_to_node(&mut self, id: u64, now: Mono, what: ToNode) {
        let delay = self.streams.get(&id).map(|s| self.delay(s.route.node));
        if let (Some(stream), Some(delay)) = (self.streams.get_mut(&id), delay) {
            stream.down.push_back((now.plus(delay), what));
        }
    }

    /// Returns the next message that has arrived at the master, with its send time.
    pub(super) fn recv_at_master(&mut self, id: u64, now: Mono) -> Option<(Mono, ToMaster)> {
        let stream = self.streams.get_mut(&id)?;
        stream.up.front().filter(|(due, ..)| *due <= now)?;
        stream
            .up
            .pop_front()
            .map(|(_, sent_at, what)| (sent_at, what))
    }

    pub(super) fn recv_at_node(&mut self, id: u64, now: Mono) -> Option<ToNode> {
        let stream = self.streams.get_mut(&id)?;
        stream.down.front().filter(|(due, _)| *due <= now)?;
        stream.down.pop_front().map(|(_, what)| what)
    }

    /// Removes a stream that both ends have closed; messages in flight are lost.
    pub(super) fn drop_stream(&mut self, id: u64) {
        self.streams.remove(&id);
    }
}

/// The leader's transport over the simulated links at one instant.
pub(super) struct Sender<'a> {
    pub(super) links: &'a mut Links,
    pub(super) now: Mono,
}

impl Transport for Sender<'_> {
    fn send(&mut self, to: SubscriptionId, frame: &MasterFrame) -> Sent {
        let position = match frame {
            MasterFrame::Push(delta) => Some(delta.to),
            MasterFrame::ReadSnapshot(newest) => Some(*newest),
            _ => None,
        };
        let push = self
            .links
            .get(to.0)
            .map(|stream| stream.route.node)
            .zip(position);
        if !matches!(frame, MasterFrame::Alive | MasterFrame::Delete(_)) {
            if self.now.since(self.links.pushed_at) < self.links.push_interval {
                self.links.throttled = push.map(|(node, _)| node);
                return Sent::Throttled;
            }
            self.links.pushed_at = self.now;
        }
        if let Some((node, position)) = push {
            let newest = self.links.pushed.entry(node).or_default();
            *newest = position.max(*newest);
        }
        self.links
            .send_to_node(to.0, self.now, ToNode::Frame(frame.clone()));
        Sent::Queued
    }

    fn close(&mut self, subscription: SubscriptionId) {
        self.links
            .send_to_node(subscription.0, self.now, ToNode::Closed);
    }

    fn probe(&mut self, node: NodeId) -> usize {
        self.links.probed.push(node);
        self.links.masters
    }
}
