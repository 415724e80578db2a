//! The gRPC service `Control`: node subscriptions, and full configs for nodes without a snapshot
//! store.
//!
//! Incoming frames go to the leader task, which sends on a small queue per stream. A node that does
//! not read loses its subscription and never blocks the leader.

pub(super) mod push_limiter;
pub(super) mod streams;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::conversion::ParseError;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::NodeId;
use catena_proto::level::ProtocolRange;
use catena_proto::reachability::RELAYED;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::{limits, wire};
use catena_security::Caller;
use futures::Stream;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use self::push_limiter::ByteBudget;
use super::context::MasterContext;
use super::inbox::{FRAMES_MAX, LeaderEvent};
use super::relay::follower::TunnelSlot;
use crate::leader::SubscriptionId;

/// The time within which a subscription must send its first frame.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of subscriptions: two per node, since a node may restart before its old
/// stream is found dead.
const SUBSCRIPTIONS_MAX: usize = 2 * limits::NODES_MAX;
/// The retry-after delay for a request that is refused because of overload.
const OVERLOADED_RETRY: Duration = Duration::from_secs(1);

/// The gRPC service `Control` of a master.
pub(crate) struct ControlService {
    context: Arc<MasterContext>,
    inbox: mpsc::Sender<LeaderEvent>,
    tunnel: Arc<TunnelSlot>,
    speaks: ProtocolRange,
    open: Arc<tokio::sync::Semaphore>,
    /// The rate limit for full configs. Nodes normally start from the snapshot store.
    fetches: ByteBudget,
}

impl ControlService {
    pub(crate) fn new(
        context: Arc<MasterContext>,
        inbox: mpsc::Sender<LeaderEvent>,
        tunnel: Arc<TunnelSlot>,
        speaks: ProtocolRange,
    ) -> Self {
        Self {
            context,
            inbox,
            tunnel,
            speaks,
            open: Arc::new(tokio::sync::Semaphore::new(SUBSCRIPTIONS_MAX)),
            fetches: ByteBudget::new(),
        }
    }
}

#[tonic::async_trait]
impl wire::control_server::Control for ControlService {
    type SubscribeStream =
        Pin<Box<dyn Stream<Item = Result<wire::MasterFrame, Status>> + Send + 'static>>;

