//! The `Control` service: nodes' subscriptions, and whole configs for those that find no snapshot store.
//!
//! A subscription's frames go to the leader's loop, which answers on the
//! stream's own small queue: a node that does not read loses its subscription,
//! never the loop's time.

mod push_limiter;
pub(super) mod streams;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::conversion::ParseError;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::NodeId;
use catena_proto::level::ProtocolRange;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::{limits, wire};
use futures::Stream;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::push_limiter::ByteBudget;
use super::context::MasterContext;
use super::inbox::LeaderEvent;
use crate::leader::SubscriptionId;

/// Frames that wait for one node: a push, and a sign of life behind it.
const FRAMES_MAX: usize = 4;
/// The first frame comes within this time.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Subscriptions at once: every node, and its next start before the last one is found dead.
const SUBSCRIPTIONS_MAX: usize = 2 * limits::NODES_MAX;
/// Who comes too much comes again after this long.
const OVERLOADED_RETRY: Duration = Duration::from_secs(1);

/// The `Control` service of a master.
pub(crate) struct ControlService {
    context: Arc<MasterContext>,
    inbox: mpsc::Sender<LeaderEvent>,
    speaks: ProtocolRange,
    count: AtomicU64,
    open: Arc<tokio::sync::Semaphore>,
    /// For whole configs: a node boots from the snapshot store as a rule.
    fetches: ByteBudget,
}

impl ControlService {
    pub(crate) fn new(
        context: Arc<MasterContext>,
        inbox: mpsc::Sender<LeaderEvent>,
        speaks: ProtocolRange,
    ) -> Self {
        Self {
            context,
            inbox,
            speaks,
            count: AtomicU64::new(0),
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
        self.context.check_leading()?;
        let mut cut = self.context.cut_nodes.subscribe();
        if *cut.borrow_and_update() {
            return Err(Status::unavailable("a test cuts nodes off this master"));
        }
        let permit = Arc::clone(&self.open).try_acquire_owned().map_err(|_| {
            let error = format!("{SUBSCRIPTIONS_MAX} nodes are subscribed: come again later");
            Refusal::new(Reason::Overloaded, error)
                .retry_after(OVERLOADED_RETRY)
                .to_status()
        })?;
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(OPEN_TIMEOUT, frames.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no first frame came"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let NodeFrame::Open(open) = parse(first)? else {
            let error = "the first frame of a subscription must be `open`";
            return Err(Status::invalid_argument(error));
        };
        self.context.check_cluster(open.cluster)?;
        self.check_level(&open)?;
        let node = open.node;
        let id = SubscriptionId(self.count.fetch_add(1, Ordering::Relaxed));
        let (out, incoming) = mpsc::channel(FRAMES_MAX);
        // The leader's loop alone holds the stream open: when it forgets the node, the stream ends.
        let weak = out.downgrade();
        self.forward(LeaderEvent::Opened(id, open, out)).await?;
        let inbox = self.inbox.clone();
        let stopped = self.context.stopped();
        tokio::spawn(async move {
            let error = tokio::select! {
                error = listen(&mut frames, id, node, &inbox) => error,
                () = stopped => Status::unavailable("the master stops"),
                _ = cut.wait_for(|cut| *cut) => Status::unavailable("a test cuts nodes off this master"),
            };
            tracing::debug!(%node, %error, "a subscription is over");
            // A full queue is no reason to forget that it is over.
            let _ = inbox.send(LeaderEvent::Closed(id, node)).await;
            if let Some(out) = weak.upgrade() {
                let _ = out.try_send(Err(error));
            }
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(incoming))))
    }

    async fn fetch_config(
        &self,
        request: Request<wire::FetchConfigRequest>,
    ) -> Result<Response<wire::FetchConfigResponse>, Status> {
        self.context
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        let state = self.context.state();
        if state.frozen().is_some() {
            let reason = "the masters were restored and wait for the nodes: keep what you hold, and come again";
            return Err(Status::unavailable(reason));
        }
        let Some(config) = state.config() else {
            return Err(Status::unavailable(
                "the cluster is not created yet: come again",
            ));
        };
        let reply = wire::FetchConfigResponse {
            config: Some((&**config).into()),
        };
        if self.fetches.allows(reply.encoded_len()) {
            return Ok(Response::new(reply));
        }
        let reason = "too many nodes fetch whole configs: come again, or mend the snapshot store";
        Err(Refusal::new(Reason::Overloaded, reason)
            .retry_after(OVERLOADED_RETRY)
            .to_status())
    }
}

impl ControlService {
    /// A node that cannot read what the others write by now does not come back: with an older release, it was upgraded before.
    fn check_level(&self, open: &NodeOpen) -> Result<(), Status> {
        let level = self.context.state().config().map(|config| config.level);
        let who = format!("node {}", open.node);
        let checked = self
            .speaks
            .check(level.unwrap_or_default(), who, &open.speaks);
        checked.map_err(|error| Refusal::new(Reason::Invalid, error.to_string()).to_status())
    }

    async fn forward(&self, event: LeaderEvent) -> Result<(), Status> {
        self.inbox
            .send(event)
            .await
            .map_err(|_| Status::unavailable("the master stops"))
    }
}

fn parse(frame: wire::NodeFrame) -> Result<NodeFrame, Status> {
    NodeFrame::try_from(frame).map_err(|error: ParseError| Refusal::from(error).to_status())
}

/// Hands frames on until the stream ends; why it did.
async fn listen(
    frames: &mut Streaming<wire::NodeFrame>,
    id: SubscriptionId,
    node: NodeId,
    inbox: &mpsc::Sender<LeaderEvent>,
) -> Status {
    loop {
        let frame = match frames.message().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Status::ok("it was closed"),
            Err(error) => return error,
        };
        let event = match parse(frame) {
            Ok(NodeFrame::Open(_)) => {
                return Status::invalid_argument("`open` comes once, as the first frame");
            }
            Ok(frame) => LeaderEvent::Frame(id, node, frame),
            Err(error) => {
                tracing::warn!(%node, %error, "a frame of a node makes no sense");
                return error;
            }
        };
        if inbox.send(event).await.is_err() {
            return Status::unavailable("the master stops");
        }
    }
}
