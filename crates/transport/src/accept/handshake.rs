//! Protocol detection and the TLS handshake of an accepted socket. TLS and plaintext share a port,
//! and the first byte tells them apart.

use std::net::SocketAddr;
use std::sync::Arc;

use catena_proto::codec::{ALPN_PIPE, PIPE_GREETING};
use catena_security::{ALPN_LINK, Port, Presented, Security, TlsMode};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsAcceptor;

use crate::accept::connection::{Connection, Protocol};
use crate::accept::socket::Socket;
use crate::stream::{Stream, buffered};

/// The first byte of a TLS handshake record.
pub(crate) const TLS_FIRST_BYTE: u8 = 0x16;
/// The first byte of a plaintext link between nodes. HTTP/2 starts with `P`.
pub const LINK_FIRST_BYTE: u8 = b'c';

/// Opens the connections of one port.
#[derive(Debug)]
pub(crate) struct Handshakes {
    security: Security,
    port: Port,
    /// The ALPN names to offer in place of those of `port`.
    protocols: Option<&'static [&'static [u8]]>,
    /// True if something else protects plaintext connections, which then count as TLS.
    trusts_plaintext: bool,
    /// One thread for all handshakes of the port, so that a flood of them cannot occupy the
    /// workers that renew leases. The HTTP port already has a thread of its own.
    thread: Option<Runtime>,
}

impl Handshakes {
    pub(crate) fn new(security: Security, port: Port) -> Self {
        let is_needed = port != Port::Http && security.tls() != TlsMode::Off;
        let thread = is_needed.then(|| {
            // It needs no drivers: a socket and its timers belong to the runtime that accepted it.
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(1).thread_name("catena-tls").build()
        });
        let thread = thread.transpose().unwrap_or_else(|why| {
            tracing::warn!(%why, "cannot start a thread for TLS handshakes; using the workers");
            None
        });
        Self {
            security,
            port,
            protocols: None,
            trusts_plaintext: false,
            thread,
        }
    }

    pub(crate) const fn offering(mut self, protocols: &'static [&'static [u8]]) -> Self {
        self.protocols = Some(protocols);
        self
    }

    pub(crate) const fn trusting_plaintext(mut self, is_trusted: bool) -> Self {
        self.trusts_plaintext = is_trusted;
        self
    }

    /// Returns the connection, or `None` if it closes or fails its handshake.
    pub(crate) async fn open(
        self: Arc<Self>,
        socket: Socket,
        from: SocketAddr,
    ) -> Option<Connection> {
        let (first, socket) = socket.peek().await?;
        let (security, port) = (self.security.clone(), self.port);
        let Some(mut config) = security.acceptor(port).filter(|_| first == TLS_FIRST_BYTE) else {
            let protocol = match first {
                LINK_FIRST_BYTE => Protocol::Link,
                _ if first == PIPE_GREETING[0] => Protocol::Pipe,
                _ => Protocol::Http,
            };
            let presented = if self.trusts_plaintext {
                Presented::NoCertificate
            } else {
                Presented::Plaintext
            };
            return Some(Connection::new(
                Stream::plain(socket),
                security,
                port,
                presented,
                protocol,
            ));
        };
        if let Some(protocols) = self.protocols {
            let protocols = protocols.iter().map(|name| name.to_vec());
            Arc::make_mut(&mut config).alpn_protocols = protocols.collect();
        }
        let handshake = accept_tls(config.into(), socket, from, security, port);
        match &self.thread {
            Some(thread) => thread.spawn(handshake).await.ok()?,
            None => Box::pin(handshake).await,
        }
    }
}

impl Drop for Handshakes {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            thread.shutdown_background();
        }
    }
}

async fn accept_tls(
    acceptor: TlsAcceptor,
    socket: Socket,
    from: SocketAddr,
    security: Security,
    port: Port,
) -> Option<Connection> {
    let accepted = acceptor.accept(buffered(socket)).await;
    let stream = accepted
        .map_err(|why| security.record_handshake_failure(from, why))
        .ok()?;
    let session = stream.get_ref().1;
    let protocol = match session.alpn_protocol() {
        Some(ALPN_LINK) => Protocol::Link,
        Some(ALPN_PIPE) => Protocol::Pipe,
        _ => Protocol::Http,
    };
    let presented = security.identify(session.peer_certificates());
    let peer = match &presented {
        Presented::Certificate(holder) if holder.identity.is_process() => {
            // One that is already revoked stays connected, so that its calls get the reason.
            let mut peer = security.watch_peer(holder.clone());
            peer.check().is_ok().then_some(peer)
        }
        _ => None,
    };
    let stream = Stream::tls(stream.into(), peer);
    Some(Connection::new(stream, security, port, presented, protocol))
}
