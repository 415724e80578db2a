//! An accepted connection after its handshake, as the servers see it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use catena_proto::access::Rule;
use catena_proto::errors::Refusal;
use catena_security::{Caller, Port, Presented, Security};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::codegen::http::HeaderMap;
use tonic::transport::server::Connected;

use crate::socket::{Activity, Socket};
use crate::stream::Stream;

/// The request extension through which a call finds its connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(crate) activity: Arc<Activity>,
    pub(crate) is_overflow: bool,
    pub(crate) presented: Presented,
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
        let caller = security.admit(&self.presented, rule, headers)?;
        if caller.identity().is_some() {
            self.activity.mark_authenticated();
        }
        Ok(caller)
    }
}

/// An accepted connection. A writer must flush; see [`Stream`].
#[derive(Debug)]
pub struct Connection {
    stream: Stream<Socket>,
    security: Security,
    presented: Presented,
    is_link: bool,
    /// True if the connection counts toward the metric of plaintext connections.
    is_counted: bool,
}

impl Connection {
    pub(crate) fn new(
        mut stream: Stream<Socket>,
        security: Security,
        port: Port,
        presented: Presented,
        is_link: bool,
    ) -> Self {
        if security.is_trusted(&presented) {
            stream.socket_mut().mark_authenticated();
        }
        let is_counted = port == Port::Grpc && presented == Presented::Plaintext;
        if is_counted {
            security.metrics().plaintext_connections.inc();
        }
        Self {
            stream,
            security,
            presented,
            is_link,
            is_counted,
        }
    }

    /// Returns true if the connection carries the link protocol between nodes, and not HTTP/2.
    #[must_use]
    pub const fn is_link(&self) -> bool {
        self.is_link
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
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        let bytes = into.filled().len() - before;
        self.stream.socket_mut().count_opening_bytes(bytes);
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
