//! A node's port for Redis clients: connection limits, TLS and credentials. It parses no command,
//! and knows of the protocol only how to refuse a connection.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use catena_proto::access::Rule;
use catena_proto::errors::{Reason, Refusal};
use catena_security::{AuthMode, Caller, Port, Presented, Security, TlsMode};
use catena_shares::load::Remote;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpListener;
use tonic::codegen::http::HeaderMap;
use tonic::transport::server::Connected;

use super::changes;
use crate::accept::connection::{Connection, ConnectionInfo};
use crate::accept::handshake::{Handshakes, TLS_FIRST_BYTE};
use crate::accept::listener::Listener;
use crate::accept::pool::Pool;
use crate::accept::socket::Socket;
use crate::server::wrong_port::{GRPC_OPENING, refuse_grpc};

/// TCP keepalive is the only way to find a dead client, because a server may not ping. It frees the
/// permit after about a minute and a half, and keeps the entries of NAT gateways alive.
pub(crate) const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// The exact words of Redis, which its clients recognize.
const FULL: &str = "-ERR max number of clients reached\r\n";
const TLS_REQUIRED: &str = "-ERR this port requires TLS, but the connection is plaintext: connect \
    with TLS and the cluster's CA certificate\r\n";
const TLS_OFF: &str = "-ERR TLS is off on this node: connect in plaintext\r\n";

/// The connection limits of the port.
#[derive(Clone, Copy, Debug)]
pub struct RespLimits {
    /// Maximum connections that are served.
    pub clients_max: usize,
    /// Maximum further connections, which are open only to receive their refusal.
    pub rejected_max: usize,
}

/// The server behind the port.
pub trait RespService: Send + Sync {
    /// Returns the task that serves a connection.
    fn serve(
        &self,
        connection: RespConnection,
        from: Remote,
        login: Login,
    ) -> BoxFuture<'static, ()>;

    /// Counts a connection beyond [`RespLimits::clients_max`].
    fn record_rejection(&self);

    /// Returns true if clients may connect and send their passwords without TLS.
    #[doc(hidden)]
    fn accepts_plaintext_passwords(&self) -> bool {
        false
    }
}

/// Accepts connections until the future is dropped, and serves each in a task of its own.
#[inline(never)]
pub fn serve_resp(
    socket: TcpListener,
    limits: RespLimits,
    security: &Security,
    service: Arc<dyn RespService>,
) -> BoxFuture<'static, ()> {
    let listener = Listener::new(socket, Port::Resp, Pool::new(limits.clients_max), security)
        .with_overflow(Pool::new(limits.rejected_max));
    let handshakes = Handshakes::new(security.clone(), Port::Resp);
    let port = Arc::new(RespPort {
        handshakes: Arc::new(handshakes.trusting_plaintext(service.accepts_plaintext_passwords())),
        security: security.clone(),
        service,
    });
    Box::pin(async move {
        loop {
            let (socket, from) = listener.admit().await;
            let port = Arc::clone(&port);
            // Bounded by the pools: each connection holds a permit.
            tokio::spawn(async move {
                if let Some(serving) = Box::pin(port.open(socket, from)).await {
                    serving.await;
                }
            });
        }
    })
}

struct RespPort {
    handshakes: Arc<Handshakes>,
    security: Security,
    service: Arc<dyn RespService>,
}

impl RespPort {
    /// Returns the task that serves a connection, or `None` if it has ended or was refused.
    async fn open(&self, socket: Socket, from: SocketAddr) -> Option<BoxFuture<'static, ()>> {
        let (security, is_rejected) = (&self.security, socket.is_overflow());
        let has_tls = security.tls() != TlsMode::Off;
        if is_rejected {
            self.service.record_rejection();
        }
        if is_rejected && !has_tls {
            return refuse(socket, FULL).await;
        }
        // It fails only if the connection has already ended.
        let _ = SockRef::from(socket.tcp()).set_tcp_keepalive(&KEEPALIVE);
        let (first, socket) = socket.peek().await?;
        if first == TLS_FIRST_BYTE && !has_tls {
            security.record_handshake_failure(from, "TLS is off on this node");
            return refuse(socket, TLS_OFF).await;
        }
        let connection = Arc::clone(&self.handshakes).open(socket, from).await?;
        let info = connection.connect_info();
        if is_rejected {
            return refuse(connection, FULL).await;
        }
        let mut connection = RespConnection::new(connection, security);
        if connection.starts_with(GRPC_OPENING).await.ok()? {
            return Some(Box::pin(refuse_grpc(connection)));
        }
        if info.presented == Presented::Plaintext
            && (security.admit(&info.presented, Rule::Data, &HeaderMap::new())).is_err()
        {
            return refuse(connection, TLS_REQUIRED).await;
        }
        let (from, login) = (info.activity.remote(), Login::new(security, info));
        Some(self.service.serve(connection, from, login))
    }
}

