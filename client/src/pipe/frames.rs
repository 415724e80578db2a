//! The sending side of a pipe: a stream that the transport asks for frames when the socket is free.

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

/// Frames of one connection, for as long as it lives.
#[derive(Debug)]
pub(super) struct Frames {
    pipe: Arc<Pipe>,
    connection: u64,
    /// What the first frame says: which cluster is meant.
    opening: Option<ClusterId>,
    /// When the first frame was made.
    opened: Instant,
    gathered: bool,
}

#[allow(
    clippy::disallowed_methods,
    reason = "runtime: deadlines travel as what is left of them"
)]
fn now() -> Instant {
    Instant::now()
}

impl Frames {
    pub(super) fn new(pipe: Arc<Pipe>, cluster: ClusterId) -> Self {
        let connection = pipe.flight.lock().connection();
        Self {
            pipe,
            connection,
            opening: Some(cluster),
            opened: now(),
            gathered: false,
        }
    }
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(cluster) = this.opening.take() {
            // Sent at once and alone: a foreign cluster refuses before it is given any work.
            return Poll::Ready(Some(Frame::of(&wire::PipeRequest {
                cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
                requests: Vec::new(),
                sent_ms: Some(0),
                speaks: Some((&ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION"))).into()),
            })));
        }
        let mut flight = this.pipe.flight.lock();
        // Tasks that are ready to run get their turn first, once: their requests share the frame.
        if !this.gathered && flight.has_queued() {
            drop(flight);
            this.gathered = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        this.gathered = false;
        this.pipe.gathering.store(false, Ordering::Relaxed);
        let now = now();
        let open_for = now.saturating_duration_since(this.opened);
        flight.pack(this.connection, now, open_for, context.waker())
    }
}