    async fn subscribe(
        &self,
        request: Request<Streaming<wire::NodeFrame>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let is_relayed = !self.context.is_leading();
        let inbox = if is_relayed {
            let tunnel = self.tunnel.inbox_for(&self.context, request.metadata());
            tunnel.ok_or_else(|| self.context.not_leader())?
        } else {
            self.inbox.clone()
        };
        let mut partitioned = self.context.nodes_partitioned.subscribe();
        if *partitioned.borrow_and_update() {
            return Err(Status::unavailable(
                "a failpoint disconnects nodes from this master",
            ));
        }
        let permit = Arc::clone(&self.open).try_acquire_owned().map_err(|_| {
            let error =
                format!("the limit of {SUBSCRIPTIONS_MAX} subscriptions is reached: retry later");
            Refusal::new(Reason::Overloaded, error)
                .retry_after(OVERLOADED_RETRY)
                .to_status()
        })?;
        let (caller, mut frames) = (Caller::of(&request), request.into_inner());
        // A caller that sends nothing would otherwise hold its permit forever.
        let first = tokio::time::timeout(OPEN_TIMEOUT, frames.message()).await;
        let first = first
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the first frame"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let NodeFrame::Open(open) = parse(first)? else {
            let error = "the first frame of a subscription must be `open`";
            return Err(Status::invalid_argument(error));
        };
        // Reports are the evidence for removals, so no node may report in the name of another.
        check_sender(&caller, open.node)?;
        self.context.check_cluster(open.cluster)?;
        self.check_level(&open)?;
        let node = open.node;
        if caller.is_tls() {
            self.context.node_tables(|tables| tables.expect(node));
        }
        let id = self.context.next_subscription();
        let (out, incoming) = mpsc::channel(FRAMES_MAX);
        // Only the leader task keeps the stream open, so it ends when the task drops the node.
        let weak = out.downgrade();
        let opened = inbox.send(LeaderEvent::Opened(id, open, out)).await;
        opened.map_err(|_| leader_gone())?;
        let stopped = self.context.stopped();
        tokio::spawn(async move {
            let error = tokio::select! {
                error = listen(&mut frames, id, node, &inbox) => error,
                () = stopped => Status::unavailable("the master is shutting down"),
                _ = partitioned.wait_for(|on| *on) => Status::unavailable("a failpoint disconnects nodes from this master"),
            };
            tracing::debug!(%node, why = %error, "subscription ended");
            // Wait for space in the inbox: this event must not be lost.
            let _ = inbox.send(LeaderEvent::Closed(id, node)).await;
            if let Some(out) = weak.upgrade() {
                let _ = out.try_send(Err(error));
            }
            drop(permit);
        });
        let frames: Self::SubscribeStream = Box::pin(ReceiverStream::new(incoming));
        let mut response = Response::new(frames);
        if is_relayed {
            // This makes the node try the leader itself again from time to time.
            response
                .metadata_mut()
                .insert(RELAYED, MetadataValue::from_static("1"));
        }
        Ok(response)
    }

    async fn fetch_config(
        &self,
        request: Request<wire::FetchConfigRequest>,
    ) -> Result<Response<wire::FetchConfigResponse>, Status> {
        let claimed = NodeId::new(request.get_ref().node_id);
        check_sender(&Caller::of(&request), claimed)?;
        self.context
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        let state = self.context.state();
        // The backup's chains may list members that have been removed since.
        if state.frozen().is_some() {
            let reason = "the masters were restored and are waiting for the nodes: keep the current \
             config, and retry later";
            return Err(Status::unavailable(reason));
        }
        let Some(config) = state.config() else {
            return Err(Status::unavailable(
                "the cluster is not created yet: retry later",
            ));
        };
        let reply = wire::FetchConfigResponse {
            config: Some((&**config).into()),
        };
        if self.fetches.allows(reply.encoded_len()) {
            return Ok(Response::new(reply));
        }
        let reason =
            "too many nodes are fetching the full config: retry later, or fix the snapshot store";
        Err(Refusal::new(Reason::Overloaded, reason)
            .retry_after(OVERLOADED_RETRY)
            .to_status())
    }
}

impl ControlService {
    /// Rejects a node that does not support the cluster's protocol level, such as one that was
    /// downgraded.
    fn check_level(&self, open: &NodeOpen) -> Result<(), Status> {
        let level = self.context.state().config().map(|config| config.level);
        let who = format!("node {}", open.node);
        let checked = self
            .speaks
            .check(level.unwrap_or_default(), who, &open.speaks);
        checked.map_err(|error| Refusal::new(Reason::Invalid, error.to_string()).to_status())
    }
}

/// Returns the status for a subscription whose leader task, or whose tunnel to it, has ended.
fn leader_gone() -> Status {
    Status::unavailable("this master is shutting down, or has lost the leader")
}

fn check_sender(caller: &Caller, claimed: NodeId) -> Result<(), Status> {
    let checked = caller.check_is(&Identity::Node(claimed));
    checked.map_err(|refusal| refusal.to_status())
}

fn parse(frame: wire::NodeFrame) -> Result<NodeFrame, Status> {
    NodeFrame::try_from(frame).map_err(|error: ParseError| Refusal::from(error).to_status())
}

/// Forwards frames to the leader task until the stream ends. Returns the reason for the end.
async fn listen(
    frames: &mut Streaming<wire::NodeFrame>,
    id: SubscriptionId,
    node: NodeId,
    inbox: &mpsc::Sender<LeaderEvent>,
) -> Status {
    loop {
        let frame = match frames.message().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Status::ok("the node closed the stream"),
            Err(error) => return error,
        };
        let event = match parse(frame) {
            Ok(NodeFrame::Open(_)) => {
                return Status::invalid_argument("`open` is allowed only as the first frame");
            }
            Ok(frame) => LeaderEvent::Frame(id, node, frame),
            Err(error) => {
                tracing::warn!(%node, why = %error, "invalid frame from node");
                return error;
            }
        };
        if inbox.send(event).await.is_err() {
            return leader_gone();
        }
    }
}
