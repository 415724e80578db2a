//! The leader's transport: the outgoing gRPC stream of each subscription, behind the rate limit.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::NodeId;
use catena_proto::report::MasterFrame;
use catena_proto::time::Mono;
use catena_proto::{redirect, wire};
use prost::Message;
use tonic::Status;

use super::push_limiter::PushLimiter;
use crate::leader::{AddressTaken, Rejection, Sent, SubscriptionId, Transport};
use crate::runtime::inbox::Outgoing;
use crate::runtime::relay::leader::Relays;

/// The retry delay for a restarted node whose previous stream has not closed yet.
const CONTESTED_RETRY: Duration = Duration::from_millis(100);
/// The retry delay for a node whose address is taken. It registers soon after the holder is
/// forgotten or has moved, without a restart.
const ADDRESS_RETRY: Duration = Duration::from_secs(1);

/// The streams of one term. Dropping a sender ends its stream.
pub(crate) struct Streams {
    senders: BTreeMap<SubscriptionId, Outgoing>,
    pub(crate) limiter: PushLimiter,
    pub(in crate::runtime) relays: Relays,
}

impl Streams {
    pub(in crate::runtime) fn new(now: Mono, relays: Relays) -> Self {
        Self {
            senders: BTreeMap::new(),
            limiter: PushLimiter::new(now),
            relays,
        }
    }

    pub(crate) fn insert(&mut self, id: SubscriptionId, sender: Outgoing) {
        self.senders.insert(id, sender);
    }
}

impl Transport for Streams {
    fn send(&mut self, to: SubscriptionId, frame: &MasterFrame) -> Sent {
        // Nodes that miss their heartbeats subscribe again, which would add to the overload.
        let is_heartbeat = matches!(frame, MasterFrame::Alive | MasterFrame::Delete(_));
        let frame = wire::MasterFrame::from(frame.clone());
        if !is_heartbeat && !self.limiter.allows(frame.encoded_len()) {
            return Sent::Throttled;
        }
        match self.senders.get(&to).map(|out| out.try_send(Ok(frame))) {
            Some(Ok(())) => Sent::Queued,
            _ => Sent::Failed,
        }
    }

    fn close(&mut self, subscription: SubscriptionId) {
        self.senders.remove(&subscription);
    }

    fn probe(&mut self, node: NodeId) -> usize {
        self.relays.probe(node)
    }
}

/// Returns the status that ends a rejected subscription.
pub(crate) fn status_of(rejection: &Rejection) -> Status {
    let reason = rejection.to_string();
    match rejection {
        Rejection::OtherDisk(_) => redirect::change_refused(reason),
        Rejection::Contested { .. } => Refusal::new(Reason::NotReady, reason)
            .retry_after(CONTESTED_RETRY)
            .to_status(),
        Rejection::Duplicate { .. } => Status::already_exists(reason),
    }
}

/// Returns the status that ends the subscription of a node with another node's address.
pub(crate) fn status_of_taken(taken: &AddressTaken) -> Status {
    let refusal = Refusal::new(Reason::NotReady, taken.to_string());
    refusal.retry_after(ADDRESS_RETRY).to_status()
}
