//! An accepted connection after its handshake, as the servers see it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use catena_proto::access::Rule;
use catena_proto::errors::{Reason, Refusal};
use catena_security::{Caller, Port, Presented, Security};
use catena_shares::load::Remote;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::codegen::http::HeaderMap;
use tonic::transport::server::Connected;

use crate::accept::registry;
use crate::accept::socket::{Activity, Socket};
use crate::stream::Stream;

/// Maximum calls of an unauthenticated connection, which can only be health probes. Each call costs
/// a task and buffers, but the caller only a few bytes.
const ANONYMOUS_CALLS_MAX: usize = 32;

/// The request extension through which a call finds its connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(crate) activity: Arc<Activity>,
    pub(crate) is_overflow: bool,
    pub(crate) presented: Presented,
    pub(crate) state: Arc<Mutex<Authentication>>,
}

/// Returns the connection on which a call with these extensions has arrived.
#[must_use]
pub fn remote_of(extensions: &tonic::Extensions) -> Option<Remote> {
    let connection = extensions.get::<ConnectionInfo>();
    connection.map(|info| info.activity.remote())
}

/// The authentication state that a connection shares with its calls.
#[derive(Debug, Default)]
pub(crate) struct Authentication {
    /// The last caller with valid credentials, and the revision at which they were valid.
    pub(super) last: Option<(Caller, u64)>,
    /// Number of calls that were admitted while the connection was unauthenticated.
    anonymous_calls: usize,
}

impl ConnectionInfo {
    /// Checks a request against `rule`. The first one with valid credentials also authenticates
    /// its connection.
    pub(crate) fn admit(
        &self,
        security: &Security,
        rule: Rule,
        headers: &HeaderMap,
    ) -> Result<Caller, Refusal> {
        let revision = security.revision();
        let caller = security.admit(&self.presented, rule, headers)?;
        if caller.identity().is_some() {
            self.mark_authenticated(&caller, revision);
        } else if self.activity.is_on_probation() {
            let mut state = self.state.lock();
            state.anonymous_calls += 1;
            if state.anonymous_calls > ANONYMOUS_CALLS_MAX {
                let why = "too many calls without credentials: open a new connection";
                return Err(Refusal::new(Reason::Overloaded, why));
            }
        }
        Ok(caller)
    }

    /// Lifts the limits of an unauthenticated connection, until `caller` is revoked.
    pub(crate) fn mark_authenticated(&self, caller: &Caller, revision: u64) {
        let mut state = self.state.lock();
        state.last = Some((caller.clone(), revision));
        self.activity.mark_authenticated();
    }
}

/// The protocol of a connection to the gRPC port.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Http,
    Link,
    Pipe,
}

/// An accepted connection. A writer must flush; see [`Stream`].
#[derive(Debug)]
pub struct Connection {
    stream: Stream<Socket>,
    security: Security,
    port: Port,
    presented: Presented,
    state: Arc<Mutex<Authentication>>,
    protocol: Protocol,
    /// True if the connection counts toward the metric of plaintext connections.
    is_counted: bool,
    /// The bytes that [`Self::poll_starts_with`] has read, which the next reads return.
    opening: Vec<u8>,
}

impl Connection {
    pub(crate) fn new(
        mut stream: Stream<Socket>,
        security: Security,
        port: Port,
        presented: Presented,
        protocol: Protocol,
    ) -> Self {
        if security.is_trusted(&presented) {
            stream.socket_mut().mark_authenticated();
        }
        let is_counted = port != Port::Http && presented == Presented::Plaintext;
        if is_counted {
            security.metrics().plaintext_connections.inc();
        }
        let connection = Self {
            stream,
            security,
            port,
            presented,
            state: Arc::default(),
            protocol,
            is_counted,
            opening: Vec::new(),
        };
        if let Presented::Certificate(_) = connection.presented {
            // A valid certificate authenticates the connection as a call would. The rule admits
            // everyone, so there is no error.
            let info = connection.connect_info();
            let _ = info.admit(&connection.security, Rule::Open, &HeaderMap::new());
        }
        registry::add(connection.connect_info());
        connection
    }

    /// Returns the connection's number, and the address of its other end.
    #[must_use]
    pub fn remote(&self) -> Remote {
        self.stream.socket().activity().remote()
    }

    /// Limits the connection like a new one if its last credentials have been revoked. It then has
    /// time to deliver the refusals, and closes unless a call brings valid ones. An idle connection
    /// is checked when it receives the response to a ping.
    pub(crate) fn check_revocation(&mut self) {
        let (mut state, revision) = (self.state.lock(), self.security.revision());
        let is_revoked = |(caller, valid_at): &mut (Caller, u64)| {
            std::mem::replace(valid_at, revision) != revision && caller.is_revoked()
        };
        if state.last.take_if(is_revoked).is_some() {
            self.stream
                .socket_mut()
                .mark_revoked(&self.security, self.port);
        }
    }

    /// Returns true if the connection carries the link protocol between nodes, and not HTTP/2.
    #[must_use]
    pub const fn is_link(&self) -> bool {
        matches!(self.protocol, Protocol::Link)
    }

    /// Returns true if the connection carries one pipe, and not HTTP/2.
    #[must_use]
    pub const fn is_pipe(&self) -> bool {
        matches!(self.protocol, Protocol::Pipe)
    }

    /// Returns true if the input starts with `prefix`, and consumes nothing. It waits only while
    /// the bytes so far match. Call it before the first read.
    pub(crate) fn poll_starts_with(
        &mut self,
        context: &mut Context<'_>,
        prefix: &[u8],
    ) -> Poll<io::Result<bool>> {
        while self.opening.len() < prefix.len() && prefix.starts_with(&self.opening) {
            let mut byte = [0];
            let mut into = ReadBuf::new(&mut byte);
            ready!(self.poll_receive(context, &mut into))?;
            if into.filled().is_empty() {
                break;
            }
            self.opening.push(byte[0]);
        }
        Poll::Ready(Ok(self.opening == prefix))
    }

    fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.presented != Presented::Plaintext {
            self.check_revocation();
        }
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        let bytes = into.filled().len() - before;
        self.stream.socket_mut().count_opening_bytes(bytes);
        Poll::Ready(Ok(()))
    }

    pub(crate) const fn is_tls(&self) -> bool {
        self.stream.is_tls()
    }

    pub(crate) const fn security(&self) -> &Security {
        &self.security
    }

    /// Checks that a link comes from a node, as the server does for a `Chain.Link` call.
    ///
    /// # Errors
    /// The reason to send to the other end.
    pub fn admit_link(&self) -> Result<Caller, Refusal> {
        let connection = self.connect_info();
        connection.admit(&self.security, Rule::Node, &HeaderMap::new())
    }

    /// Exempts the connection from its deadline and from eviction: it carries a peer's stream,
    /// which has its own keepalive.
    pub fn mark_as_peer(&mut self) {
        self.stream.socket_mut().mark_as_peer();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        registry::remove(self.remote().connection);
        if self.is_counted {
            self.security.metrics().plaintext_connections.dec();
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        let socket = self.stream.socket();
        ConnectionInfo {
            activity: Arc::clone(socket.activity()),
            is_overflow: socket.is_overflow(),
            presented: self.presented.clone(),
            state: Arc::clone(&self.state),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.opening.is_empty() {
            return self.poll_receive(context, into);
        }
        let bytes = self.opening.len().min(into.remaining());
        into.put_slice(self.opening.drain(..bytes).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
