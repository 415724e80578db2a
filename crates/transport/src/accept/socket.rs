//! An accepted socket that closes when its deadline passes or its pool evicts it. Until it has
//! authenticated, it is also limited in time and bytes.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use catena_security::{Port, Security};
use catena_shares::Share;
use catena_shares::load::Remote;
use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::accept::pool::Slot;

/// Time limit for the HTTP/2 preface. After the preface, the server's pings take over.
pub(crate) const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the HTTP/2 preface and the first frame header.
const OPENING_BYTES: usize = 24 + 9;
/// Idle time after which an overflow connection is closed, and the retry delay of its refusals.
pub(crate) const OVERFLOW_IDLE_MAX: Duration = Duration::from_secs(1);
/// Lifetime of a connection to the HTTP port. A scraper gives up sooner.
const HTTP_LIFETIME: Duration = Duration::from_secs(15);
/// Time limit for authenticating, including the TLS handshake.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which an etcd client's password waits to be checked, and that its connection gets on
/// top. After a restart, all users need a hash at once, and some clients never repeat a login.
pub(crate) const LOGIN_WAIT_MAX: Duration = Duration::from_secs(30);
/// Bytes read before authentication: enough for a handshake with a long certificate chain, and the
/// headers of the first call.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// Further bytes for a Redis client, which may send its token and its first commands in one TLS
/// record. A record is decrypted only once it is complete.
const TLS_RECORD_BYTES_MAX: usize = 18 << 10;
/// Time left to a connection that has used up its bytes. They may include a valid token that has
/// not been checked yet, followed by a large request.
const UNAUTHENTICATED_GRACE: Duration = Duration::from_secs(2);

/// The activity on one connection. Its calls update it, and its pool reads it to choose a
/// connection to evict.
#[derive(Debug)]
pub(crate) struct Activity {
    /// The number of the connection in this process, from 1.
    pub(crate) number: u64,
    address: SocketAddr,
    /// Counts the connection for the user of its first client call.
    pub(crate) user_share: OnceLock<Share>,
    accepted: Instant,
    /// Milliseconds from `accepted` until the connection got its permits.
    waited_ms: AtomicU64,
    /// Number of calls in flight.
    calls: AtomicUsize,
    /// Number of calls in flight that come from peers.
    peer_calls: AtomicUsize,
    /// End of the last call, in milliseconds since the connection got its permits.
    last_call_ms: AtomicU64,
    evicted: AtomicBool,
    /// True while a connection to a process with TLS has not authenticated.
    on_probation: AtomicBool,
    /// True if an etcd client has sent a password since the connection's probation began.
    is_logging_in: AtomicBool,
    /// True once the first byte has arrived.
    has_sent: AtomicBool,
    /// Wakes the connection's task on eviction and on authentication.
    waker: AtomicWaker,
}

impl Activity {
    #[cfg(test)]
    pub(crate) fn new() -> Self {
        Self::of_client(([127, 0, 0, 1], 1).into())
    }

