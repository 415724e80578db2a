//! A node: its folder, log, engine, threads and services, from start to stop.

pub(crate) mod shutdown;
pub(crate) mod startup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_daemon::essential;
use catena_daemon::health::Health;
use catena_proto::config::ClusterConfig;
use catena_proto::errors::Reason;
use catena_proto::ids::{ClusterId, NodeId, Seq, ShardId};
use catena_proto::level::{Level, ProtocolRange};
use catena_proto::{limits, wire};
use catena_snapshots::{SnapshotStore, StoreError};
use catena_transport::{Admission, Callers};
use catena_wal::{LogError, RealDisk};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use self::startup::{
    check_level, identity, listen, local, open_engine, open_log, recover_shard, refuse_duplicate,
    take_folder,
};
use crate::engine::{EngineError, EngineKind, SharedEngine};
use crate::node_log::{LogContents, NodeLog};
use crate::runtime::admin::compaction::MaintenanceService;
use crate::runtime::admin::readiness;
use crate::runtime::admin::service::{self, AdminService};
use crate::runtime::base::clock;
use crate::runtime::base::limits::STREAMS_MAX;
use crate::runtime::config::settings::{self, InForce};
use crate::runtime::config::store::{self, Acceptor};
use crate::runtime::control::masters::MasterSelector;
use crate::runtime::control::report::Reporter;
use crate::runtime::control::subscription::Control;
use crate::runtime::driver::Driver;
use crate::runtime::driver::expiry;
use crate::runtime::peer::duplicates;
use crate::runtime::peer::inbound::ChainService;
use crate::runtime::peer::liveness;
use crate::runtime::peer::outbound::{Links, WINDOW_BYTES};
use crate::runtime::read::probe;
use crate::runtime::repair::scrub;
use crate::runtime::server::forward::Forwarder;
use crate::runtime::server::kv::KvService;
use crate::runtime::server::pipe::PipeService;
use crate::runtime::state::shared::{Fatal, Held, Myself, Shared, Work};
use crate::runtime::storage::apply_thread::{ApplyQueue, ApplyThread, News};
use crate::runtime::storage::data_dir::{DataDir, DataDirError};
use crate::runtime::storage::disk_space::SpaceMonitor;
use crate::runtime::storage::epoch_file::{self, Witness};
use crate::runtime::storage::log_thread::{self, LogThread};

/// How long a stopping node waits for its threads and connections.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// A frame of a pipe, or a usual one of a link, is one frame of HTTP/2: each of those is a write to the socket.
const HTTP2_FRAME_BYTES: u32 = limits::PIPE_FRAME_BYTES_MAX as u32;

/// What a node is started with; everything else is a setting of the cluster.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// Its number.
    pub node: NodeId,
    /// Its folder.
    pub dir: PathBuf,
    /// The gRPC address to listen on; port 0 takes any.
    pub listen: SocketAddr,
    /// The HTTP address to listen on; port 0 takes any.
    pub http: SocketAddr,
    /// The gRPC address that others reach it at, `host:port`; the address it listens on if `None`.
    pub advertise: Option<String>,
    /// The HTTP address that others reach it at, `host:port`; if `None`, the address it listens on, with the host
    /// of `advertise` when it listens on all.
    pub http_advertise: Option<String>,
    /// Its failure domain; empty when unset.
    pub zone: String,
    /// The masters; none is fine.
    pub masters: Vec<String>,
    /// Where snapshots of the cluster's state are, if anywhere.
    pub snapshot_store: Option<String>,
    /// What keeps the state on disk.
    pub engine: EngineKind,
    /// What this node can speak, and the version of its program.
    pub speaks: ProtocolRange,
}

