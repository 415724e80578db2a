//! Startup and shutdown of a node. Only this module knows all other parts of the runtime: it
//! creates their state and gives each one its handles.

mod components;
pub(crate) mod redis_shards;
mod services;
mod shutdown;
mod startup;
mod tasks;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::level::{Level, ProtocolRange};
use catena_proto::node_quotas::NodeQuotas;
use catena_proto::wire::RecordedOperation;
use catena_snapshots::{SnapshotStore, StoreError};
use catena_wal::LogError;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use self::components::{Components, Loaded};
use self::shutdown::ShutdownContext;
use self::startup::{
    advertised_info, check_level, check_no_duplicate, engine_options, first_config, identity,
    listen, local, lock_data_dir, open_engine, open_log,
};
use crate::control::readiness::StartPhase;
use crate::engine::{EngineError, EngineKind};
use crate::runtime::access::AccessStore;
use crate::runtime::admin::metrics_page::MetricsPage;
use crate::runtime::base::clock;
use crate::runtime::config::settings::SettingsStore;
use crate::runtime::control::leader_relay::Relay;
use crate::runtime::peer::sentinels::{ProbeHandler, Prober};
use crate::runtime::server::pipe::LocalPipes;
use crate::runtime::state::audit::{AuditTrail, Stage};
use crate::runtime::state::lifecycle::{EtcdHandle, Fatal};
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::Work;
use crate::runtime::storage::Storage;
use crate::runtime::storage::data_dir::DataDirError;
use crate::space::quota::runtime::QuotaState;

/// The longest wait for threads and connections during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The startup configuration of a node. Everything else is a cluster setting.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node's id.
    pub node: NodeId,
    /// The data directory.
    pub dir: PathBuf,
    /// The gRPC address to listen on; port 0 selects a free port.
    pub listen: SocketAddr,
    /// The HTTP address to listen on; port 0 selects a free port.
    pub http: SocketAddr,
    /// The gRPC address that others connect to, as `host:port`. Defaults to the listen address.
    pub advertise: Option<String>,
    /// The HTTP address that others connect to, as `host:port`. Defaults to the listen address,
    /// with the host of `advertise` if that is a wildcard address.
    pub http_advertise: Option<String>,
    /// The node's failure domain; empty if unset.
    pub zone: String,
    /// The addresses of the masters; may be empty.
    pub masters: Vec<String>,
    /// The URL of the snapshot store for cluster configs, if there is one.
    pub snapshot_store: Option<String>,
    /// The storage engine.
    pub engine: EngineKind,
    /// The protocol versions that the node supports, and its program version.
    pub speaks: ProtocolRange,
}

/// Optional settings of a node, for [`Node::start_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Memory that the node sizes its caches and buffers for; `None` is
    /// [`default_memory_budget`](super::default_memory_budget).
    pub memory_budget_bytes: Option<u64>,
    /// Free disk space below which the node warns; `None` is a fifth of the disk, at most 2 GiB.
    pub disk_warn_bytes: Option<u64>,
    /// The certificates and access checks; the default is plaintext without authorization.
    pub security: catena_security::Security,
    /// The store and schedule of the continuous backup; the default is none.
    pub backup: Option<(catena_backup::BackupStore, catena_backup::ship::Options)>,
    /// Further routes of the HTTP port. Each path needs a rule in `catena_proto::access`.
    pub http_routes: axum::Router,
    /// Further metrics for `/metrics`.
    pub metrics: Arc<prometheus_client::registry::Registry>,
    /// The listener for Redis clients, as the receiver of other listeners' probes.
    pub probe_handler: Option<Arc<dyn ProbeHandler>>,
    /// The listener for etcd clients, for the node's status, readiness and reports.
    pub etcd: Option<EtcdHandle>,
    /// The record of clients' requests, which the node shares with its listeners.
    pub load: Arc<catena_shares::load::Load>,
    /// True if each node may be started only once the one with the previous ID is ready.
    pub ordered_start: bool,
}