    pub(crate) fn of_client(address: SocketAddr) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        Self {
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            address,
            user_share: OnceLock::new(),
            accepted: Instant::now(),
            waited_ms: AtomicU64::new(0),
            calls: AtomicUsize::new(0),
            peer_calls: AtomicUsize::new(0),
            last_call_ms: AtomicU64::new(0),
            evicted: AtomicBool::new(false),
            on_probation: AtomicBool::new(false),
            is_logging_in: AtomicBool::new(false),
            has_sent: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    pub(crate) const fn remote(&self) -> Remote {
        Remote {
            connection: self.number,
            address: self.address,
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
        let waited = Duration::from_millis(self.waited_ms.load(Ordering::Relaxed));
        self.accepted.elapsed().saturating_sub(waited)
    }

    /// Sets the age to zero, so that the wait for a permit does not count as idle time.
    pub(crate) fn restart_clock(&self) {
        let waited_ms = u64::try_from(self.accepted.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.waited_ms.store(waited_ms, Ordering::Relaxed);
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

    /// Lifts the limits of an unauthenticated connection.
    pub(crate) fn mark_authenticated(&self) {
        if self.on_probation.swap(false, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Gives an unauthenticated connection the time that its password may have to wait.
    pub(crate) fn begin_login(&self) {
        self.is_logging_in.store(true, Ordering::Release);
    }

    pub(crate) fn mark_unauthenticated(&self) {
        self.is_logging_in.store(false, Ordering::Release);
        self.on_probation.store(true, Ordering::Release);
    }

    pub(crate) fn is_on_probation(&self) -> bool {
        self.on_probation.load(Ordering::Acquire)
    }

    pub(crate) fn has_sent(&self) -> bool {
        self.has_sent.load(Ordering::Relaxed)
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
    /// Never closes: the pools of Redis clients keep connections idle for hours.
    Unlimited,
}

/// The limits of a connection that has not authenticated.
#[derive(Debug)]
pub(crate) struct Probation {
    security: Security,
    /// The permit of the pool of unauthenticated connections. A revoked connection has none.
    _slot: Option<Slot>,
    bytes_left: usize,
    deadline: Pin<Box<Sleep>>,
    /// True once the deadline includes [`LOGIN_WAIT_MAX`].
    is_extended: bool,
}

impl Probation {
    pub(crate) fn new(
        security: &Security,
        port: Port,
        activity: &Activity,
        slot: Option<Slot>,
    ) -> Self {
        activity.mark_unauthenticated();
        security.metrics().unauthenticated_connections.inc();
        Self {
            security: security.clone(),
            _slot: slot,
            bytes_left: match port {
                Port::Grpc | Port::Http => UNAUTHENTICATED_BYTES_MAX,
                Port::Resp => UNAUTHENTICATED_BYTES_MAX + TLS_RECORD_BYTES_MAX,
            },
            deadline: Box::pin(tokio::time::sleep(UNAUTHENTICATED_TIMEOUT)),
            is_extended: false,
        }
    }

    /// Returns true if the time is up. Otherwise registers a wakeup for when it is.
    fn has_expired(&mut self, activity: &Activity, context: &mut Context<'_>) -> bool {
        let may_wait = activity.is_logging_in.load(Ordering::Acquire) && self.bytes_left > 0;
        if may_wait && !std::mem::replace(&mut self.is_extended, true) {
            let end = self.deadline.deadline() + LOGIN_WAIT_MAX;
            self.deadline.as_mut().reset(end);
        }
        self.deadline.as_mut().poll(context).is_ready()
    }

    /// Reads no more than the bytes that are left. The caller has registered for the deadline and
    /// for authentication, which are the only wakeups once they are used up.
    fn poll_read(
        &mut self,
        stream: &mut TcpStream,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes_left == 0 {
            return Poll::Pending;
        }
        let bytes_max = self.bytes_left.min(into.remaining());
        let mut limited = ReadBuf::new(into.initialize_unfilled_to(bytes_max));
        ready!(Pin::new(stream).poll_read(context, &mut limited))?;
        let bytes = limited.filled().len();
        into.advance(bytes);
        self.bytes_left -= bytes;
        if self.bytes_left == 0 {
            let end = self.deadline.deadline();
            let end = end.min(Instant::now() + UNAUTHENTICATED_GRACE);
            self.deadline.as_mut().reset(end);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Probation {
    fn drop(&mut self) {
        self.security.metrics().unauthenticated_connections.dec();
    }
}

/// An admitted socket, below TLS.
#[derive(Debug)]
pub(crate) struct Socket {
    /// The socket. Declared before `slot`, so that it is closed before its permit is returned.
    stream: TcpStream,
    slot: Slot,
    lifetime: Lifetime,
    /// The timer that closes the connection; `None` once it has no deadline any more.
    deadline: Option<Pin<Box<Sleep>>>,
    /// `None` once the connection has authenticated, and if TLS is off.
    probation: Option<Probation>,
}

impl Socket {
    pub(crate) fn new(
        stream: TcpStream,
        slot: Slot,
        lifetime: Lifetime,
        probation: Option<Probation>,
    ) -> Self {
        let timeout = match lifetime {
            Lifetime::Opening { .. } => Some(OPENING_TIMEOUT),
            Lifetime::Overflow => Some(OVERFLOW_IDLE_MAX),
            Lifetime::Http => Some(HTTP_LIFETIME),
            Lifetime::Unlimited => None,
        };
        Self {
            stream,
            slot,
            lifetime,
            deadline: timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout))),
            probation,
        }
    }

    pub(crate) const fn tcp(&self) -> &TcpStream {
        &self.stream
    }

    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.slot.activity
    }

    pub(crate) const fn is_overflow(&self) -> bool {
        matches!(self.lifetime, Lifetime::Overflow)
    }

    /// Lifts the limits of an unauthenticated connection, and frees its permit at once.
    pub(crate) fn mark_authenticated(&mut self) {
        self.slot.activity.mark_authenticated();
        self.probation = None;
    }

    /// Puts a connection whose credentials were revoked under the limits of a new one.
    pub(crate) fn mark_revoked(&mut self, security: &Security, port: Port) {
        self.probation = Some(Probation::new(security, port, &self.slot.activity, None));
    }

    /// Counts decrypted bytes toward the HTTP/2 preface.
    pub(crate) fn count_opening_bytes(&mut self, bytes: usize) {
        if let Lifetime::Opening { bytes_read } = &mut self.lifetime {
            *bytes_read = bytes_read.saturating_add(bytes);
            if *bytes_read >= OPENING_BYTES {
                self.deadline = None;
            }
        }
    }

    /// Waits for the first byte and leaves it unread. Returns `None` if the connection ends first.
    pub(crate) async fn peek(mut self) -> Option<(u8, Self)> {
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
        let bytes = peeked.await.ok()?;
        self.slot.activity.has_sent.store(true, Ordering::Relaxed);
        (bytes > 0).then_some((first[0], self))
    }

    /// Exempts the connection from its deadline and from eviction: it carries a peer's stream,
    /// which has its own keepalive.
    pub(crate) fn mark_as_peer(&mut self) {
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
        self.probation.take_if(|_| !activity.is_on_probation());
        if let Some(probation) = &mut self.probation
            && probation.has_expired(activity, context)
        {
            return true;
        }
        let Some(deadline) = &mut self.deadline else {
            return false;
        };
        while deadline.as_mut().poll(context).is_ready() {
            let left = match self.lifetime {
                Lifetime::Overflow => OVERFLOW_IDLE_MAX.saturating_sub(activity.idle_for()),
                Lifetime::Opening { .. } | Lifetime::Http | Lifetime::Unlimited => Duration::ZERO,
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

impl AsyncRead for Socket {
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
        match &mut this.probation {
            Some(probation) => probation.poll_read(&mut this.stream, context, into),
            None => Pin::new(&mut this.stream).poll_read(context, into),
        }
    }
}

impl AsyncWrite for Socket {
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