/// Optional limits of a node, for [`Node::start_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Memory that the node sizes its caches and buffers for; `None` is
    /// [`default_memory_budget`](super::default_memory_budget).
    pub memory_budget_bytes: Option<u64>,
    /// Free disk space below which the node warns; `None` is a fifth of the disk, at most 2 GiB.
    pub disk_warn_bytes: Option<u64>,
}

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The folder is foreign, damaged or in use.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// An address cannot be listened on.
    #[error("{addr} cannot be listened on: {why}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The system's own words.
        why: std::io::Error,
    },
    /// The log cannot be opened.
    #[error("the log cannot be opened: {0}")]
    Log(#[from] LogError),
    /// The engine cannot be opened.
    #[error("the state cannot be opened: {0}")]
    Engine(#[from] EngineError),
    /// The snapshot store's address makes no sense.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster has risen above what this program can read.
    #[error(
        "the folder is of a cluster at level {level}, and catena {program} speaks up to {newest}: start the release that ran here before, or a newer one"
    )]
    TooOld {
        /// The cluster's level.
        level: Level,
        /// The version of this program.
        program: String,
        /// Its newest level.
        newest: Level,
    },
    /// The system gives no thread.
    #[error("a thread cannot be started: {0}")]
    Thread(std::io::Error),
}

impl StartError {
    /// The exit status of the process (INTERFACE, "Processes").
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Folder(DataDirError::InUse { .. }) => 5,
            Self::Folder(DataDirError::NotOurs { .. } | DataDirError::Damaged { .. })
            | Self::Log(LogError::Open(_))
            | Self::TooOld { .. }
            // Another build's: no restart of this one helps.
            | Self::Engine(EngineError::Format { .. }) => 3,
            Self::Listen { .. } | Self::Store(_) => 2,
            Self::Folder(_) | Self::Log(_) | Self::Engine(_) | Self::Thread(_) => 4,
        }
    }
}

/// Namespace of [`Node::start`].
#[derive(Debug)]
pub struct Node;

/// A node that runs.
pub struct RunningNode {
    shared: Arc<Shared>,
    /// Its gRPC address.
    pub addr: SocketAddr,
    /// Its HTTP address.
    pub http: SocketAddr,
    stop: watch::Sender<bool>,
    threads: Vec<std::thread::JoinHandle<()>>,
    server: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
    /// Ends when the last thread and task of the node has.
    gone: mpsc::Receiver<std::convert::Infallible>,
}

impl Node {
    /// Starts a node on its folder: recovers, listens, and serves as soon as the rules allow.
    ///
    /// # Errors
    /// [`StartError`]; nothing was changed that a later start would miss.
    pub async fn start(config: NodeConfig) -> Result<RunningNode, StartError> {
        Self::start_with(config, NodeOptions::default()).await
    }

