//! The listener for etcd clients beside a node: connects `catena-transport`, which owns sockets and
//! credentials, to `catena-etcd`, which runs calls through the SDK.

mod access;
mod accounts;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use catena_chainnode::runtime::{RunningNode, TESTING, default_memory_budget};
use catena_chainnode::{EtcdHandle, MetricsPage, scale_to_memory};
use catena_daemon::essential;
use catena_etcd::{
    CONNECTION_WINDOW_BYTES, Config, Connect, Recorder, STREAM_WINDOW_BYTES, Server,
};
use catena_proto::access::Identity;
use catena_proto::wire::RecordedOperation;
use catena_security::{Security, TlsMode};
use catena_transport::{
    Credentials, EtcdLimits, EtcdService, PortState, open_files_max, serve_etcd,
};
use futures::future::BoxFuture;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};

use self::access::Access;
use self::accounts::Changer;
use super::advertise;
use super::client_port::ETCD;
use super::config::node::NodeStartup;
use super::local_cluster::LocalCluster;
use super::user_rates::UserRates;
use crate::cli::exit::Failure;

/// Maximum connections. They also get at most a sixteenth of the file descriptors.
const CLIENTS_MAX: usize = 10_000;
/// Time for the calls in flight at a graceful stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// A listener that has its port, and accepts no connection yet.
pub(super) struct BoundListener {
    socket: TcpListener,
    limits: EtcdLimits,
    connect: Connect,
    request_bytes_max: usize,
    recorder: Arc<NodeRecorder>,
    service: Arc<Service>,
}

/// The node's record of operations, once the node has started.
#[derive(Default)]
struct NodeRecorder(OnceLock<Box<dyn Fn(RecordedOperation) + Send + Sync>>);

impl std::fmt::Debug for NodeRecorder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("NodeRecorder")
    }
}

impl Recorder for NodeRecorder {
    fn record(&self, operation: RecordedOperation) {
        if let Some(record) = self.0.get() {
            record(operation);
        }
    }
}

/// A listener that accepts connections.
pub(super) struct RunningListener {
    accepting: JoinHandle<()>,
    loading: JoinHandle<()>,
    service: Arc<Service>,
}

#[derive(Debug)]
struct Service {
    server: Server,
    security: Security,
    rates: UserRates,
    namespace: Arc<str>,
    changer: Arc<Changer>,
    /// Set once the node has started.
    metrics: OnceLock<MetricsPage>,
    /// The accepting task and each connection hold one receiver.
    state: watch::Sender<PortState>,
    rejected: Counter,
}

impl BoundListener {
    /// Binds the port for etcd clients, if the node has one.
    pub(super) async fn bind(
        start: &NodeStartup,
        cluster: &LocalCluster,
    ) -> Result<Option<Self>, Failure> {
        let security = &cluster.security;
        let Some(etcd) = &start.etcd else {
            return Ok(None);
        };
        let bound = ETCD.bind(start, Some(etcd.listen), etcd.is_optional);
        let Some((socket, addr)) = bound.await? else {
            return Ok(None);
        };
        let clients = (open_files_max() / 16).min(CLIENTS_MAX);
        tracing::info!(%addr, clients, namespace = etcd.namespace, "port for etcd clients");
        let grpc = (start.common.listen, start.advertise.as_str());
        let (host, port) = advertise::address(etcd.advertise.as_deref(), addr, grpc);
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        // Callers that use TLS get https:// in any case.
        let scheme = if security.tls() == TlsMode::Require && !start.plaintext_passwords {
            "https"
        } else {
            "http"
        };
        let peer_scheme = match security.tls() {
            TlsMode::Off | TlsMode::Accept => "http",
            TlsMode::Dial | TlsMode::Require => "https",
        };
        let memory_bytes = start.memory_budget.unwrap_or_else(default_memory_budget);
        let mutant = std::env::var("CATENA_TESTING_ETCD_MUTANT").ok();
        let recorder = Arc::<NodeRecorder>::default();
        let server = Server::new(Config {
            cluster: start.common.cluster,
            node: start.node,
            namespace: etcd.namespace.clone(),
            url: format!("{scheme}://{host}:{port}"),
            peer_url: format!("{peer_scheme}://{}", start.advertise),
            version: etcd.version,
            history: etcd.history,
            index_bytes_max: usize::try_from(memory_bytes).unwrap_or(usize::MAX),
            txn_ops_max: etcd.txn_ops_max,
            request_bytes_max: etcd.request_bytes_max,
            recorder: Arc::<NodeRecorder>::clone(&recorder),
            load: Arc::clone(&cluster.load),
            scale_to_memory,
            defers_all_deletions: TESTING
                && std::env::var_os("CATENA_TESTING_ETCD_DEFER").is_some(),
            mutant: mutant
                .filter(|_| TESTING)
                .and_then(|name| name.parse().ok()),
        });
        // A node that names itself as the caller has rights on the listeners' rows alone.
        let connect = cluster.connector(Some(&Identity::Node(start.node)));
        Ok(Some(Self {
            socket,
            limits: EtcdLimits {
                clients_max: clients,
                stream_window_bytes: STREAM_WINDOW_BYTES,
                connection_window_bytes: CONNECTION_WINDOW_BYTES,
                accepts_plaintext_passwords: start.plaintext_passwords,
            },
            connect: Box::new(connect),
            request_bytes_max: etcd.request_bytes_max,
            recorder,
            service: Arc::new(Service {
                server,
                security: security.clone(),
                rates: cluster.rates.clone(),
                namespace: etcd.namespace.as_str().into(),
                changer: Arc::default(),
                metrics: OnceLock::new(),
                state: watch::Sender::new(PortState::Held),
                rejected: Counter::default(),
            }),
        }))
    }

