//! The sending side of a pipe: a stream that the transport polls for a frame whenever it can write.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::codec::Frame;
use catena_proto::ids::ClusterId;
use catena_proto::level::ProtocolRange;
use catena_proto::wire;
use tokio::time::Instant;
use tokio_stream::Stream;

use super::Pipe;

/// The outgoing frames of one connection.
#[derive(Debug)]
pub(super) struct Frames {
    pipe: Arc<Pipe>,
    connection: u64,
    /// The cluster ID for the first frame; `None` once it is sent.
    opening: Option<ClusterId>,
    /// The time at which the pipe was opened.
    opened: Instant,
    yielded: bool,
}

#[allow(
    clippy::disallowed_methods,
    reason = "runtime: deadlines are sent as remaining time"
)]
fn now() -> Instant {
    Instant::now()
}

impl Frames {
    pub(super) fn new(pipe: Arc<Pipe>, cluster: ClusterId) -> Self {
        let connection = pipe.in_flight.lock().connection();
        Self {
            pipe,
            connection,
            opening: Some(cluster),
            opened: now(),
            yielded: false,
        }
    }

    /// Makes the next poll pack a frame without waiting for further requests.
    pub(super) const fn skip_yield(&mut self) {
        self.yielded = true;
    }
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(cluster) = this.opening.take() {
            // The first frame has no requests, so a node of another cluster rejects it before any
            // work is sent.
            return Poll::Ready(Some(Frame::of(&wire::PipeRequest {
                cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
                requests: Vec::new(),
                sent_ms: Some(0),
                speaks: Some((&ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION"))).into()),
            })));
        }
        let mut in_flight = this.pipe.in_flight.lock();
        // Yield once, so that runnable tasks can add their requests to this frame.
        if !this.yielded && in_flight.expects_more() {
            drop(in_flight);
            this.yielded = true;
            this.pipe.busy.store(true, Ordering::Relaxed);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        this.yielded = false;
        this.pipe.batched.store(0, Ordering::Relaxed);
        let now = now();
        let open_for = now.saturating_duration_since(this.opened);
        in_flight.pack(this.connection, now, open_for, context.waker())
    }
}