    /// Like [`Node::start`], with limits other than the defaults.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start_with(
        config: NodeConfig,
        limits: NodeOptions,
    ) -> Result<RunningNode, StartError> {
        let mut folder = take_folder(&config).await?;
        // R4: the process before is gone, and its promises run out while this one reads its log.
        let started = clock::now();
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?;
        let first = first_config(&folder, &config, store.as_ref()).await;
        refuse_duplicate(&folder, &config, &first.0).await?;
        let grpc = listen(config.listen).await?;
        let pages = listen(config.http).await?;
        let (addr, http) = (local(&grpc, config.listen)?, local(&pages, config.http)?);
        check_level(first.0.level, &config.speaks)?;
        let settings = InForce::start(
            &config.dir,
            Arc::clone(folder.reserve()),
            first.0.settings_of(config.node),
        );
        let (log, found, options) = open_log(&mut folder)?;
        let me = identity(&folder, &config);
        tracing::info!(node = %me.node, disk = %me.disk, incarnation = %me.incarnation, %addr, "starting");
        let engine = open_engine(
            &mut folder,
            config.engine,
            &found,
            limits.memory_budget_bytes,
        )?;
        let log_dir = folder.log_dir();
        let (alive, gone) = mpsc::channel(1);
        let shared = Arc::new(Shared::new(
            me,
            Arc::clone(&engine),
            first.0,
            settings,
            started,
            myself(&config, addr, http),
            Held {
                folder,
                _alive: alive,
            },
        ));
        *shared.config_source.lock() = first.1;
        let config_dir = shared.held.folder.config_dir();
        *shared.testimony.lock() = store::testimony_on_disk(&config_dir, shared.config().position);
        log_thread::publish_usage(&shared, &log);
        let mut monitor = SpaceMonitor::new(
            Arc::clone(&shared),
            limits.disk_warn_bytes,
            options.segment_bytes,
        );
        // Before the first request, and before the log can take another segment.
        monitor.step();
        let (shards, mut threads) = start_threads(&shared, &engine, log, &found)?;
        threads.push(spawn("catena-space", move || monitor.run())?);
        drop(engine);
        tracing::info!(shards, "recovered");
        let acceptor = Arc::new(Acceptor::new(Arc::clone(&shared), config_dir));
        duplicates::spawn(&shared);
        find_myself(&shared, &acceptor);
        if let Some(store) = store.clone() {
            essential::spawn("snapshot store", Arc::clone(&acceptor).follow_store(store));
        }
        let control = Control {
            shared: Arc::clone(&shared),
            acceptor: Arc::clone(&acceptor),
            store,
            masters: MasterSelector::new(config.masters.clone()),
            reporter: Reporter::new(Arc::clone(&shared)),
        };
        essential::spawn("control", control.run());
        essential::spawn("settings", settings::watch(Arc::clone(&shared)));
        essential::spawn("probe", probe::run(Arc::clone(&shared)));
        essential::spawn("expiry index", expiry::collect_garbage(Arc::clone(&shared)));
        essential::spawn("scrub", scrub::run(Arc::clone(&shared)));
        let ticking = Arc::clone(&shared);
        essential::spawn("peer liveness", async move {
            while !ticking.stopping.load(Ordering::SeqCst) {
                let now = clock::now();
                ticking.fellows.tick(now);
                ticking.disk.look(now);
                ticking.pause(clock::until_next(liveness::TICK_EVERY)).await;
            }
        });
        let (stop, stopping) = watch::channel(false);
        let probed = Arc::clone(&shared);
        let health = Health::new(move || readiness::check(&probed), stopping.clone());
        let routes = service::routes(Arc::clone(&shared));
        catena_daemon::http::start(
            pages,
            crate::runtime::server::listener::http,
            routes,
            health.clone(),
        )
        .await
        .map_err(StartError::Thread)?;
        let server = serve(
            Arc::clone(&shared),
            acceptor,
            config.masters,
            grpc,
            health,
            stopping,
        );
        let server = essential::spawn("grpc server", server);
        threads.push(spawn("catena-spare", {
            let shared = Arc::clone(&shared);
            move || log_thread::keep_spare(&shared, log_dir, options)
        })?);
        Ok(RunningNode {
            shared,
            addr,
            http,
            stop,
            threads,
            server,
            gone,
        })
    }
}

/// How the node says that it is reached.
fn myself(config: &NodeConfig, addr: SocketAddr, http: SocketAddr) -> Myself {
    let advertised = config.advertise.clone().unwrap_or_else(|| addr.to_string());
    let host = advertised.rsplit_once(':').map(|(host, _)| host);
    let http = match (&config.http_advertise, host) {
        (Some(named), _) => named.clone(),
        (None, Some(host)) if http.ip().is_unspecified() => format!("{host}:{}", http.port()),
        (None, _) => http.to_string(),
    };
    Myself {
        addr: advertised,
        http,
        zone: config.zone.clone(),
        speaks: config.speaks.clone(),
    }
}

/// A node that has moved tells clients of its new address from the start, whatever its config says.
fn find_myself(shared: &Shared, acceptor: &Acceptor) {
    let (me, myself) = (shared.me, &shared.myself);
    let known = shared.config().nodes.get(&me.node).cloned();
    if known.is_some_and(|info| info.disk == me.disk)
        && let Err(why) = acceptor.readdress(me.node, &myself.addr, &myself.http)
    {
        tracing::warn!(%why, "clients may be told the old address of this node");
    }
}

