//! The messages that the gRPC services and HTTP endpoints send to the leader task.

use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::wire;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::context::MasterContext;
use super::plan::ChangeRequest;
use super::stops::StopCall;
use super::view::LeaderView;
use crate::control::{Explanation, ProbeOutcome, Target};
use crate::leader::SubscriptionId;

/// The time within which the leader task responds, unless it has lost leadership.
pub(super) const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The capacity of a node's outgoing queue, which holds a push and the heartbeats after it.
pub(super) const FRAMES_MAX: usize = 4;

/// The sender of a subscription's outgoing frames.
pub(crate) type Outgoing = mpsc::Sender<Result<wire::MasterFrame, Status>>;

/// A message to the leader task.
#[derive(Debug)]
pub(crate) enum LeaderEvent {
    /// A node subscribed.
    Opened(SubscriptionId, NodeOpen, Outgoing),
    /// A frame arrived on a subscription.
    Frame(SubscriptionId, NodeId, NodeFrame),
    /// A subscription's stream ended.
    Closed(SubscriptionId, NodeId),
    /// One master has tried to connect to a node.
    Probed(NodeId, ProbeOutcome),
    /// An operator requests a change.
    ChangeRequest(ChangeRequest),
    /// A request for `catena why`.
    Explain(Target, oneshot::Sender<Option<Explanation>>),
    /// A request whether a process may stop.
    Stop(StopCall),
    /// A request for the leader's view of the cluster.
    View(oneshot::Sender<LeaderView>),
}

/// Requests the leader task's view. Returns an empty one if this master is not the leader.
pub(super) async fn request_view(
    context: &MasterContext,
    inbox: &mpsc::Sender<LeaderEvent>,
) -> LeaderView {
    if !context.is_leading() {
        return LeaderView::default();
    }
    let (reply, replied) = oneshot::channel();
    if inbox.send(LeaderEvent::View(reply)).await.is_err() {
        return LeaderView::default();
    }
    let replied = tokio::time::timeout(LEADER_RESPONSE_TIMEOUT, replied).await;
    replied.ok().and_then(Result::ok).unwrap_or_default()
}
