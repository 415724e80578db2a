//! The listener, which gives each accepted socket a permit of a [`Pool`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use catena_security::{Port, Security, TlsMode};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::accept::connection::Connection;
use crate::accept::handshake::Handshakes;
use crate::accept::pool::{Pool, Slot, open_files_max};
use crate::accept::socket::{Activity, Lifetime, Probation, Socket};

/// Connections that the kernel queues for `accept`. Beyond it a handshake is dropped and repeated
/// a second later, which is as long as a peer's connect timeout. `somaxconn` caps it.
const BACKLOG: u32 = 4096;
/// Maximum unauthenticated connections per port. The pool evicts one within a quarter of a second,
/// so a full backlog of them delays a peer by two seconds, which `HANDSHAKE_TIMEOUT` allows for.
const UNAUTHENTICATED_MAX: usize = 512;
/// Pause after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Listens on `addr`, with room for a burst of connections.
///
/// # Errors
/// The address is in use or not this machine's.
pub fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// A listening socket with its connection limits.
#[derive(Debug)]
pub struct Listener {
    listener: TcpListener,
    port: Port,
    security: Security,
    pool: Pool,
    overflow: Option<Pool>,
    /// With TLS on, a connection also holds a permit of this small pool until it authenticates, so
    /// unauthenticated connections displace only each other.
    unauthenticated: Option<Pool>,
}

impl Listener {
    /// Admits every connection to `pool`, evicting others when it is full.
    #[must_use]
    pub fn new(listener: TcpListener, port: Port, pool: Pool, security: &Security) -> Self {
        let permits = (open_files_max() / 8).min(UNAUTHENTICATED_MAX);
        Self {
            listener,
            port,
            security: security.clone(),
            pool,
            overflow: None,
            unauthenticated: (security.tls() != TlsMode::Off).then(|| Pool::new(permits)),
        }
    }

    /// Adds an overflow pool and turns off eviction from the main pool. When the main pool is full,
    /// connections enter `overflow`, where peers and operators are served and clients get
    /// `OVERLOADED` with a retry delay.
    #[must_use]
    pub fn with_overflow(mut self, overflow: Pool) -> Self {
        self.overflow = Some(overflow);
        self
    }

    /// Returns the connections that have sent their first byte, or completed a TLS handshake. The
    /// stream never ends.
    pub fn incoming(self) -> BoxStream<'static, Connection> {
        let handshakes = Arc::new(Handshakes::new(self.security.clone(), self.port));
        let sockets =
            futures::stream::unfold(self, |this| async move { Some((this.admit().await, this)) });
        sockets
            .map(move |(socket, from)| Arc::clone(&handshakes).open(socket, from))
            // Bounded by the pools: each connection holds a permit.
            .buffer_unordered(usize::MAX)
            .filter_map(std::future::ready)
            .boxed()
    }

    pub(crate) async fn admit(&self) -> (Socket, SocketAddr) {
        let (stream, from) = accept(&self.listener).await;
        let activity = Arc::new(Activity::of_client(from));
        let probation = match &self.unauthenticated {
            Some(pool) => {
                let slot = pool.admit(&activity).await;
                Some(Probation::new(
                    &self.security,
                    self.port,
                    &activity,
                    Some(slot),
                ))
            }
            None => None,
        };
        let lifetime = match self.port {
            Port::Grpc => Lifetime::Opening { bytes_read: 0 },
            Port::Http => Lifetime::Http,
            Port::Resp => Lifetime::Unlimited,
        };
        let (slot, lifetime) = match &self.overflow {
            None => (self.pool.admit(&activity).await, lifetime),
            Some(overflow) => match self.try_admit(&activity).await {
                Some(slot) => (slot, lifetime),
                None => (overflow.admit(&activity).await, Lifetime::Overflow),
            },
        };
        (Socket::new(stream, slot, lifetime, probation), from)
    }

    /// Takes a permit of the main pool. The overflow pool serves no Redis client, so on their port
    /// unauthenticated connections must make room.
    async fn try_admit(&self, activity: &Arc<Activity>) -> Option<Slot> {
        match self.port {
            Port::Resp => self.pool.admit_over_strangers(activity).await,
            Port::Grpc | Port::Http => self.pool.try_admit(activity),
        }
    }
}

/// Returns the next connection. A failure neither ends the listener nor makes it spin.
async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    let mut logged = None;
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // Nagle's algorithm with delayed ACKs adds 40 ms per frame. A failure here only
                // costs latency.
                let _ = stream.set_nodelay(true);
                return (stream, from);
            }
            Err(why) => {
                if logged != Some(why.kind()) {
                    tracing::warn!(%why, "cannot accept a connection; retrying");
                    logged = Some(why.kind());
                }
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}