/// The reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory belongs to another node, is corrupt, is in use or cannot be accessed.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// A listen address cannot be bound.
    #[error("cannot listen on {addr}: {why}")]
    Listen {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The I/O error.
        why: std::io::Error,
    },
    /// The log cannot be opened.
    #[error("cannot open the log: {0}")]
    Log(#[from] LogError),
    /// The engine cannot be opened.
    #[error("cannot open the state: {0}")]
    Engine(#[from] EngineError),
    /// The snapshot store's URL is invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster's protocol level is newer than this program supports.
    #[error(
        "the data directory belongs to a cluster at level {level}, but catena {program} \
         supports up to level {newest}: start the release that ran here before, or a newer one"
    )]
    TooOld {
        /// The cluster's level.
        level: Level,
        /// The version of this program.
        program: String,
        /// The newest level that this program supports.
        newest: Level,
    },
    /// The operating system refused to create a thread.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

impl StartError {
    /// Returns the process exit status: 2 for invalid configuration, 3 for an unusable data
    /// directory, 4 for an I/O failure, 5 for a duplicate process.
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Folder(DataDirError::InUse { .. }) => 5,
            Self::Folder(DataDirError::NotOurs { .. } | DataDirError::Damaged { .. })
            | Self::Log(LogError::Open(_))
            | Self::TooOld { .. }
            // The files are from another build, so restarting this one cannot help.
            | Self::Engine(EngineError::Format { .. }) => 3,
            Self::Listen { .. } | Self::Store(_) => 2,
            Self::Folder(_) | Self::Log(_) | Self::Engine(_) | Self::Thread(_) => 4,
        }
    }
}

/// The namespace of [`Node::start`].
#[derive(Debug)]
pub struct Node;

/// A handle to a running node.
pub struct RunningNode {
    ctx: ShutdownContext,
    /// The bound gRPC address.
    pub addr: SocketAddr,
    /// The bound HTTP address.
    pub http: SocketAddr,
    pipes: LocalPipes,
    prober: Arc<Prober>,
    quotas: Arc<QuotaState>,
    relay: Arc<Relay>,
    audit: Arc<AuditTrail>,
    metrics_page: MetricsPage,
    stop: watch::Sender<bool>,
    threads: Vec<std::thread::JoinHandle<()>>,
    server: tokio::task::JoinHandle<()>,
    /// A channel that closes when the node's threads and tasks have ended and the data directory is
    /// unlocked.
    gone: mpsc::Receiver<!>,
}