    /// Returns the listener as its node sees it.
    pub(super) fn handle(&self) -> EtcdHandle {
        EtcdHandle {
            namespace: self.service.namespace.to_string(),
            request_bytes_max: self.request_bytes_max as u64,
            state: self.service.server.state(),
        }
    }

    /// Adds the metrics, which are sampled at each scrape.
    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("catena_etcd");
        let help = "Connections of etcd clients that exceeded the limit";
        registry.register("rejected_connections", help, self.service.rejected.clone());
        registry.register_collector(Box::new(Connections(self.service.state.clone())));
        registry.register_collector(Box::new(self.service.server.clone()));
    }

    /// Loads the namespace and starts accepting connections. The node must be listening.
    pub(super) fn start(
        self,
        must_refuse: watch::Receiver<bool>,
        node: &RunningNode,
    ) -> RunningListener {
        let service = self.service;
        service.changer.0.get_or_init(|| node.relay());
        self.recorder.0.get_or_init(|| Box::new(node.recorder()));
        service.metrics.get_or_init(|| node.metrics_page());
        let (served, state) = (Arc::clone(&service), service.state.subscribe());
        let accepting = serve_etcd(self.socket, self.limits, &service.security, served, state);
        let following = Arc::clone(&service).follow(must_refuse);
        let both = async {
            tokio::join!(accepting, following);
        };
        RunningListener {
            accepting: essential::spawn("etcd listener", both),
            loading: essential::spawn("etcd feed", service.server.run(self.connect)),
            service,
        }
    }
}

impl RunningListener {
    /// Closes the port, and lets connections finish their calls. Returns within a time limit.
    pub(super) async fn stop(self) {
        self.accepting.abort();
        // Its last change of the state must not follow this one.
        let _ = self.accepting.await;
        self.service.state.send_replace(PortState::Stopping);
        self.service.server.set_closing(true);
        if timeout(DRAIN_TIMEOUT, self.service.state.closed())
            .await
            .is_err()
        {
            tracing::warn!("stopping before every etcd client has read its responses");
        }
        self.loading.abort();
        self.service.server.close().await;
    }
}

impl Service {
    /// Holds the port while the listener cannot serve. A gRPC client uses every endpoint that keeps
    /// its connection, and retries no write.
    async fn follow(self: Arc<Self>, mut must_refuse: watch::Receiver<bool>) {
        let mut is_loading = self.server.is_loading();
        loop {
            let is_held = *must_refuse.borrow_and_update() | *is_loading.borrow_and_update();
            let state = if is_held {
                PortState::Held
            } else {
                PortState::Open
            };
            self.server.set_closing(is_held);
            self.state.send_replace(state);
            tokio::select! {
                Ok(()) = must_refuse.changed() => {}
                Ok(()) = is_loading.changed() => {}
                else => return,
            }
        }
    }
}

impl EtcdService for Service {
    fn call(
        &self,
        request: Request<Body>,
        credentials: &Credentials,
    ) -> BoxFuture<'static, Result<Response<Body>, !>> {
        let access = Access {
            security: &self.security,
            rates: &self.rates,
            credentials,
            namespace: &self.namespace,
            changer: &self.changer,
        };
        self.server.call(request, &access)
    }

    fn metrics(&self, request: HeaderMap) -> BoxFuture<'static, Response<Body>> {
        let page = self.metrics.get().expect("set before the first connection");
        page.respond(request)
    }

    fn record_rejection(&self) {
        self.rejected.inc();
    }
}

/// Counts the connections at each scrape.
#[derive(Debug)]
struct Connections(watch::Sender<PortState>);

impl Collector for Connections {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let help = "Open connections of etcd clients.";
        let sample = encoder.encode_descriptor("connections", help, None, MetricType::Gauge)?;
        let connections = self.0.receiver_count().saturating_sub(1) as u64;
        ConstGauge::new(catena_daemon::metrics::gauge_value(connections)).encode(sample)
    }
}
