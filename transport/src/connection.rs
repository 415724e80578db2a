//! An accepted socket that closes when its deadline passes or its pool evicts it.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tonic::transport::server::Connected;

use crate::pool::Slot;

/// Time limit for the HTTP/2 preface. After the preface, the server's pings take over.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the HTTP/2 preface and the first frame header.
const OPENING_BYTES: usize = 24 + 9;
/// Idle time after which an overflow connection is closed, and the retry delay of its refusals.
pub(crate) const OVERFLOW_IDLE_MAX: Duration = Duration::from_secs(1);
/// Lifetime of a connection to the HTTP port. A scraper gives up sooner.
const HTTP_LIFETIME: Duration = Duration::from_secs(15);

/// The activity on one connection. Its calls update it, and its pool reads it to choose a
/// connection to evict.
#[derive(Debug)]
pub(crate) struct Activity {
    admitted: Instant,
    /// Number of calls in flight.
    calls: AtomicUsize,
    /// Number of calls in flight that come from peers.
    peer_calls: AtomicUsize,
    /// End of the last call, in milliseconds since `admitted`.
    last_call_ms: AtomicU64,
    evicted: AtomicBool,
    /// Wakes the connection's task on eviction.
    waker: AtomicWaker,
}

impl Activity {
    pub(crate) fn new() -> Self {
        Self {
            admitted: Instant::now(),
            calls: AtomicUsize::new(0),
            peer_calls: AtomicUsize::new(0),
            last_call_ms: AtomicU64::new(0),
            evicted: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    pub(crate) fn begin_call(&self, is_peer: bool) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if is_peer {
            self.peer_calls.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn end_call(&self, is_peer: bool) {
        let now_ms = u64::try_from(self.age().as_millis()).unwrap_or(u64::MAX);
        self.last_call_ms.store(now_ms, Ordering::Relaxed);
        self.calls.fetch_sub(1, Ordering::Release);
        if is_peer {
            self.peer_calls.fetch_sub(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::Acquire)
    }

    pub(crate) fn has_peer(&self) -> bool {
        self.peer_calls.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn age(&self) -> Duration {
        self.admitted.elapsed()
    }

    /// Returns the time since the last call ended; zero while one is in flight.
    pub(crate) fn idle_for(&self) -> Duration {
        if self.calls() > 0 {
            return Duration::ZERO;
        }
        let last_call = Duration::from_millis(self.last_call_ms.load(Ordering::Relaxed));
        self.age().saturating_sub(last_call)
    }

    pub(crate) fn evict(&self) {
        self.evicted.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted.load(Ordering::Acquire)
    }
}

/// The rule by which a connection closes when it is not evicted.
#[derive(Debug)]
pub(crate) enum Lifetime {
    /// Closes unless the HTTP/2 preface arrives within [`OPENING_TIMEOUT`].
    Opening { bytes_read: usize },
    /// Closes after [`OVERFLOW_IDLE_MAX`] without an admitted call.
    Overflow,
    /// Closes after [`HTTP_LIFETIME`].
    Http,
}

/// The request extension through which a call finds its connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(crate) activity: Arc<Activity>,
    pub(crate) is_overflow: bool,
}

/// An admitted connection.
#[derive(Debug)]
pub struct Connection {
    /// The socket. Declared before `slot`, so that it is closed before its permit is returned.
    stream: TcpStream,
    slot: Slot,
    lifetime: Lifetime,
    /// The timer that closes the connection; `None` once it has no deadline any more.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    pub(crate) fn new(stream: TcpStream, slot: Slot, lifetime: Lifetime) -> Self {
        let timeout = match lifetime {
            Lifetime::Opening { .. } => OPENING_TIMEOUT,
            Lifetime::Overflow => OVERFLOW_IDLE_MAX,
            Lifetime::Http => HTTP_LIFETIME,
        };
        Self {
            stream,
            slot,
            lifetime,
            deadline: Some(Box::pin(tokio::time::sleep(timeout))),
        }
    }

    /// Waits for the first byte and leaves it unread. Returns `None` if the connection ends first.
    pub async fn peek(mut self) -> Option<(u8, Self)> {
        let mut first = [0];
        let peeked = poll_fn(|context| {
            let peeked = self
                .stream
                .poll_peek(context, &mut ReadBuf::new(&mut first));
            match peeked {
                Poll::Pending if self.must_close(context) => Poll::Ready(Ok(0)),
                peeked => peeked,
            }
        });
        (peeked.await.ok()? > 0).then_some((first[0], self))
    }

    /// Exempts the connection from its deadline and from eviction: it carries a peer's stream,
    /// which has its own keepalive.
    pub fn mark_as_peer(&mut self) {
        self.deadline = None;
        self.slot.activity.begin_call(true);
    }

    /// Returns true if the connection must close. Otherwise registers a wakeup for when it must.
    fn must_close(&mut self, context: &mut Context<'_>) -> bool {
        let activity = &self.slot.activity;
        activity.waker.register(context.waker());
        if activity.is_evicted() {
            return true;
        }
        let Some(deadline) = &mut self.deadline else {
            return false;
        };
        while deadline.as_mut().poll(context).is_ready() {
            let left = match self.lifetime {
                Lifetime::Overflow => OVERFLOW_IDLE_MAX.saturating_sub(activity.idle_for()),
                Lifetime::Opening { .. } | Lifetime::Http => Duration::ZERO,
            };
            if left.is_zero() {
                return true;
            }
            deadline.as_mut().reset(Instant::now() + left);
        }
        false
    }

    /// Turns a blocked write into an error if the connection must close. The check on reads is not
    /// enough, because a server does not read while its write is blocked.
    fn unless_closed(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match written {
            Poll::Pending if self.must_close(context) => {
                Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
            }
            written => written,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            activity: Arc::clone(&self.slot.activity),
            is_overflow: matches!(self.lifetime, Lifetime::Overflow),
        }
    }
}

impl AsyncRead for Connection {
    /// Reads from the socket. A connection that must close returns end of file, as if the client
    /// had closed it.
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.must_close(context) {
            return Poll::Ready(Ok(()));
        }
        let before = into.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, into))?;
        if let Lifetime::Opening { bytes_read } = &mut this.lifetime {
            *bytes_read = bytes_read.saturating_add(into.filled().len() - before);
            if *bytes_read >= OPENING_BYTES {
                this.deadline = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.unless_closed(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.unless_closed(context, written)
    }
}
