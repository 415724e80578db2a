//! The listener of one node: the state that its connections share, and what it needs from and
//! reports to the process around it.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use catena_proto::ids::NodeId;
use catena_proto::level::Level;
use catena_proto::node_quotas::PrefixStatus;
use catena_proto::quota::QuotaChange;
use catena_shares::load::{Load, Remote};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::commit::Resources;
use crate::connection::Socket;
use crate::feed::Chore;
use crate::info::Listener;
use crate::limits::PATIENCE;
use crate::sentinel::{Address, Peers, Report, ServiceName};
use crate::{Access, Denied, Store, Version, connection};

/// The listener of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Server {
    resources: Arc<Resources>,
    listener: Arc<Listener>,
    /// Each connection holds one receiver.
    phase: watch::Sender<Phase>,
}

impl Server {
    /// Creates the listener of `node`. `internal` must be allowed to read and write the rows under
    /// [`INTERNAL_PREFIX`](crate::INTERNAL_PREFIX).
    #[must_use]
    pub fn new(internal: Store, node: Node) -> Self {
        let mut resources = Resources::new(internal.clone(), node.scale_to_memory, node.version);
        resources.load = Arc::clone(&node.load);
        Self {
            resources: Arc::new(resources),
            listener: Arc::new(Listener::new(internal, node)),
            phase: watch::Sender::default(),
        }
    }

    /// Returns the task that watches the other nodes for Sentinel's clients. Without it, the
    /// listener names only itself.
    pub fn watch_peers(&self, peers: Box<dyn Peers>) -> BoxFuture<'static, ()> {
        let listener = Arc::clone(&self.listener);
        listener.sentinel.set_peers(peers);
        async move { listener.sentinel.run().await }.boxed()
    }

    /// Sets the quotas of the node. Without them, `maxmemory` is zero and cannot change.
    pub fn set_database_quotas(&self, quotas: Box<dyn DatabaseQuotas>) {
        self.listener.database_quotas.get_or_init(|| quotas);
    }

    /// Sets the source of the cluster's level. Without it, collections get the format of level 6.
    pub fn set_level(&self, level: ClusterLevel) {
        self.resources.level.get_or_init(|| level);
    }

    /// Handles a probe in which the node `from` names `master`. Returns a report if this listener
    /// serves.
    #[must_use]
    pub fn on_probe(&self, from: NodeId, master: Option<Address>) -> Option<Report> {
        self.listener.sentinel.on_probe(from, master)
    }

    /// Sends the keyspace notifications for `rows`, which the node has evicted.
    pub fn on_evicted(&self, rows: Vec<Bytes>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(why) = self.resources.feed.on_evicted(rows).await {
                tracing::debug!(%why, "cannot notify Redis clients of evicted keys");
            }
        })
    }

    /// Returns the task that serves a connection until it ends.
    #[inline(never)]
    pub fn serve(
        &self,
        socket: Box<dyn Socket>,
        from: Remote,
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
    pub fn set_closing(&self, is_closing: bool) {
        self.change_phase(|phase| phase.is_held = is_closing);
    }

    fn change_phase(&self, change: impl FnOnce(&mut Phase)) {
        self.phase.send_modify(|phase| {
            change(phase);
            self.listener.sentinel.set_serving(phase.is_serving());
        });
    }

    /// Returns the live statistics.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.resources.counters
    }

    /// Returns the bytes of the memory budget that are in use.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.resources.budget.used()
    }
}

/// The node that runs a listener, as `SENTINEL` and `INFO` show it.
#[derive(Clone, Debug)]
pub struct Node {
    /// The address of the listening socket.
    pub local: SocketAddr,
    /// The host name or IP address that clients dial, without brackets.
    pub host: String,
    /// The port that clients dial.
    pub port: u16,
    /// The release of Redis to report.
    pub version: Version,
    /// The name under which Sentinel clients ask for the master.
    pub service_name: ServiceName,
    /// The limit on connections.
    pub clients_max: usize,
    /// The number of connections that exceeded that limit.
    pub rejected: Arc<AtomicU64>,
    /// Returns the resident memory of the process.
    pub resident_bytes: fn() -> Option<u64>,
    /// Returns the part of a memory budget, in bytes, that the process can afford.
    pub scale_to_memory: fn(usize) -> usize,
    /// The node's record of its clients' requests.
    pub load: Arc<Load>,
    /// Ends the input of the connection with this number. Returns false if it has ended already.
    pub disconnect: fn(u64) -> bool,
}

/// A function that returns the level of the cluster, as the node knows it.
pub struct ClusterLevel(pub Box<dyn Fn() -> Level + Send + Sync>);

impl ClusterLevel {
    pub(crate) fn get(&self) -> Level {
        self.0()
    }
}

impl Debug for ClusterLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.get().fmt(f)
    }
}

/// The reasons for which a listener closes its connections.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Phase {
    /// True while the node is cut off, or a restore loads its cluster.
    pub(crate) is_held: bool,
    pub(crate) is_stopping: bool,
}

impl Phase {
    pub(crate) const fn is_serving(self) -> bool {
        !self.is_held && !self.is_stopping
    }
}

/// A listener's gauges, and its counters since it started.
#[derive(Debug, Default)]
pub struct Counters {
    /// Open connections.
    pub connections: Counter,
    /// Commands received.
    pub commands: Counter,
    /// Batches committed, each for one or more commands.
    pub commits: Counter,
    /// Batches whose conditions failed, so that their commands ran again.
    pub conflicts: Counter,
    /// `UNAVAILABLE` replies.
    pub unavailable: Counter,
    /// `UNKNOWN` replies.
    pub unknown: Counter,
    /// Scripts that were stopped at a limit.
    pub scripts_aborted: Counter,
}

/// A number that all connections change.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The quotas behind `maxmemory`.
pub trait DatabaseQuotas: Debug + Send + Sync {
    /// Returns the quota of exactly this prefix, as the node knows it.
    fn status(&self, prefix: &[u8]) -> Option<PrefixStatus>;

    /// Makes a change for the admin `actor`, and resolves once [`Self::status`] shows it.
    fn change(&self, change: QuotaChange, actor: String) -> BoxFuture<'_, Result<(), Denied>>;
}
