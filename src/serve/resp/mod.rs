//! The listener for Redis clients beside a node: connects `catena-transport`, which owns sockets and
//! credentials, to `catena-resp`, which runs commands through the SDK.

mod access;
mod metrics;
mod stores;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_chainnode::runtime::{ProbeHandler, Prober, Remote, RunningNode};
use catena_chainnode::{QuotaChanger, RelayError, scale_to_memory};
use catena_daemon::essential;
use catena_platform::process::Process;
use catena_proto::ids::NodeId;
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::node_quotas::{NodeQuotas, PrefixStatus};
use catena_proto::quota::QuotaChange;
use catena_proto::wire::{RespAddress, SentinelProbe, SentinelReport};
use catena_resp::{
    Access, Address, DatabaseQuotas, Denied, Node, OpenAccess, Peers, Report, Server,
};
use catena_security::{Security, TlsMode};
use catena_transport::{Login, RespConnection, RespLimits, RespService, open_files_max};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::access::UserAccess;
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
            version: start.resp_version,
            service_name: start.resp_sentinel_name.clone(),
            clients_max: clients,
            scale_to_memory,
            rejected: Arc::clone(&rejected),
            resident_bytes: || Process::current().resident_memory_bytes(),
            load: Arc::clone(&cluster.load),
            disconnect: catena_transport::disconnect,
        };
        let service = Arc::new(Service {
            server: Server::new(stores.internal(), node),
            security: security.clone(),
            stores,
            rejected,
            plaintext_passwords: start.plaintext_passwords,
        });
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
        service
            .server
            .set_database_quotas(Box::new(LocalQuotas::of(node)));
        service.server.set_level(super::node::cluster_level(node));
        let server = service.server.clone();
        // A Redis client moves to another node only when its connection fails.
        let hold = move |is_held: bool| server.set_closing(is_held);
        hold(*is_held.borrow_and_update());
        let watching = service
            .server
            .watch_peers(Box::new(OtherListeners(node.prober())));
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
        from: Remote,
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

/// The listeners of the other nodes.
#[derive(Debug)]
struct OtherListeners(Arc<Prober>);

impl Peers for OtherListeners {
    fn nodes(&self) -> Vec<NodeId> {
        self.0.nodes()
    }

    fn probe(&self, node: NodeId, master: Option<Address>) -> BoxFuture<'static, Option<Report>> {
        let prober = Arc::clone(&self.0);
        Box::pin(async move {
            let (info, report) = prober.probe(node, master.map(to_wire)).await?;
            let address = from_wire(report.address?)?;
            is_for_other_hosts(&address, &info.addr).then_some(Report {
                serving_since_us: report.serving_since_us,
                address,
            })
        })
    }
}

impl ProbeHandler for Service {
    fn on_probe(&self, probe: SentinelProbe) -> SentinelReport {
        let master = probe.master.and_then(from_wire);
        let report = self.server.on_probe(NodeId::new(probe.node_id), master);
        report.map_or_else(SentinelReport::default, |report| SentinelReport {
            address: Some(to_wire(report.address)),
            serving_since_us: report.serving_since_us,
        })
    }
}

fn to_wire(address: Address) -> RespAddress {
    RespAddress {
        host: address.host,
        port: address.port.into(),
    }
}

fn from_wire(address: RespAddress) -> Option<Address> {
    Some(Address {
        host: address.host,
        port: address.port.try_into().ok()?,
    })
}

/// Returns false for a listener on loopback whose node, at `grpc`, may be on another host. This
/// node's clients would reach something else at that address.
fn is_for_other_hosts(listener: &Address, grpc: &str) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    !is_loopback(&listener.host)
        || advertise::split(grpc).is_some_and(|(host, _)| is_loopback(&host))
}

/// Passes the keys that the node evicts on to its listener, until the node is gone.
async fn report_evictions(server: Server, mut evictions: Receiver<Bytes>) {
    loop {
        let mut rows = match evictions.recv().await {
            Ok(row) => vec![row],
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        rows.extend(std::iter::from_fn(|| evictions.try_recv().ok()).take(BATCH_OPS_MAX - 1));
        server.on_evicted(rows).await;
    }
}

#[derive(Debug)]
struct LocalQuotas {
    view: Arc<dyn NodeQuotas>,
    changer: QuotaChanger,
}

impl LocalQuotas {
    fn of(node: &RunningNode) -> Self {
        Self {
            view: node.quotas(),
            changer: QuotaChanger::new(node.relay()),
        }
    }
}

impl DatabaseQuotas for LocalQuotas {
    fn status(&self, prefix: &[u8]) -> Option<PrefixStatus> {
        self.view.prefix(prefix)
    }

    fn change(&self, change: QuotaChange, actor: String) -> BoxFuture<'_, Result<(), Denied>> {
        let changing = self.changer.change(change, actor);
        Box::pin(changing.map_err(|error| match error {
            RelayError::Refused(_) => Denied::Rejected(format!("ERR CONFIG SET failed - {error}")),
            RelayError::NoLeader | RelayError::Busy => Denied::Unavailable(format!(
                "CONFIG SET changed nothing, and may be sent again: {error}"
            )),
            RelayError::Unconfirmed => Denied::Rejected(format!(
                "UNKNOWN CONFIG SET may or may not take effect, so send it again: {error}"
            )),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_another_hosts_loopback_is_not_named() {
        for (host, grpc, is_named) in [
            ("n2", "n2:7401", true),
            ("127.0.0.1", "127.0.0.2:7401", true),
            ("::1", "[::1]:7401", true),
            ("127.0.0.1", "n2:7401", false),
            ("localhost", "10.0.0.2:7401", false),
        ] {
            let listener = Address {
                host: host.into(),
                port: 6379,
            };
            assert_eq!(is_for_other_hosts(&listener, grpc), is_named, "{host}");
        }
    }
}
