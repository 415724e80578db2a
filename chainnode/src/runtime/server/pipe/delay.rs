//! The failpoint that delays the frames of a pipe. It never triggers outside `testing` builds.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use catena_proto::time::Mono;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tonic::Streaming;

use crate::runtime::base::clock;
use crate::runtime::config::failpoints::Slowdown;

/// A frame that is being delayed, with its arrival time and its timer.
#[derive(Default)]
pub(crate) struct FrameDelay(Option<(Mono, Bytes, BoxFuture<'static, ()>)>);

impl FrameDelay {
    /// Polls for the next frame and its arrival time. Returns `None` at the end of the stream.
    pub(crate) fn poll_next(
        &mut self,
        slowdown: &Slowdown,
        inbound: &mut Streaming<Bytes>,
        context: &mut Context<'_>,
    ) -> Poll<Option<(Mono, Bytes)>> {
        if self.0.is_none() {
            let Some(Ok(frame)) = ready!(inbound.poll_next_unpin(context)) else {
                return Poll::Ready(None);
            };
            let now = clock::now();
            let Some(span) = slowdown.delay() else {
                return Poll::Ready(Some((now, frame)));
            };
            self.0 = Some((now, frame, tokio::time::sleep(span).boxed()));
        }
        if let Some((_, _, over)) = &mut self.0 {
            ready!(over.poll_unpin(context));
        }
        Poll::Ready(self.0.take().map(|(arrived, frame, _)| (arrived, frame)))
    }
}