/// Sends an error and closes the connection. Closing a socket with unread input would reset it and
/// could discard the error, so the input is read first, for as long as the limits allow.
async fn refuse<T>(mut stream: impl AsyncRead + AsyncWrite + Unpin, error: &str) -> Option<T> {
    /// Input that is discarded at most: a first pipeline of commands.
    const DISCARDED_BYTES_MAX: u64 = 64 << 10;
    /// Time for the client to read the error and close its end.
    const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
    stream.write_all(error.as_bytes()).await.ok()?;
    stream.shutdown().await.ok()?;
    let mut input = tokio::io::AsyncReadExt::take(stream, DISCARDED_BYTES_MAX);
    let mut sink = tokio::io::sink();
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut input, &mut sink)).await;
    None
}

/// An admitted connection of a Redis client. A writer must flush.
pub struct RespConnection {
    connection: Connection,
    /// Wakes the connection after a change of the table; `None` unless authorization is enforced.
    /// Nothing else would, because the protocol has no pings.
    changes: Option<BoxStream<'static, ()>>,
}

impl RespConnection {
    fn new(connection: Connection, security: &Security) -> Self {
        Self {
            connection,
            changes: (security.auth() == AuthMode::Enforce).then(|| changes(security)),
        }
    }

    /// Returns true if the input starts with `prefix`; see [`Connection::poll_starts_with`].
    async fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        poll_fn(|context| {
            self.poll(context, |mut stream, context| {
                stream.poll_starts_with(context, prefix)
            })
        })
        .await
    }

    /// Polls the connection. While it waits, each change of the table checks its credentials.
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        mut poll: impl FnMut(Pin<&mut Connection>, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        loop {
            let polled = poll(Pin::new(&mut self.connection), context);
            let changes = self.changes.as_mut().filter(|_| polled.is_pending());
            if changes
                .is_none_or(|changes| changes.poll_next_unpin(context) != Poll::Ready(Some(())))
            {
                return polled;
            }
            self.connection.check_revocation();
        }
    }
}

impl fmt::Debug for RespConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection.fmt(f)
    }
}

// Without `inline(never)`, the binary's unoptimized crate could compile its own copy of these.
impl AsyncRead for RespConnection {
    #[inline(never)]
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_read(context, into))
    }
}

impl AsyncWrite for RespConnection {
    #[inline(never)]
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(context, |stream, context| stream.poll_write(context, bytes))
    }

    #[inline(never)]
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stream, context| stream.poll_shutdown(context))
    }
}

/// The credentials of one connection: its certificate, or the token that it sent last.
#[derive(Debug)]
pub struct Login {
    security: Security,
    connection: ConnectionInfo,
    caller: Caller,
    /// The reason why `caller` is refused, if it is.
    refusal: Option<Refusal>,
    /// The revision at which `caller` was checked.
    checked_at: Option<u64>,
}

impl Login {
    fn new(security: &Security, connection: ConnectionInfo) -> Self {
        Self {
            caller: security.caller_of_handshake(&connection.presented),
            security: security.clone(),
            connection,
            refusal: None,
            checked_at: None,
        }
    }

    /// Replaces the credentials with a token, which takes precedence over a certificate.
    ///
    /// # Errors
    /// The refusal to send. The previous credentials stay.
    pub fn authenticate(&mut self, user: Option<&[u8]>, password: &[u8]) -> Result<(), Refusal> {
        if self.connection.presented == Presented::Plaintext {
            let why = "a password is accepted only over TLS, unless the node has \
                       `plaintext_passwords`: connect with TLS, and replace this password";
            return Err(Refusal::new(Reason::Unauthenticated, why));
        }
        self.caller = self.security.admit_password(user, password)?;
        self.checked_at = None;
        self.check().map_err(Refusal::clone)
    }

    /// Forgets the token. Its revocation still closes the connection.
    pub fn reset(&mut self) {
        let presented = &self.connection.presented;
        self.caller = self.security.caller_of_handshake(presented);
        self.checked_at = None;
    }

    /// Checks the credentials, and updates [`Login::caller`]. It costs one atomic load unless the
    /// table has changed.
    ///
    /// # Errors
    /// The reason to refuse commands. [`Login::record_refusal`] counts it.
    #[inline(never)]
    pub fn check(&mut self) -> Result<(), &Refusal> {
        // Read before the check, so that a change during the check is not missed.
        let revision = self.security.revision();
        if self.checked_at.replace(revision) != Some(revision) {
            self.refusal = self.caller.renew().map(|new| self.caller = new).err();
            if self.refusal.is_none() && self.caller.identity().is_some() {
                self.connection.mark_authenticated(&self.caller, revision);
            }
        }
        self.refusal.as_ref().map_or(Ok(()), Err)
    }

    /// Returns the caller as of the last check.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Counts and logs that a command was refused for the connection's credentials.
    pub fn record_refusal(&self) {
        let _ = self.caller.recheck();
    }
}
