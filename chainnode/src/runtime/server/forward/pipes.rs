//! Pipes on which a node forwards small gets and writes in batches, one per node and caller.
//!
//! They only save work. A call that finds no open pipe is forwarded as a unary call. So is one
//! that a pipe refuses for its route or size, because the receiver of a unary call follows a split.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::{FORWARDED_FOR_HEADER, FORWARDED_KEY_HEADER};
use catena_proto::call::{CallId, CallResponse};
use catena_proto::codec::{Frame, FrameCodec, PIPE_MESSAGE_BYTES_MAX, PIPE_PATH};
use catena_proto::config::{ChainConfig, NodeInfo};
use catena_proto::conversion::frames::{CallBodyRef, CallQueue, Responses, Route};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::time::Mono;
use catena_proto::wire;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::codegen::http::HeaderValue;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use super::Purpose;
use crate::runtime::base::clock;
use crate::runtime::base::grpc::mark_forwarded;
use crate::runtime::base::limits::PIPE_IN_FLIGHT_MAX;
use crate::runtime::server::unary::requester::Requester;

/// Maximum pipes of a node. Each is a call on the connection that unary calls use too.
const PIPES_MAX: usize = 128;
/// Maximum size of a pipe's unsent requests, in bytes.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// A pipe closes after between one and two such times without a call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a pipe that has failed is not opened again.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
/// Time for which gets avoid a pipe after a value was too large for it, and so was read twice.
const LARGE_VALUES_FOR: Duration = Duration::from_secs(1);

/// The receiver, its address, the headers that name the caller, and the connection.
type Key = (NodeId, String, [Option<HeaderValue>; 2], Purpose);

/// The open and opening pipes of a node.
#[derive(Clone, Default)]
pub(in crate::runtime::server) struct ForwardPipes(Arc<Mutex<BTreeMap<Key, Arc<Mutex<Pipe>>>>>);

/// One call for a pipe.
pub(in crate::runtime::server) struct PipeCall<'a> {
    pub(in crate::runtime::server) to: &'a NodeInfo,
    pub(in crate::runtime::server) cluster: ClusterId,
    pub(in crate::runtime::server) route: Route,
    pub(in crate::runtime::server) body: CallBodyRef<'a>,
    pub(in crate::runtime::server) by: &'a Requester,
    pub(super) purpose: Purpose,
}

impl PipeCall<'_> {
    const fn is_get(&self) -> bool {
        matches!(self.body, CallBodyRef::Get(..))
    }
}

impl ForwardPipes {
    /// Sends a call and returns its response. Returns `None` if the call has had no effect, and
    /// should be sent as a unary call. `connect` supplies the channel of a new pipe, and `learn`
    /// gets the route of a refusal.
    pub(in crate::runtime::server) async fn call(
        &self,
        call: PipeCall<'_>,
        connect: impl FnOnce() -> Option<Channel>,
        learn: impl FnOnce(&ChainConfig),
    ) -> Option<CallResponse> {
        let deadline = call.by.deadline;
        let pipe = self.pipe(&call, connect)?;
        let (id, response) = Pipe::submit(&pipe, &call)?;
        let _cancel = Cancel(&pipe, id);
        let refusal = match tokio::time::timeout(clock::until(deadline), response).await {
            Ok(Ok(CallResponse::Refused(refusal))) => refusal,
            Ok(response) => return response.ok(),
            Err(_) => Refusal::interrupted("the deadline passed before it responded"),
        };
        if let Some(chain) = &refusal.chain {
            learn(chain);
        }
        if refusal.reason == Reason::UseUnary {
            pipe.lock().no_gets_until = clock::now().plus(LARGE_VALUES_FOR);
        }
        let may_succeed = if refusal.indefinite {
            call.is_get()
        } else {
            matches!(
                refusal.reason,
                Reason::WrongChain | Reason::NotReady | Reason::TooStale | Reason::UseUnary
            )
        };
        let is_final = !may_succeed || clock::now() >= deadline;
        is_final.then_some(CallResponse::Refused(refusal))
    }

