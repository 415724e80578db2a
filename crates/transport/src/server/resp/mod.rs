//! A node's port for Redis clients: connection limits, TLS and credentials. It parses no command,
//! and knows of the protocol only how to refuse a connection.

mod connection;
mod login;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::Rule;
use catena_security::{Port, Presented, Security, TlsMode};
use futures::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tonic::codegen::http::HeaderMap;
use tonic::transport::server::Connected;

pub use self::connection::RespConnection;
pub use self::login::Login;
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
        from: SocketAddr,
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
        let login = Login::new(security, info);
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
