//! A node: its folder, log, engine, threads and services, from start to stop.

mod components;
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
use catena_snapshots::{SnapshotStore, StoreError};
use catena_wal::LogError;
use tokio::sync::{mpsc, watch};

use self::components::Components;
use self::shutdown::ShutdownContext;
use self::startup::{
    advertised_info, check_level, check_no_duplicate, first_config, identity, listen, local,
    lock_data_dir, open_engine, open_log,
};
use crate::engine::{EngineError, EngineKind};
use crate::runtime::base::clock;
use crate::runtime::config::settings::SettingsStore;
use crate::runtime::state::lifecycle::Fatal;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::Work;
use crate::runtime::storage::Storage;
use crate::runtime::storage::data_dir::DataDirError;

/// How long a stopping node waits for its threads and connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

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
    ctx: ShutdownContext,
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
        let mut data_dir = lock_data_dir(&config).await?;
        // R4: the process before is gone, and its promises run out while this one reads its log.
        let started = clock::now();
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?;
        let first = first_config(&data_dir, &config, store.as_ref()).await;
        check_no_duplicate(&data_dir, &config, &first.0).await?;
        let grpc = listen(config.listen).await?;
        let http_socket = listen(config.http).await?;
        let (addr, http) = (
            local(&grpc, config.listen)?,
            local(&http_socket, config.http)?,
        );
        check_level(first.0.level, &config.speaks)?;
        let settings = SettingsStore::start(
            &config.dir,
            Arc::clone(data_dir.reserve()),
            first.0.settings_of(config.node),
        );
        let (log, found, options) = open_log(&mut data_dir)?;
        let me = identity(&data_dir, &config);
        tracing::info!(node = %me.node, disk = %me.disk, incarnation = %me.incarnation, %addr, "starting");
        let engine = open_engine(
            &mut data_dir,
            config.engine,
            &found,
            limits.memory_budget_bytes,
        )?;
        let (alive, gone) = mpsc::channel(1);
        let advertised = advertised_info(&config, addr, http);
        let topology = Topology::new(first.0, first.1);
        let storage = Storage::new(engine, data_dir, alive.clone());
        let parts = Components::new(me, advertised, started, topology, settings, storage, alive);
        let mut threads = tasks::start_data_path(
            &parts,
            log,
            &found,
            options.segment_bytes,
            limits.disk_warn_bytes,
        )?;

        let configs = parts.config_store();
        tasks::start_background(&parts, &configs, store, config.masters.clone());

        let (stop, stopping) = watch::channel(false);
        let health = services::start_http(&parts, &configs, http_socket, stopping.clone()).await?;
        let server = services::serve_grpc(&parts, configs, config.masters, grpc, health, stopping);
        let server = essential::spawn("grpc server", server);
        threads.push(tasks::start_spare_thread(&parts, options)?);
        Ok(RunningNode {
            ctx: parts.shutdown_context(),
            addr,
            http,
            stop,
            threads,
            server,
            gone,
        })
    }
}

impl RunningNode {
    /// Resolves when the node cannot go on; the reason was logged.
    ///
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        let mut fatal = self.ctx.lifecycle.fatal.subscribe();
        loop {
            if let Some(why) = *fatal.borrow_and_update() {
                return why;
            }
            tokio::select! {
                // The sender is in `self.shared`.
                _ = fatal.changed() => {}
                _ = essential::panicked() => self.ctx.lifecycle.fail(Fatal::Bug),
            }
        }
    }

    /// Whether the node failed on a corrupt state that its next start rebuilds from healthy peers.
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

    /// Hands over what this node does for its chains, so that nobody has to miss it; within a bound, and at once if
    /// there is nobody to take over. [`RunningNode::shutdown`] follows.
    ///
    /// Cancel-safe: it may be cut short at any time.
    pub async fn leave(&self) {
        shutdown::leave(&self.ctx).await;
    }

    /// Stops: no more connections, queues are worked off, the state is flushed; within a bound.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        self.ctx.lifecycle.close();
        self.ctx.inbox.push(Work::Stop);
        let ctx = self.ctx;
        let recorded = tokio::task::spawn_blocking(move || ctx.record_clean_exit());
        let ended = async {
            drop(recorded.await);
            let threads = self.threads;
            // A thread that panicked has said so.
            let join = move || threads.into_iter().for_each(|t| drop(t.join()));
            drop(tokio::task::spawn_blocking(join).await);
            // Connections end by themselves once their streams have.
            let server = tokio::time::timeout(STOP_TIMEOUT / 5, &mut self.server);
            if server.await.is_err() {
                self.server.abort();
            }
            // Then the engine is closed and the folder is free.
            self.gone.recv().await
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!("something did not end in time; the next start replays the log");
        }
    }
}
