//! The listener for Redis clients beside a node: connects `catena-transport`, which owns sockets and
//! credentials, to `catena-resp`, which runs commands through the SDK.

mod access;
mod metrics;
mod peers;
mod quotas;
mod stores;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_chainnode::runtime::{ProbeHandler, RunningNode};
use catena_chainnode::scale_to_memory;
use catena_daemon::essential;
use catena_etcd::LevelSource;
use catena_platform::process::Process;
use catena_resp::{
    Access, Node, OpenAccess, Server, server_of, set_database_quotas, set_level_source, watch_peers,
};
use catena_security::{Security, TlsMode};
use catena_transport::{Login, RespConnection, RespLimits, RespService, open_files_max};
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::access::UserAccess;
use self::peers::OtherListeners;
use self::quotas::{LocalQuotas, report_evictions};
use self::stores::Stores;
use super::advertise;
use super::client_port::REDIS;
use super::config::node::NodeStartup;
use super::local_cluster::LocalCluster;
use crate::cli::exit::Failure;

/// Maximum connections, as in Redis. They also get at most an eighth of the file descriptors: the
/// node's other ports may take three quarters, and the engine and the links need the rest.
const CLIENTS_MAX: usize = 10_000;
/// Maximum connections that are being refused. Each lasts a round trip or a TLS handshake.
const REJECTED_MAX: usize = 64;
/// Maximum users with a client of their own, which holds up to two connections to each node.
const USERS_MAX: usize = 256;
/// Time for the commands in flight at a graceful stop. A command is retried for three seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for closing sessions at a graceful stop. Those that remain expire.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A listener that has its port, and accepts no connection yet.
pub(super) struct BoundListener {
    socket: TcpListener,
    limits: RespLimits,
    service: Arc<Service>,
}

/// A listener that accepts connections.
pub(super) struct RunningListener {
    accepting: JoinHandle<()>,
    service: Arc<Service>,
}

#[derive(Debug)]
struct Service {
    server: Server,
    security: Security,
    stores: Arc<Stores>,
    rejected: Arc<AtomicU64>,
    plaintext_passwords: bool,
}

impl BoundListener {
    /// Binds the port for Redis clients, if the node has one. Changes nothing in the data directory.
    pub(super) async fn bind(
        start: &NodeStartup,
        cluster: &LocalCluster,
    ) -> Result<Option<Self>, Failure> {
        let security = &cluster.security;
        let bound = REDIS.bind(start, start.resp_listen, start.resp_optional);
        let Some((socket, addr)) = bound.await? else {
            return Ok(None);
        };
        let files = open_files_max();
        let limits = RespLimits {
            clients_max: (files / 8).min(CLIENTS_MAX),
            rejected_max: (files / 64).min(REJECTED_MAX),
        };
        let (clients, users) = (limits.clients_max, (files / 128).clamp(1, USERS_MAX));
        tracing::info!(%addr, clients, users, "port for Redis clients");
        let stores = Arc::new(Stores::new(cluster.clone(), users));
        let grpc = (start.common.listen, start.advertise.as_str());
        let (host, port) = advertise::address(start.resp_advertise.as_deref(), addr, grpc);
        let rejected = Arc::default();
        let node = Node {
            local: addr,
            host,
            port,
            clients_max: Some(clients),
            scale_to_memory,
            rejected: Arc::clone(&rejected),
            resident_bytes: || Process::current().resident_memory_bytes(),
        };
        let service = Arc::new(Service {
            server: server_of(stores.internal(), node),
            security: security.clone(),
            stores,
            rejected,
            plaintext_passwords: start.plaintext_passwords,
        });
        let cluster = cluster.clone();
        set_level_source(&service.server, Box::new(move || cluster.level()));
        Ok(Some(Self {
            socket,
            limits,
            service,
        }))
    }

    /// Adds the metrics, which are sampled at each scrape.
    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("catena_resp");
        registry.register_collector(Box::new(metrics::Sampler(Arc::clone(&self.service))));
    }

    /// Returns the receiver of the other listeners' probes.
    pub(super) fn probe_handler(&self) -> Arc<dyn ProbeHandler> {
        Arc::<Service>::clone(&self.service)
    }

    /// Starts serving connections, except while `is_held`. The node must be listening.
    pub(super) fn start(
        self,
        mut is_held: watch::Receiver<bool>,
        node: &RunningNode,
    ) -> RunningListener {
        let service = self.service;
        set_database_quotas(&service.server, Box::new(LocalQuotas::of(node)));
        let server = service.server.clone();
        // A Redis client moves to another node only when its connection fails.
        let hold = move |is_held: bool| server.set_closing(is_held);
        hold(*is_held.borrow_and_update());
        let watching = watch_peers(&service.server, Box::new(OtherListeners(node.prober())));
        let (security, served) = (&service.security, Arc::clone(&service));
        let accepting = catena_transport::serve_resp(self.socket, self.limits, security, served);
        let following = async move {
            while is_held.changed().await.is_ok() {
                hold(*is_held.borrow());
            }
        };
        let reporting = report_evictions(service.server.clone(), node.evictions());
        let all = async {
            tokio::join!(accepting, following, watching, reporting);
        };
        RunningListener {
            accepting: essential::spawn("resp listener", all),
            service,
        }
    }
}

impl RunningListener {
    /// Closes the port, and lets connections finish the commands that they have begun. Returns
    /// within a time limit.
    pub(super) async fn stop(self) {
        self.accepting.abort();
        let drained = timeout(DRAIN_TIMEOUT, self.service.server.drain()).await;
        if drained.is_err() {
            tracing::warn!("stopping before every Redis client has read its replies");
        }
        let _ = timeout(CLOSE_TIMEOUT, self.service.stores.close()).await;
    }
}

impl RespService for Service {
    fn serve(
        &self,
        connection: RespConnection,
        from: SocketAddr,
        login: Login,
    ) -> BoxFuture<'static, ()> {
        let access: Box<dyn Access> = match self.security.tls() {
            TlsMode::Off => Box::new(OpenAccess(self.stores.anonymous())),
            _ => Box::new(UserAccess::new(
                login,
                self.security.clone(),
                Arc::clone(&self.stores),
            )),
        };
        self.server.serve(Box::new(connection), from, access)
    }

    fn record_rejection(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    fn accepts_plaintext_passwords(&self) -> bool {
        self.plaintext_passwords
    }
}