/// Starts a thread that the node cannot be without.
fn spawn(
    name: &'static str,
    work: impl FnOnce() + std::marker::Send + 'static,
) -> Result<std::thread::JoinHandle<()>, StartError> {
    essential::spawn_thread(name, work).map_err(StartError::Thread)
}

/// Disk, then store; a node that finds neither waits for one with an empty config.
async fn first_config(
    folder: &DataDir,
    config: &NodeConfig,
    store: Option<&SnapshotStore>,
) -> (ClusterConfig, &'static str) {
    if let Some(found) = store::newest_on_disk(&folder.config_dir(), config.cluster) {
        return (found, "disk");
    }
    if store.is_none() {
        tracing::warn!("no config on disk and no snapshot store: waiting for a master");
    }
    // The store is read by `follow_store`, through the one place where configs are accepted.
    (ClusterConfig::empty(config.cluster), "none")
}

/// What the log and the engine hold of each shard, and the threads that go on from there.
fn start_threads(
    shared: &Arc<Shared>,
    engine: &SharedEngine,
    log: NodeLog<RealDisk>,
    found: &LogContents,
) -> Result<(usize, Vec<std::thread::JoinHandle<()>>), StartError> {
    let mut replicas = BTreeMap::new();
    let folder = &shared.held.folder;
    let mut witness = Witness::new(folder.epochs_dir(), Arc::clone(folder.reserve()));
    let (mut progress, mut flushed) = (BTreeMap::new(), BTreeMap::new());
    let mut shards: BTreeSet<ShardId> = found.shards().collect();
    shards.extend(epoch_file::shards(&shared.held.folder.epochs_dir()));
    for shard in shards {
        if let Some(damage) = found.corruption(shard) {
            tracing::error!(shard = shard.get(), damage, "the log is damaged");
        }
        let kept = epoch_file::read(&shared.held.folder.epochs_dir(), shard);
        let known = kept.as_ref().map(|meta| meta.chain.epoch);
        let mut replica = recover_shard(engine, &log, found, shard, kept)?;
        replica.held_since = Some(shared.started);
        // The process before may have ended between the log and the copy.
        let newer = replica.meta.iter().find(|m| Some(m.chain.epoch) > known);
        if let Some(meta) = newer {
            witness.keep(shard, meta);
        }
        let view = engine.view()?;
        let state = view.progress(shard)?;
        let whole = state.scan.is_none();
        flushed.insert(shard, if whole { state.applied } else { Seq::ZERO });
        progress.insert(shard, state);
        replicas.insert(shard, replica);
    }
    let count = replicas.len();
    let log_queue = Arc::clone(&shared.log);
    let apply_queue = Arc::new(ApplyQueue::new());
    let links = Links::new(Arc::clone(shared));
    let driver = Driver::new(
        Arc::clone(shared),
        links,
        Arc::clone(&log_queue),
        Arc::clone(&apply_queue),
    );
    let log_thread = LogThread {
        shared: Arc::clone(shared),
        queue: log_queue,
        log,
        witness,
    };
    let apply_thread = ApplyThread {
        shared: Arc::clone(shared),
        queue: apply_queue,
        progress,
        flushed,
        unflushed_bytes: 0,
        news: News::default(),
        waiting: BTreeMap::new(),
    };
    let threads = vec![
        spawn("catena-log", move || log_thread.run())?,
        spawn("catena-apply", move || apply_thread.run())?,
    ];
    essential::spawn("driver", driver.run(replicas));
    Ok((count, threads))
}

