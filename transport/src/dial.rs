//! Outgoing connections to nodes and masters. If the process dials TLS, nothing is sent before the
//! other end has proved its identity, and there is no fallback to plaintext.

use std::io;
use std::task::{Context, Poll};

use catena_security::{ALPN_GRPC, ALPN_LINK, Peer, Security};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, rustls};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::dns::{self, Resolver};
use crate::stream::{Stream, buffered};

/// Opens a connection to `peer` at `addr` (`host:port`) for the link protocol.
///
/// # Errors
/// The name cannot be resolved, the connection fails, or the other end is not `peer`.
pub async fn connect_link(
    addr: &str,
    security: &Security,
    peer: Peer,
) -> io::Result<Stream<TcpStream>> {
    let socket = dns::connect_tcp(addr).await?;
    socket.set_nodelay(true)?;
    Box::pin(secure(socket, security, peer, ALPN_LINK)).await
}

/// Opens a gRPC connection to `peer`. The endpoint's connect timeout includes the TLS handshake.
///
/// # Errors
/// As [`connect_link`]. [`root_cause`] describes the error.
pub async fn connect(
    endpoint: &Endpoint,
    security: &Security,
    peer: Peer,
) -> Result<Channel, tonic::transport::Error> {
    let connector = Connector::new(endpoint, security, peer);
    endpoint.connect_with_connector(connector).await
}

/// Returns a gRPC channel to `peer` that connects when it is used, with the certificates that are
/// then in effect.
#[must_use]
pub fn lazy_channel(endpoint: &Endpoint, security: &Security, peer: Peer) -> Channel {
    endpoint.connect_with_connector_lazy(Connector::new(endpoint, security, peer))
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
