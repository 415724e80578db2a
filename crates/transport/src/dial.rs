//! Outgoing connections to nodes and masters. If the process dials TLS, nothing is sent before the
//! other end has proved its identity, and there is no fallback to plaintext.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use catena_security::{ALPN_GRPC, ALPN_LINK, Peer, Security};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, rustls};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{ConnectError, Status};

use crate::dns::{self, Resolver};
use crate::stream::{Stream, buffered};

/// Time for the TLS handshake, on top of the connect timeout. A kernel accepts at once, but the
/// handshake waits for the process, and for its backlog during a flood of connections.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a channel repeats the error of a slow attempt to connect. tonic fails only one
/// waiting call for each attempt, so the others would otherwise wait out one timeout each.
const FAILURE_HOLD: Duration = Duration::from_millis(50);

/// Opens a connection to `peer` at `addr` (`host:port`) for the link protocol.
///
/// # Errors
/// The name cannot be resolved, the connection fails, or the other end is not `peer`.
pub async fn connect_link(
    addr: &str,
    security: &Security,
    peer: Peer,
    connect_timeout: Duration,
) -> io::Result<Stream<TcpStream>> {
    connect_socket(addr, security, peer, ALPN_LINK, connect_timeout).await
}

/// Like [`connect_link`], for the protocol `alpn`.
pub(crate) async fn connect_socket(
    addr: &str,
    security: &Security,
    peer: Peer,
    alpn: &[u8],
    connect_timeout: Duration,
) -> io::Result<Stream<TcpStream>> {
    let socket = timeout(connect_timeout, dns::connect_within(addr, connect_timeout))
        .await
        .map_err(silent)??;
    socket.set_nodelay(true)?;
    let securing = Box::pin(secure(socket, security, peer, alpn));
    timeout(HANDSHAKE_TIMEOUT, securing).await.map_err(silent)?
}

fn silent(_: tokio::time::error::Elapsed) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the peer is not responding")
}

/// Opens a gRPC connection to `peer`.
///
/// # Errors
/// As [`connect_link`]. [`root_cause`] describes the error.
pub async fn connect(
    endpoint: &Endpoint,
    security: &Security,
    peer: Peer,
) -> Result<Channel, tonic::transport::Error> {
    let connector = Connector::new(endpoint, security, peer);
    let endpoint = connector.outlasted_by(endpoint);
    endpoint.connect_with_connector(connector).await
}

/// Returns a gRPC channel to `peer` that connects when it is used, with the certificates that are
/// then in effect.
#[must_use]
pub fn lazy_channel(endpoint: &Endpoint, security: &Security, peer: Peer) -> Channel {
    let connector = Connector::new(endpoint, security, peer);
    let endpoint = connector.outlasted_by(endpoint);
    endpoint.connect_with_connector_lazy(connector)
}

/// Returns the cause if a call on a [`lazy_channel`] failed because it got no connection. Such a
/// call was not sent and never will be. A status that a server sent has no source.
#[must_use]
pub fn connect_failure(status: &Status) -> Option<String> {
    let mut sources = std::iter::successors(status.source(), |error| (*error).source());
    let failure = sources.find(|error| error.is::<ConnectError>());
    failure.map(root_cause)
}

/// Returns the message of an error's innermost source. tonic's own message is "transport error".
#[must_use]
pub fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

async fn secure(
    socket: TcpStream,
    security: &Security,
    peer: Peer,
    alpn: &[u8],
) -> io::Result<Stream<TcpStream>> {
    let Some((config, name)) = security.connector(alpn) else {
        return Ok(Stream::plain(socket));
    };
    let connected = TlsConnector::from(config).connect(name, buffered(socket));
    let stream = connected.await.map_err(explain)?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let holder = security
        .verify_peer(chain, peer)
        .map_err(io::Error::other)?;
    Ok(Stream::tls(
        stream.into(),
        Some(security.watch_peer(holder)),
    ))
}

fn explain(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    io::Error::other(match inner {
        Some(rustls::Error::General(why)) => why.clone(),
        Some(rustls::Error::InvalidMessage(_)) => {
            "the peer does not accept TLS: set its `tls` to \"accept\" or later".to_owned()
        }
        _ => format!("the TLS handshake failed: {error}"),
    })
}

#[derive(Clone, Debug)]
struct Connector {
    tcp: HttpConnector<Resolver>,
    security: Security,
    peer: Peer,
    /// The limit on a whole attempt: name resolution, TCP and TLS.
    timeout: Duration,
    /// The end and the cause of the last slow attempt that failed.
    failure: Arc<Mutex<Option<(Instant, String)>>>,
}

impl Connector {
    fn new(endpoint: &Endpoint, security: &Security, peer: Peer) -> Self {
        let tcp = endpoint.get_connect_timeout().unwrap_or(Duration::MAX);
        Self {
            tcp: dns::connector(endpoint),
            security: security.clone(),
            peer,
            timeout: if security.dials_tls() {
                tcp.saturating_add(HANDSHAKE_TIMEOUT)
            } else {
                tcp
            },
            failure: Arc::default(),
        }
    }

    /// Returns `endpoint` with a timeout that never comes first. tonic does not report its own
    /// timeout as a [`ConnectError`].
    fn outlasted_by(&self, endpoint: &Endpoint) -> Endpoint {
        endpoint
            .clone()
            .connect_timeout(self.timeout.saturating_mul(2))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream<TcpStream>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let began = Instant::now();
        if let Some((at, why)) = &*self.failure.lock()
            && began < *at + FAILURE_HOLD
        {
            return Box::pin(std::future::ready(Err(why.clone().into())));
        }
        let (connecting, security, peer) = (self.tcp.call(uri), self.security.clone(), self.peer);
        let attempt = timeout(self.timeout, async move {
            let socket = connecting.await?.into_inner();
            let stream = secure(socket, &security, peer, ALPN_GRPC).await?;
            Ok::<_, Self::Error>(TokioIo::new(stream))
        });
        let failure = Arc::clone(&self.failure);
        Box::pin(async move {
            let result = attempt
                .await
                .unwrap_or_else(|late| Err(silent(late).into()));
            let now = Instant::now();
            if let Err(why) = &result
                && now > began + FAILURE_HOLD
            {
                *failure.lock() = Some((now, root_cause(&**why)));
            }
            result
        })
    }
}