impl Node {
    /// Starts a node: recovers from its data directory, listens, and serves as soon as the protocol
    /// allows.
    ///
    /// # Errors
    /// [`StartError`]. A failed start loses nothing that a later start needs.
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
        Self::boot_boxed(config, limits).await
    }

    /// An `async fn` is compiled in the crate that awaits it, together with every task that it
    /// spawns. The box keeps the server in this crate, which release builds optimize.
    #[inline(never)]
    fn boot_boxed(
        config: NodeConfig,
        limits: NodeOptions,
    ) -> BoxFuture<'static, Result<RunningNode, StartError>> {
        Box::pin(Self::boot(config, limits))
    }

    async fn boot(config: NodeConfig, limits: NodeOptions) -> Result<RunningNode, StartError> {
        let mut data_dir = lock_data_dir(&config).await?;
        // R4: the previous process has exited, so its leases expire while this one replays the log.
        let started = clock::now();
        // Before any connection or snapshot, whose certificate may be revoked.
        let access = AccessStore::load(limits.security, &data_dir, config.cluster);
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?
            .map(|store| store.with_security(access.security.clone()));
        let first = first_config(&data_dir, &config, store.as_ref()).await;
        check_no_duplicate(&data_dir, &config, &access.security, &first.0).await?;
        let grpc = listen(config.listen).await?;
        let http_socket = listen(config.http).await?;
        let (addr, http) = (
            local(&grpc, config.listen)?,
            local(&http_socket, config.http)?,
        );
        check_level(first.0.level, &config.speaks)?;
        data_dir.update_format(&first.0)?;
        let settings_store = SettingsStore::start(
            &config.dir,
            Arc::clone(data_dir.reserve()),
            first.0.settings_of(config.node),
        );
        let (log, found, options) = open_log(&mut data_dir)?;
        let me = identity(&data_dir, &config);
        tracing::info!(node = %me.node, disk = %me.disk, incarnation = %me.incarnation, %addr, "starting");
        let budget_bytes = limits.memory_budget_bytes;
        let budget_bytes = budget_bytes.unwrap_or_else(super::default_memory_budget);
        let memory = engine_options(budget_bytes);
        let engine = open_engine(&data_dir, config.engine, &found, memory)?;
        let (alive, gone) = mpsc::channel(1);
        let advertised = advertised_info(&config, addr, http);
        let loaded = Loaded {
            topology: Topology::new(first.0, first.1),
            settings_store,
            access,
        };
        let storage = Storage::new(engine, budget_bytes, data_dir, alive.clone());
        let mut parts =
            Components::new(me, advertised, started, limits.etcd, loaded, storage, alive);
        parts.load = limits.load;
        if let Some((store, options)) = limits.backup {
            parts.add_backup(&store, options);
        }
        let mut threads = tasks::start_data_path(
            &parts,
            log,
            &found,
            options.segment_bytes,
            limits.disk_warn_bytes,
        )?;

        let phase = match found.shards().next() {
            Some(_) => StartPhase::Restarted,
            None => StartPhase::Empty,
        };
        let configs = parts.config_store();
        tasks::start_background(&parts, &configs, store.clone());
        let control = tasks::new_control(&parts, &configs, store, config.masters.clone());
        let running = super::control::thread::start(control).await;
        running.map_err(StartError::Thread)?;

        let (stop, stopping) = watch::channel(false);
        let extras = (limits.http_routes, limits.metrics);
        let at_start = (config.masters.clone(), phase);
        let (health, metrics_page) = services::start_http(
            &parts,
            &configs,
            http_socket,
            extras,
            at_start,
            stopping.clone(),
        )
        .await?;
        if limits.ordered_start {
            let (topology, node) = (Arc::clone(&parts.topology), config.node);
            health.allow_ordered_start(move || {
                let config = topology.config();
                let later = config.nodes.after(&node);
                later.map(|(_, info)| info.addr.clone()).collect()
            });
        }
        let (ctx, masters) = (parts.server_context(), config.masters);
        let pipes = LocalPipes::new(&ctx);
        let prober = Prober::new(
            parts.identity.node,
            Arc::clone(&parts.topology),
            parts.security.clone(),
        );
        let extras = (health, limits.probe_handler);
        let server = services::serve_grpc(&parts, ctx, configs, masters, grpc, extras, stopping);
        let server = essential::spawn("grpc server", server);
        threads.push(tasks::start_spare_thread(&parts, options)?);
        Ok(RunningNode {
            ctx: parts.shutdown_context(),
            addr,
            http,
            pipes,
            prober: Arc::new(prober),
            quotas: parts.quotas.clone(),
            audit: Arc::clone(&parts.audit),
            metrics_page,
            relay: Arc::new(Relay::new(
                parts.identity.cluster,
                Arc::clone(&parts.topology),
                Arc::clone(&parts.signals),
                parts.security.clone(),
            )),
            stop,
            threads,
            server,
            gone,
        })
    }
}

