//! The messages that the gRPC services and HTTP endpoints send to the leader task.

use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::wire;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::context::MasterContext;
use super::plan::ChangeRequest;
use super::view::LeaderView;
use crate::control::{Explanation, Target};
use crate::leader::SubscriptionId;

/// The leader's loop answers within this time, or is not the leader any more.
pub(super) const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a subscription's frames go.
pub(crate) type Outgoing = mpsc::Sender<Result<wire::MasterFrame, Status>>;

/// What the leader's loop hears.
#[derive(Debug)]
pub(crate) enum LeaderEvent {
    /// A node subscribed.
    Opened(SubscriptionId, NodeOpen, Outgoing),
    /// A frame followed on its stream.
    Frame(SubscriptionId, NodeId, NodeFrame),
    /// The stream is over.
    Closed(SubscriptionId, NodeId),
    /// An operator wants something.
    ChangeRequest(ChangeRequest),
    /// Somebody wants to know why a thing is as it is.
    Explain(Target, oneshot::Sender<Option<Explanation>>),
    /// Somebody wants to see what the leader sees.
    View(oneshot::Sender<LeaderView>),
}

/// What the leader sees; nothing on a master that does not lead.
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
