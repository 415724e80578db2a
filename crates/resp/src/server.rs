//! The listener of one node: the state that its connections share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::{self, Peer, Socket};
use crate::store::Resources;
use crate::{Access, Stats, Store};

/// The listener of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Server {
    resources: Arc<Resources>,
    local: SocketAddr,
    started: Instant,
    connections_accepted: Arc<AtomicU64>,
    /// True while the node is stopping or cut off. Each connection holds one receiver.
    is_draining: watch::Sender<bool>,
}

impl Server {
    /// Creates the listener for the address `local`. `internal` must be allowed to read and write
    /// the rows under [`INTERNAL_PREFIX`](crate::INTERNAL_PREFIX).
    #[must_use]
    pub fn new(internal: Store, local: SocketAddr) -> Self {
        Self {
            resources: Arc::new(Resources::new(internal)),
            local,
            started: Instant::now(),
            connections_accepted: Arc::default(),
            is_draining: watch::Sender::new(false),
        }
    }

    /// Returns the task that serves a connection until it ends.
    #[inline(never)]
    pub fn serve(
        &self,
        socket: Box<dyn Socket>,
        from: SocketAddr,
        access: Box<dyn Access>,
    ) -> BoxFuture<'static, ()> {
        let peer = Peer {
            id: self.connections_accepted.fetch_add(1, Ordering::Relaxed) + 1,
            from,
            local: self.local,
            server_started: self.started,
        };
        let (resources, is_draining) = (Arc::clone(&self.resources), self.is_draining.subscribe());
        connection::serve(socket, peer, access, resources, is_draining).boxed()
    }

    /// Makes each connection finish the commands that it has received, and waits until all are
    /// closed. The caller should set a time limit.
    pub async fn drain(&self) {
        self.is_draining.send_replace(true);
        self.is_draining.closed().await;
    }

    /// While `is_closing`, each connection ends after the commands that it has received.
    #[doc(hidden)]
    pub fn set_closing(&self, is_closing: bool) {
        self.is_draining.send_replace(is_closing);
    }

    /// Returns the current figures.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.resources.counters.read(self.resources.budget.used())
    }
}
