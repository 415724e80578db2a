//! Listeners that give each accepted socket a permit of a [`Pool`].

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::Stream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::connection::{Connection, Lifetime};
use crate::pool::Pool;

/// Connections that the kernel queues for `accept`. Beyond it a handshake is dropped and repeated
/// a second later, which is as long as a peer's connect timeout. `somaxconn` caps it.
const BACKLOG: u32 = 4096;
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

/// The listener of a gRPC port.
#[derive(Debug)]
pub struct GrpcListener {
    listener: TcpListener,
    pool: Pool,
    overflow: Option<Pool>,
}

impl GrpcListener {
    /// Admits every connection to `pool`, evicting others when it is full.
    #[must_use]
    pub const fn new(listener: TcpListener, pool: Pool) -> Self {
        Self {
            listener,
            pool,
            overflow: None,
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

    /// Returns the admitted connections. The stream never ends.
    pub fn incoming(self) -> impl Stream<Item = Connection> {
        futures::stream::unfold(self, |this| async move {
            let (stream, _) = accept(&this.listener).await;
            let opening = Lifetime::Opening { bytes_read: 0 };
            let (slot, lifetime) = match &this.overflow {
                None => (this.pool.admit().await, opening),
                Some(overflow) => match this.pool.try_admit() {
                    Some(slot) => (slot, opening),
                    None => (overflow.admit().await, Lifetime::Overflow),
                },
            };
            Some((Connection::new(stream, slot, lifetime), this))
        })
    }
}

/// The listener of an HTTP port. Its connections are short-lived.
#[derive(Debug)]
pub struct HttpListener {
    listener: TcpListener,
    pool: Pool,
}

impl HttpListener {
    /// Admits every connection to `pool`, evicting others when it is full.
    #[must_use]
    pub const fn new(listener: TcpListener, pool: Pool) -> Self {
        Self { listener, pool }
    }
}

impl axum::serve::Listener for HttpListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, from) = accept(&self.listener).await;
        let slot = self.pool.admit().await;
        (Connection::new(stream, slot, Lifetime::Http), from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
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
