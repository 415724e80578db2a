//! The listener of one node: the state that its connections share.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::connection::{self, Socket};
use crate::info::Listener;
use crate::node::Node;
use crate::store::Resources;
use crate::{Access, Stats, Store};

/// The listener of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Server {
    resources: Arc<Resources>,
    listener: Arc<Listener>,
    /// True while the node is stopping or cut off. Each connection holds one receiver.
    is_draining: watch::Sender<bool>,
}

/// Creates the listener of `node`, as [`Server::new`] does for an address.
#[must_use]
pub fn server_of(internal: Store, node: Node) -> Server {
    Server {
        resources: Arc::new(Resources::new(internal.clone())),
        listener: Arc::new(Listener::new(internal, node)),
        is_draining: watch::Sender::new(false),
    }
}

impl Server {
    /// Creates the listener for the address `local`. `internal` must be allowed to read and write
    /// the rows under [`INTERNAL_PREFIX`](crate::INTERNAL_PREFIX).
    #[must_use]
    pub fn new(internal: Store, local: SocketAddr) -> Self {
        server_of(internal, Node::at(local))
    }

    /// Returns the task that serves a connection until it ends.
    #[inline(never)]
    pub fn serve(
        &self,
        socket: Box<dyn Socket>,
        from: SocketAddr,
        access: Box<dyn Access>,
    ) -> BoxFuture<'static, ()> {
        let listener = Arc::clone(&self.listener);
        let (resources, is_draining) = (Arc::clone(&self.resources), self.is_draining.subscribe());
        connection::serve(socket, from, access, resources, listener, is_draining).boxed()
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
