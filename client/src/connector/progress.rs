//! Distinguishes a response that arrives slowly from one that does not arrive.

#![allow(clippy::disallowed_methods, reason = "runtime: timeouts")]

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;

use crate::limits::READ_ATTEMPT_TIMEOUT;

/// A flag that each part of a response sets.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<AtomicBool>);

impl Progress {
    /// Makes a [`Channel`](super::Channel) report the response to `request` here.
    pub(crate) fn track<T>(&self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        request.extensions_mut().insert(self.clone());
        request
    }

    pub(super) fn observe(self, body: Body) -> Body {
        Body::new(Observed(body, self))
    }

    /// Waits for `work`, unless no part of the response arrives during a whole `span`.
    pub(crate) async fn unless_silent<T>(
        &self,
        span: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = std::pin::pin!(work);
        loop {
            self.0.store(false, Ordering::Relaxed);
            let done = timeout_at(Instant::now() + span, &mut work).await.ok();
            if done.is_some() || !self.0.load(Ordering::Relaxed) {
                return done;
            }
        }
    }

    /// Waits for `work` until `until`, and beyond that, up to `limit`, while the response arrives.
    pub(crate) async fn wait<T>(
        &self,
        mut until: Instant,
        limit: Instant,
        mut work: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        loop {
            self.0.store(false, Ordering::Relaxed);
            if let Ok(done) = timeout_at(until, &mut work).await {
                return Some(done);
            }
            if until >= limit || !self.0.load(Ordering::Relaxed) {
                return None;
            }
            until = limit.min(Instant::now() + READ_ATTEMPT_TIMEOUT);
        }
    }
}

struct Observed(Body, Progress);

impl http_body::Body for Observed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(context));
        self.1.0.store(true, Ordering::Relaxed);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}
