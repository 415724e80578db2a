//! The frame of a pipe that has arrived and is not processed yet. A failpoint can delay it, though
//! never outside `testing` builds.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use catena_proto::time::Mono;
use catena_transport::PipeRequests;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::runtime::base::clock;
use crate::runtime::config::failpoints::Slowdown;

/// An event in the requests of a pipe.
pub(crate) enum Arrival {
    /// A frame, with its arrival time.
    Frame(Mono, Bytes),
    /// The end of the requests.
    End,
}

/// The next frame.
#[derive(Default)]
pub(crate) struct FrameDelay {
    next: Option<Arrival>,
    timer: Option<BoxFuture<'static, ()>>,
}

impl FrameDelay {
    /// Polls until [`Self::take`] has a result.
    pub(crate) fn poll(
        &mut self,
        slowdown: &Slowdown,
        requests: &mut PipeRequests<'_>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        if self.next.is_none() {
            let frame = ready!(requests(context));
            let delay = frame.as_ref().and_then(|_| slowdown.delay());
            self.timer = delay.map(|span| tokio::time::sleep(span).boxed());
            self.next =
                Some(frame.map_or(Arrival::End, |frame| Arrival::Frame(clock::now(), frame)));
        }
        if let Some(timer) = &mut self.timer {
            ready!(timer.poll_unpin(context));
            self.timer = None;
        }
        Poll::Ready(())
    }

    /// Removes and returns what has arrived.
    pub(crate) const fn take(&mut self) -> Option<Arrival> {
        self.next.take()
    }
}