impl RunningNode {
    /// Resolves when the node has failed. The cause has been logged.
    ///
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        let mut fatal = self.ctx.lifecycle.fatal.subscribe();
        loop {
            if let Some(why) = *fatal.borrow_and_update() {
                return why;
            }
            tokio::select! {
                // The channel cannot close, because `self` keeps its sender alive.
                _ = fatal.changed() => {}
                _ = essential::panicked() => self.ctx.lifecycle.fail(Fatal::Bug),
            }
        }
    }

    /// Returns a flag that is true while no replica serves and no other member can be reached.
    #[must_use]
    pub fn is_cut_off(&self) -> watch::Receiver<bool> {
        self.ctx.lifecycle.is_cut_off.subscribe()
    }

    /// Returns a flag that is true while the cluster is a standby.
    #[must_use]
    pub fn is_standby(&self) -> watch::Receiver<bool> {
        self.ctx.topology.mode.subscribe()
    }

    /// Returns the source of pipes for clients in this process.
    #[must_use]
    pub fn local_pipes(&self) -> LocalPipes {
        self.pipes.clone()
    }

    /// Returns the sender of the changes that the clients of listeners make at the masters.
    #[must_use]
    pub fn relay(&self) -> Arc<Relay> {
        Arc::clone(&self.relay)
    }

    /// Returns a function that records an operation of a listener's client, which has ended.
    pub fn recorder(&self) -> impl Fn(RecordedOperation) + Send + Sync + use<> {
        let audit = Arc::clone(&self.audit);
        move |operation| audit.record(operation, Stage::Ended)
    }

    /// Returns the page `/metrics`, for another port.
    #[must_use]
    pub fn metrics_page(&self) -> MetricsPage {
        self.metrics_page.clone()
    }

    /// Returns the node's view of the quotas, for its listeners.
    #[must_use]
    pub fn quotas(&self) -> Arc<dyn NodeQuotas> {
        Arc::<QuotaState>::clone(&self.quotas)
    }

    /// Returns a receiver of the keys that this node evicts, for keyspace notifications.
    #[must_use]
    pub fn evictions(&self) -> tokio::sync::broadcast::Receiver<bytes::Bytes> {
        self.quotas.evictions.subscribe()
    }

    /// Returns the sender of probes for the listener for Redis clients.
    #[must_use]
    pub fn prober(&self) -> Arc<Prober> {
        Arc::clone(&self.prober)
    }

    /// Returns true if the node failed on a corrupt state that its next start rebuilds from healthy
    /// peers.
    #[must_use]
    pub fn restart_rebuilds_state(&self) -> bool {
        self.ctx
            .lifecycle
            .restart_rebuilds_state
            .load(Ordering::SeqCst)
    }

    /// Returns the evidence if the node failed because another process has its identity (status 5).
    #[must_use]
    pub fn duplicate(&self) -> Option<String> {
        self.ctx.duplicates.verdict.lock().clone()
    }

    /// Hands the node's chains over to their other members, so that clients see no outage. Returns
    /// within a time limit, and at once if no member can take over. Call [`RunningNode::shutdown`]
    /// afterwards.
    ///
    /// Cancel-safe.
    pub async fn leave(&self) {
        shutdown::leave(&self.ctx).await;
    }

    /// Stops the node within a time limit: closes connections, drains the queues and flushes the
    /// state.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        self.ctx.lifecycle.close();
        self.ctx.inbox.push(Work::Stop);
        let ctx = self.ctx;
        let recorded = tokio::task::spawn_blocking(move || ctx.record_clean_exit());
        let ended = async {
            drop(recorded.await);
            let threads = self.threads;
            // A panic has already been logged.
            let join = move || threads.into_iter().for_each(|t| drop(t.join()));
            drop(tokio::task::spawn_blocking(join).await);
            // Connections close once their streams have ended.
            let server = tokio::time::timeout(STOP_TIMEOUT / 5, &mut self.server);
            if server.await.is_err() {
                self.server.abort();
            }
            // Wait until the engine is closed and the data directory is unlocked.
            self.gone.recv().await
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!("shutdown timed out; the next start replays the log");
        }
    }
}