    /// Returns the caller's pipe. If there is none, starts to open it.
    fn pipe(
        &self,
        call: &PipeCall<'_>,
        connect: impl FnOnce() -> Option<Channel>,
    ) -> Option<Arc<Mutex<Pipe>>> {
        let mut metadata = MetadataMap::new();
        call.by.sender.forward(&mut metadata);
        let header = |name| metadata.as_ref().get(name).cloned();
        let key = (
            call.to.node,
            call.to.addr.clone(),
            [FORWARDED_FOR_HEADER, FORWARDED_KEY_HEADER].map(header),
            call.purpose,
        );
        let mut pipes = self.0.lock();
        if let Some(pipe) = pipes.get(&key) {
            return Some(Arc::clone(pipe));
        } else if pipes.len() >= PIPES_MAX {
            return None;
        }
        let (channel, pipe, all) = (connect()?, Arc::<Mutex<Pipe>>::default(), self.clone());
        pipes.insert(key.clone(), Arc::clone(&pipe));
        mark_forwarded(&mut metadata);
        let frames = Frames {
            pipe: Arc::clone(&pipe),
            opening: Some(call.cluster),
            opened: clock::now(),
            has_yielded: false,
        };
        let request = Request::from_parts(metadata, Extensions::new(), frames);
        tokio::spawn(async move {
            if let Err(why) = receive(&pipe, channel, request).await {
                Pipe::close(&pipe, &why);
                tokio::time::sleep(REOPEN_DELAY).await;
            }
            all.0.lock().remove(&key);
        });
        None
    }
}

/// Opens a pipe and delivers its responses, until it is idle or fails.
async fn receive(
    pipe: &Mutex<Pipe>,
    channel: Channel,
    request: Request<Frames>,
) -> Result<(), Status> {
    let mut client =
        tonic::client::Grpc::new(channel).max_decoding_message_size(PIPE_MESSAGE_BYTES_MAX);
    let ready = client.ready().await;
    ready.map_err(|why| Status::from_error(why.into()))?;
    let path = PathAndQuery::from_static(PIPE_PATH);
    let mut frames = client.streaming(request, path, FrameCodec).await?;
    pipe.lock().phase = Phase::Open;
    let mut idle = tokio::time::interval(IDLE_TIMEOUT);
    idle.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    idle.reset();
    let mut calls_before = 0;
    loop {
        tokio::select! {
            biased;
            frame = frames.get_mut().message() => {
                let closed = || Status::unavailable("it closed the connection");
                pipe.lock().complete(&frame?.ok_or_else(closed)?)?;
            }
            _ = idle.tick() => {
                let mut pipe = pipe.lock();
                let is_unused = std::mem::replace(&mut calls_before, pipe.calls) == pipe.calls;
                if is_unused && pipe.waiting.is_empty() {
                    pipe.stop_sending();
                    return Ok(());
                }
            }
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Opening,
    Open,
    Closed,
}

#[derive(Default)]
struct Pipe {
    phase: Phase,
    queue: CallQueue,
    waiting: BTreeMap<u64, Waiting>,
    /// The number of calls so far, which is also the ID of the last.
    calls: u64,
    sender: Option<Waker>,
    no_gets_until: Mono,
}

struct Waiting {
    deadline: Mono,
    is_sent: bool,
    /// Dropping it reports that the call was never sent.
    response: oneshot::Sender<CallResponse>,
}

/// Removes a call whose caller has stopped waiting.
struct Cancel<'a>(&'a Mutex<Pipe>, u64);

impl Drop for Cancel<'_> {
    fn drop(&mut self) {
        self.0.lock().waiting.remove(&self.1);
    }
}

impl Pipe {
    fn submit(
        pipe: &Mutex<Self>,
        call: &PipeCall<'_>,
    ) -> Option<(u64, oneshot::Receiver<CallResponse>)> {
        let mut pipe = pipe.lock();
        if pipe.phase != Phase::Open
            || pipe.queue.bytes() >= QUEUED_BYTES_MAX
            || pipe.waiting.len() >= PIPE_IN_FLIGHT_MAX / 2
            || (call.is_get() && clock::now() < pipe.no_gets_until)
        {
            return None;
        }
        pipe.calls += 1;
        let (id, (response, receiver)) = (pipe.calls, oneshot::channel());
        pipe.queue.push(CallId::new(id), call.route, call.body);
        let waiting = Waiting {
            deadline: call.by.deadline,
            is_sent: false,
            response,
        };
        pipe.waiting.insert(id, waiting);
        pipe.wake_sender();
        Some((id, receiver))
    }

    fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }

    fn complete(&mut self, frame: &Bytes) -> Result<(), Status> {
        for response in Responses::of(frame) {
            let (id, response) = response.map_err(|why| Status::internal(why.to_string()))?;
            let unreadable = |why: &dyn ToString| Refusal::interrupted(why.to_string());
            let response = response.unwrap_or_else(|why| CallResponse::Refused(unreadable(&why)));
            if let Some(waiting) = self.waiting.remove(&id.get()) {
                // The caller may have gone.
                let _ = waiting.response.send(response);
            }
        }
        Ok(())
    }

    fn stop_sending(&mut self) {
        self.phase = Phase::Closed;
        self.queue = CallQueue::default();
        self.wake_sender();
    }

    /// Fails all calls. One that was sent may have been executed, whatever `why` says.
    fn close(pipe: &Mutex<Self>, why: &Status) {
        let mut refusal = Refusal::from_status(why);
        refusal.indefinite = true;
        let mut pipe = pipe.lock();
        pipe.stop_sending();
        let waiting = std::mem::take(&mut pipe.waiting).into_values();
        for call in waiting.filter(|call| call.is_sent) {
            let _ = call.response.send(CallResponse::Refused(refusal.clone()));
        }
    }
}

/// The request frames of a pipe.
struct Frames {
    pipe: Arc<Mutex<Pipe>>,
    /// The cluster ID for the first frame; `None` once it is sent.
    opening: Option<ClusterId>,
    opened: Mono,
    has_yielded: bool,
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let this = self.get_mut();
        if let Some(cluster) = this.opening.take() {
            return Poll::Ready(Some(Frame::of(&wire::PipeRequest {
                cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
                sent_ms: Some(0),
                ..wire::PipeRequest::default()
            })));
        }
        let pipe = &mut *this.pipe.lock();
        if pipe.phase == Phase::Closed {
            return Poll::Ready(None);
        }
        // Yield once, so that other connections can add their calls to this frame.
        this.has_yielded = !this.has_yielded && pipe.queue.len() > 1;
        if this.has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let now = clock::now();
        let frame = pipe.queue.pack(now.since(this.opened), |id| {
            let call = pipe.waiting.get_mut(&id.get())?;
            call.is_sent = true;
            let left_ms = call.deadline.since(now).as_millis();
            // Zero would select the receiver's default.
            Some(u32::try_from(left_ms).unwrap_or(u32::MAX).max(1))
        });
        if frame.is_none() {
            pipe.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{DiskId, Epoch, ShardId};
    use catena_proto::op::Command;
    use futures::{FutureExt, StreamExt};

    use super::*;

    /// A write is sent again as a unary call only if it cannot have been executed.
    #[tokio::test]
    async fn only_a_write_that_was_not_sent_or_was_refused_is_repeated() {
        let by = Requester {
            deadline: clock::now().plus(Duration::from_secs(600)),
            ..Requester::of(&Request::new(()))
        };
        let to = &NodeInfo {
            node: NodeId::new(1),
            disk: DiskId::new(1),
            addr: "node:1".into(),
            http: String::new(),
            zone: String::new(),
        };
        let (pipes, pipe) = (ForwardPipes::default(), Arc::default());
        pipes.0.lock().insert(
            (to.node, to.addr.clone(), [None, None], Purpose::Calls),
            Arc::clone(&pipe),
        );
        let write = || {
            let call = PipeCall {
                to,
                cluster: ClusterId::new(1),
                route: Route {
                    shard: ShardId::new(1),
                    epoch: Epoch::new(1),
                },
                body: CallBodyRef::Command(&Command::OpenSession, None),
                by: &by,
                purpose: Purpose::Calls,
            };
            Box::pin(pipes.call(call, || None, |_| {}))
        };
        assert_eq!(write().await, None, "the pipe is not open yet");
        pipe.lock().phase = Phase::Open;
        let mut frames = Frames {
            pipe: Arc::clone(&pipe),
            opening: None,
            opened: clock::now(),
            has_yielded: false,
        };
        let [mut refused, mut sent, mut queued] = [write(), write(), write()];
        assert!((&mut refused).now_or_never().is_none() && (&mut sent).now_or_never().is_none());
        assert!(frames.next().await.is_some());
        assert!((&mut queued).now_or_never().is_none());

        let (mut frame, refusal) = (Frame::default(), Refusal::new(Reason::WrongChain, "moved"));
        let response = CallResponse::Refused(refusal.clone());
        catena_proto::conversion::frames::put_response(&mut frame, CallId::new(1), &response);
        pipe.lock().complete(&frame.to_bytes()).expect("a frame");
        Pipe::close(&pipe, &refusal.to_status());
        assert_eq!((refused.await, queued.await), (None, None));
        assert!(matches!(sent.await, Some(CallResponse::Refused(why)) if why.indefinite));
        assert!(frames.next().await.is_none());
    }
}