async fn serve(
    shared: Arc<Shared>,
    acceptor: Arc<Acceptor>,
    masters: Vec<String>,
    listener: TcpListener,
    health: Health,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let admission = Admission::new(format!("node {}", shared.me.node), {
        let shared = Arc::clone(&shared);
        move || shared.metrics.refused(Reason::Overloaded.as_str())
    });
    let forwarder = Forwarder::new(Arc::clone(&shared));
    let kv = wire::kv_server::KvServer::new(KvService {
        shared: Arc::clone(&shared),
        forwarder,
    })
    .max_decoding_message_size(limits::UNARY_BYTES_MAX)
    .max_encoding_message_size(limits::UNARY_BYTES_MAX);
    let pipe = PipeService(Arc::clone(&shared));
    let links = ChainService::new(Arc::clone(&shared), acceptor);
    let chain = wire::chain_server::ChainServer::new(links.clone())
        .max_decoding_message_size(limits::LINK_FRAME_BYTES_MAX);
    let maintenance = MaintenanceService::new(Arc::clone(&shared));
    let maintenance = wire::maintenance_server::MaintenanceServer::new(maintenance);
    let admin = wire::admin_server::AdminServer::new(AdminService { shared, masters });
    let mut server = catena_transport::server()
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES)
        .max_concurrent_streams(STREAMS_MAX);
    let server = server
        .add_service(health.grpc_service())
        .add_service(admission.guard(kv, Callers::Clients))
        .add_service(admission.guard(pipe, Callers::Pipes))
        .add_service(admission.guard(chain, Callers::Peers))
        .add_service(admission.guard(maintenance, Callers::Operators))
        .add_service(admission.guard(admin, Callers::Operators));
    let server = match tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(wire::DESCRIPTORS)
        .build_v1()
    {
        Ok(reflection) => server.add_service(reflection),
        Err(why) => {
            tracing::warn!(%why, "no reflection; serving goes on");
            server
        }
    };
    let incoming = crate::runtime::server::listener::grpc(listener, move |connection| {
        tokio::spawn(links.clone().link_on_tcp(connection));
    });
    server
        .serve_with_incoming_shutdown(incoming, service::stopped(stop))
        .await
}

impl RunningNode {
    /// Resolves when the node cannot go on; the reason was logged.
    ///
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        let mut fatal = self.shared.fatal.subscribe();
        loop {
            if let Some(why) = *fatal.borrow_and_update() {
                return why;
            }
            tokio::select! {
                // The sender is in `self.shared`.
                _ = fatal.changed() => {}
                _ = essential::panicked() => self.shared.die(Fatal::Bug),
            }
        }
    }

    /// Whether the node failed on a corrupt state that its next start rebuilds from healthy peers.
    #[must_use]
    pub fn restart_repairs(&self) -> bool {
        self.shared.restart_repairs.load(Ordering::SeqCst)
    }

    /// Returns the evidence if the node failed because another process has its identity (status 5).
    #[must_use]
    pub fn duplicate(&self) -> Option<String> {
        self.shared.duplicates.verdict.lock().clone()
    }

    /// Hands over what this node does for its chains, so that nobody has to miss it; within a bound, and at once if
    /// there is nobody to take over. [`RunningNode::shutdown`] follows.
    ///
    /// Cancel-safe: it may be cut short at any time.
    pub async fn leave(&self) {
        shutdown::leave(&self.shared).await;
    }

    /// Stops: no more connections, queues are worked off, the state is flushed; within a bound.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        self.shared.close();
        self.shared.inbox.push(Work::Stop);
        let shared = self.shared;
        let noted = tokio::task::spawn_blocking(move || shared.settings.stop());
        let ended = async {
            drop(noted.await);
            let threads = self.threads;
            // A thread that panicked has said so.
            let join = move || threads.into_iter().for_each(|t| drop(t.join()));
            drop(tokio::task::spawn_blocking(join).await);
            // Connections end by themselves once their streams have.
            let server = tokio::time::timeout(STOP_WITHIN / 5, &mut self.server);
            if server.await.is_err() {
                self.server.abort();
            }
            // Then the engine is closed and the folder is free.
            self.gone.recv().await
        };
        if tokio::time::timeout(STOP_WITHIN, ended).await.is_err() {
            tracing::warn!("something did not end in time; the next start replays the log");
        }
    }
}
