//! The listener of one node: the state that its connections share.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::ids::NodeId;
use catena_proto::level::Level;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::connection::{
    Socket, {self},
};
use crate::database_quotas::DatabaseQuotas;
use crate::feed::{Chore, LevelSource};
use crate::info::Listener;
use crate::limits::PATIENCE;
use crate::node::{Node, Phase};
use crate::sentinel::{Address, Peers, Report};
use crate::store::Resources;
use crate::{Access, Stats, Store};

/// The listener of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Server {
    resources: Arc<Resources>,
    listener: Arc<Listener>,
    /// Each connection holds one receiver.
    phase: watch::Sender<Phase>,
}

/// Creates the listener of `node`, as [`Server::new`] does for an address.
#[must_use]
pub fn server_of(internal: Store, node: Node) -> Server {
    Server {
        resources: Arc::new(Resources::new(internal.clone(), node.scale_to_memory)),
        listener: Arc::new(Listener::new(internal, node)),
        phase: watch::Sender::default(),
    }
}

/// Returns the task with which `server` watches the other nodes for Sentinel's clients. Without
/// it, the server names only itself.
pub fn watch_peers(server: &Server, peers: Box<dyn Peers>) -> BoxFuture<'static, ()> {
    let listener = Arc::clone(&server.listener);
    listener.sentinel.set_peers(peers);
    async move { listener.sentinel.run().await }.boxed()
}

/// Gives `server` the quotas of its node. Without them, `maxmemory` is zero and cannot change.
pub fn set_database_quotas(server: &Server, quotas: Box<dyn DatabaseQuotas>) {
    server.listener.database_quotas.get_or_init(|| quotas);
}

/// Gives `server` the cluster's protocol level. Without it, the server assumes the newest.
pub fn set_level_source(server: &Server, level: Box<dyn Fn() -> Level + Send + Sync>) {
    server
        .resources
        .feed
        .level
        .get_or_init(|| LevelSource(level));
}

/// Handles a probe in which the node `from` names `master`. Returns a report if `server` serves.
#[must_use]
pub fn on_probe(server: &Server, from: NodeId, master: Option<Address>) -> Option<Report> {
    server.listener.sentinel.on_probe(from, master)
}

/// Sends the keyspace notifications for `rows`, which the server's node has evicted.
pub fn on_evicted(server: &Server, rows: Vec<Bytes>) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        if let Err(why) = server.resources.feed.on_evicted(rows).await {
            tracing::debug!(%why, "cannot notify Redis clients of evicted keys");
        }
    })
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
        let (resources, phase) = (Arc::clone(&self.resources), self.phase.subscribe());
        connection::serve(socket, from, access, resources, listener, phase).boxed()
    }

    /// Makes each connection finish the commands that it has received, and waits until all are
    /// closed. The caller should set a time limit.
    pub async fn drain(&self) {
        self.change_phase(|phase| phase.is_stopping = true);
        self.phase.closed().await;
        // The other nodes would count the closed subscriptions for some seconds more.
        let feed = &self.resources.feed;
        if feed.directory.lock().is_listed() {
            drop(timeout(PATIENCE, feed.finish(Chore::WriteDirectory, Instant::now())).await);
        }
    }

    /// If `is_closing`, each connection ends after the commands that it has received. Until the next
    /// call, a new one is refused at its first command.
    #[doc(hidden)]
    pub fn set_closing(&self, is_closing: bool) {
        self.change_phase(|phase| phase.is_held = is_closing);
    }

    fn change_phase(&self, change: impl FnOnce(&mut Phase)) {
        self.phase.send_modify(|phase| {
            change(phase);
            self.listener.sentinel.set_serving(phase.is_serving());
        });
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.resources.counters.read(self.resources.budget.used())
    }
}
