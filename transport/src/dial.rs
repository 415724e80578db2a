//! Outgoing connections to nodes and masters. If the process dials TLS, nothing is sent before the
//! other end has proved its identity, and there is no fallback to plaintext.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use catena_security::{ALPN_GRPC, ALPN_LINK, Peer, Security};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, rustls};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::dns::{self, Resolver};
use crate::stream::{Stream, buffered};

/// Time for the TLS handshake, on top of the connect timeout. A kernel accepts at once, but the
/// handshake waits for the process, and for its backlog during a flood of connections.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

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
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "the peer is not responding");
    let socket = timeout(connect_timeout, dns::connect_tcp(addr))
        .await
        .map_err(silent)??;
    socket.set_nodelay(true)?;
    let securing = Box::pin(secure(socket, security, peer, ALPN_LINK));
    timeout(HANDSHAKE_TIMEOUT, securing).await.map_err(silent)?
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
    let endpoint = with_handshake_time(endpoint, security);
    endpoint.connect_with_connector(connector).await
}

/// Returns a gRPC channel to `peer` that connects when it is used, with the certificates that are
/// then in effect.
#[must_use]
pub fn lazy_channel(endpoint: &Endpoint, security: &Security, peer: Peer) -> Channel {
    let connector = Connector::new(endpoint, security, peer);
    with_handshake_time(endpoint, security).connect_with_connector_lazy(connector)
}

/// Extends tonic's limit on the whole connector. The TCP connector keeps the original timeout.
fn with_handshake_time(endpoint: &Endpoint, security: &Security) -> Endpoint {
    match endpoint.get_connect_timeout() {
        Some(tcp) if security.dials_tls() => {
            endpoint.clone().connect_timeout(tcp + HANDSHAKE_TIMEOUT)
        }
        _ => endpoint.clone(),
    }
}

/// Returns the message of an error's innermost source. tonic's own message is "transport error".
#[must_use]
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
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
}

impl Connector {
    fn new(endpoint: &Endpoint, security: &Security, peer: Peer) -> Self {
        Self {
            tcp: dns::connector(endpoint),
            security: security.clone(),
            peer,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream<TcpStream>>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, security, peer) = (self.tcp.call(uri), self.security.clone(), self.peer);
        Box::pin(async move {
            let socket = connecting.await?.into_inner();
            Ok(TokioIo::new(
                secure(socket, &security, peer, ALPN_GRPC).await?,
            ))
        })
    }
}
