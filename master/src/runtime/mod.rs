//! The master process: connects Raft and the pure leader to sockets, timers and the snapshot store.
//!
//! ```text
//! nodes ─────▶ subscriptions ─┐                        ┌─▶ streams to nodes
//! operators ─▶ admin ─────────┼─▶ inbox ─▶ leader task ┼─▶ Raft ─▶ state
//! scrapers ──▶ http ──────────┘           (plan, view) └─▶ snapshot store
//! ```
//!
//! A follower passes the subscriptions that it accepts through a `relay` to the leader's inbox.
//!
//! The process makes no control decisions; those belong to `crate::leader` and `crate::control`.

#![allow(
    clippy::disallowed_methods,
    reason = "the runtime owns the clocks, files, sockets and tasks"
)]

mod access;
mod admin;
mod audit;
mod auto_join;
mod clock;
mod context;
mod creation;
mod http;
mod inbox;
mod leader;
mod limits;
mod plan;
mod relay;
mod snapshots;
mod subscriptions;
mod upgrade;
mod view;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_daemon::essential;
use catena_daemon::health::Health;
use catena_proto::config::Settings;
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::level::ProtocolRange;
use catena_proto::{snapshot, wire};
use catena_security::{Port, Security, TlsMode, exchange};
use catena_snapshots::{SnapshotStore, StoreError, directory_of};
use catena_transport::{Admission, Callers, Http2Settings, Listener, Pool, Routes};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status};

use self::access::{AccessService, SyncService};
use self::admin::AdminService;
use self::admin::audit_log::AuditLogService;
use self::admin::copies::CopiesService;
use self::admin::quotas::QuotasService;
use self::admin::shards::ScalingService;
use self::admin::standby::StandbyService;
use self::context::MasterContext;
use self::inbox::LeaderEvent;
use self::leader::LeaderTask;
use self::limits::ConnectionLimits;
use self::relay::follower::RelayService;
use self::subscriptions::ControlService;
use crate::backup::Backup;
use crate::raft;
use crate::raft::{BootstrapOptions, Fatal, RaftConfig, RaftHandle, Timing};
use crate::state::MasterState;

/// The capacity of the leader task's inbox. When it is full, the nodes' streams get backpressure.
const INBOX_MAX: usize = 4096;
/// The time for which a stopping master waits for its connections to close.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a start waits for an exiting process to release the listen addresses.
const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY: Duration = Duration::from_millis(20);

/// The startup configuration of a master. Everything else is a cluster setting.
#[derive(Clone, Debug)]
pub struct MasterConfig {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// This master's ID: its position in `masters`, starting at 1.
    pub master: MasterId,
    /// The data directory.
    pub dir: PathBuf,
    /// The gRPC address to listen on.
    pub listen: SocketAddr,
    /// The HTTP address to listen on; port 0 picks a free one.
    pub http: SocketAddr,
    /// The gRPC address at which other processes reach this master.
    pub advertise: String,
    /// The gRPC addresses of the masters, ordered by ID. For a new cluster these are all members;
    /// later they are only addresses to contact.
    pub masters: Vec<String>,
    /// The URL of the store for config snapshots, if any.
    pub snapshot_store: Option<String>,
    /// The start mode for an empty data directory. With `None`, an empty directory is an error.
    /// Ignored for a directory that has been used.
    pub beginning: Option<StartMode>,
    /// The protocol levels that this master supports.
    pub speaks: ProtocolRange,
}

/// Optional settings of a master, for [`Master::start`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct MasterOptions {
    /// The heartbeat interval and election timeout.
    pub timing: Timing,
    /// The certificates and access checks; the default is plaintext without authorization.
    pub security: Security,
    /// Further routes of the HTTP port. Each path needs a rule in `catena_proto::access`.
    pub http_routes: axum::Router,
    /// If true, this master as the leader adds each master that starts with an empty data
    /// directory, in place of a silent member with that ID. If its own directory is empty, this
    /// master waits to be added in the same way.
    pub auto_join: bool,
    /// True if each master of `masters` may be started only once the previous one is ready.
    pub ordered_start: bool,
}

/// The way in which a master with an empty data directory starts.
#[derive(Clone, Debug)]
pub enum StartMode {
    /// Create a new cluster.
    New(Bootstrap),
    /// Wait to be added to an existing cluster.
    Join,
    /// Restore the masters of a cluster from this backup file.
    Restore(PathBuf),
}

/// The parameters of a new cluster.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// The shard boundaries: ascending and non-empty.
    pub split_keys: Vec<Bytes>,
    /// The desired number of members per chain.
    pub replicas: usize,
    /// True if `replicas` is low only for lack of nodes, and rises once there are enough.
    pub is_growing: bool,
    /// The number of nodes to wait for. Chains are created once this many, and at least `replicas`,
    /// have registered.
    pub nodes: usize,
    /// The initial settings.
    pub settings: Settings,
    /// True to start with automatic splitting on.
    pub scaling: bool,
}

/// The reason why a master cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The backup to restore from is unusable.
    #[error("cannot restore from {file}: {why}")]
    Backup {
        /// The backup file.
        file: PathBuf,
        /// The problem with the file.
        why: String,
    },
    /// A listen address cannot be bound.
    #[error("cannot listen on {addr}: {why}")]
    Listen {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The error from the operating system.
        why: std::io::Error,
    },
    /// The URL of the snapshot store is invalid.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Raft or its storage failed to start.
    #[error(transparent)]
    Raft(#[from] crate::raft::StartError),
}

impl StartError {
    /// Returns the exit status of the process for this error.
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Backup { .. } | Self::Listen { .. } | Self::Store(_) => 2,
            Self::Raft(reason) => reason.exit_status(),
        }
    }
}

/// The entry point for running a master; see [`Master::start`].
#[derive(Debug)]
pub struct Master;

/// The handle of a running master.
pub struct RunningMaster {
    pub(crate) context: Arc<MasterContext>,
    /// The gRPC address.
    pub addr: SocketAddr,
    /// The HTTP address.
    pub http: SocketAddr,
    server: tokio::task::JoinHandle<()>,
    leader: tokio::task::JoinHandle<()>,
}

impl Master {
    /// Starts a master: recovers its state, listens, joins Raft, and leads whenever it is elected.
    ///
    /// # Errors
    /// [`StartError`]. A failed start loses nothing that a later one needs.
    pub async fn start(
        config: MasterConfig,
        options: MasterOptions,
    ) -> Result<RunningMaster, StartError> {
        Self::boot_boxed(config, options).await
    }

    /// An `async fn` is compiled in each crate that awaits it, together with every task that it
    /// spawns. The box makes this crate compile the server, once.
    #[inline(never)]
    fn boot_boxed(
        config: MasterConfig,
        options: MasterOptions,
    ) -> BoxFuture<'static, Result<RunningMaster, StartError>> {
        Box::pin(Self::boot(config, options))
    }

    async fn boot(
        config: MasterConfig,
        options: MasterOptions,
    ) -> Result<RunningMaster, StartError> {
        let MasterOptions {
            timing,
            security,
            http_routes,
            auto_join,
            ordered_start,
        } = options;
        let (beginning, bootstrap) = resolve_start_mode(&config, &security)?;
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?
            .map(|store| store.with_security(security.clone()));
        let grpc = listen(config.listen).await?;
        let http_socket = listen(config.http).await?;
        let (addr, http) = (
            local(&grpc, config.listen)?,
            local(&http_socket, config.http)?,
        );
        let options = bootstrap_options(&config);
        let raft = RaftConfig {
            cluster: config.cluster,
            me: config.master,
            addr: config.advertise.clone(),
            http: http.to_string(),
            listed: (1..)
                .map(MasterId::new)
                .zip(config.masters.clone())
                .collect(),
            dir: config.dir.clone(),
            beginning,
            speaks: config.speaks.clone(),
        };
        let raft = RaftHandle::boot_boxed(raft, timing, security.clone(), options, auto_join);
        let raft = raft.await?;
        let store_dir = config.snapshot_store.as_deref().and_then(directory_of);
        catena_daemon::private_dir::make_private(&config.dir, store_dir.as_deref());
        tracing::info!(master = %config.master, %addr, %http, "starting");
        let context = Arc::new(MasterContext {
            cluster: config.cluster,
            me: config.master,
            raft,
            security: security.clone(),
            access: context::Replication::default(),
            subscriptions_opened: 0.into(),
            upgrade_obstacle: parking_lot::Mutex::default(),
            nodes_partitioned: watch::Sender::new(false),
            stop: watch::Sender::new(false),
        });
        if security.tls() != TlsMode::Off {
            essential::spawn("access table", access::follow(Arc::clone(&context)));
        }
        if auto_join {
            essential::spawn("auto join", auto_join::run(Arc::clone(&context)));
        }
        let (inbox, inbox_receiver) = mpsc::channel(INBOX_MAX);
        let leader = LeaderTask::new(
            Arc::clone(&context),
            (inbox.clone(), inbox_receiver),
            bootstrap,
            store,
        );
        let files = catena_transport::open_files_max();
        let limits = ConnectionLimits::for_files(files);
        tracing::info!(files, limits.connections, limits.nodes, "connection limits");
        let pool = Pool::new(limits.connections);
        let grpc = Listener::new(grpc, Port::Grpc, pool.clone(), &security);
        let leader = essential::spawn("leader", leader.run());
        let probed = Arc::clone(&context);
        let health = Health::new(move || http::readiness(&probed), context.stop.subscribe());
        if ordered_start {
            let position = usize::try_from(config.master.get()).unwrap_or(usize::MAX);
            let later = config.masters.get(position..).unwrap_or_default().to_vec();
            health.allow_ordered_start(move || later.clone());
        }
        let routes = http::routes(&context, inbox.clone()).merge(http_routes);
        catena_daemon::http::start(http_socket, pool, security, routes, health.clone())
            .await
            .map_err(|why| StartError::Listen { addr: http, why })?;
        let server = serve(
            Arc::clone(&context),
            grpc,
            limits,
            health,
            inbox,
            config.speaks,
        );
        let server = essential::spawn("grpc server", server);
        Ok(RunningMaster {
            context,
            addr,
            http,
            server,
            leader,
        })
    }
}

/// Returns the options on which the masters of a new or restored cluster must agree.
fn bootstrap_options(config: &MasterConfig) -> BootstrapOptions {
    let masters = config.masters.len();
    match &config.beginning {
        None | Some(StartMode::Join) => BootstrapOptions::default(),
        Some(StartMode::Restore(_)) => BootstrapOptions::restore(masters),
        Some(StartMode::New(new)) => BootstrapOptions::create(
            masters,
            &new.split_keys,
            new.replicas,
            new.nodes,
            &new.settings,
        )
        .with_growth(new.is_growing)
        .with_scaling(new.scaling),
    }
}

/// Splits the start mode into Raft's `InitMode` and the parameters of a new cluster. Reads the
/// backup, if there is one.
fn resolve_start_mode(
    config: &MasterConfig,
    security: &Security,
) -> Result<(Option<raft::InitMode>, Option<Bootstrap>), StartError> {
    let file = match &config.beginning {
        None => return Ok((None, None)),
        Some(StartMode::Join) => return Ok((Some(raft::InitMode::Join), None)),
        Some(StartMode::New(new)) => return Ok((Some(raft::InitMode::New), Some(new.clone()))),
        Some(StartMode::Restore(file)) => file,
    };
    match read_backup(file, config.cluster, security) {
        Ok((state, format)) => {
            if !raft::is_used(&config.dir) {
                tracing::info!(file = %file.display(), format, "restoring");
            }
            Ok((Some(raft::InitMode::Restored(Arc::new(state))), None))
        }
        // The backup is needed only for the first start, and may have been deleted since.
        Err(_) if raft::is_used(&config.dir) => Ok((None, None)),
        Err(why) => Err(StartError::Backup {
            file: file.clone(),
            why,
        }),
    }
}

/// Returns the state to restore, and the name of the file's format.
fn read_backup(
    file: &Path,
    cluster: ClusterId,
    security: &Security,
) -> Result<(MasterState, &'static str), String> {
    let bytes = catena_input::text::read_bytes(file, catena_input::limits::BACKUP);
    let bytes = Bytes::from(bytes.map_err(|error| error.to_string())?);
    let backup = Backup::read(&bytes).map_err(|error| error.to_string())?;
    // An object from the snapshot store is no more trustworthy here than it is to a node.
    let is_snapshot = snapshot::decode(&bytes, None).is_ok();
    let name = file.file_name().and_then(|name| name.to_str());
    let is_named_snapshot = name.and_then(snapshot::position).is_some();
    if is_named_snapshot && !is_snapshot && security.tls() == TlsMode::Require {
        return Err(
            "it has the name of a snapshot, but holds an unsigned backup, which no master writes \
             to the store: use another snapshot, or a backup file that you made"
                .to_owned(),
        );
    }
    if is_snapshot && backup.cluster() == Some(cluster) {
        security.verify_snapshot(&bytes).map_err(|why| {
            format!(
                "{why}: use a backup or a signed snapshot; if you trust this one, restore it with \
                 `tls` set to \"dial\" and `auth` to \"audit\""
            )
        })?;
    }
    let format = if !is_snapshot {
        "backup"
    } else if security.tls() == TlsMode::Require {
        "signed snapshot"
    } else {
        "unverified snapshot"
    };
    match backup.cluster() {
        Some(theirs) if theirs != cluster => Err(format!(
            "it belongs to cluster {theirs}, but this master to cluster {cluster}: set \
             `cluster_id`, or use the right file"
        )),
        _ => backup
            .state
            .restored(clock::wall())
            .map(|state| (state, format))
            .map_err(|error| error.to_string()),
    }
}

/// Binds `addr`, and retries briefly while an exiting process still holds it.
async fn listen(addr: SocketAddr) -> Result<TcpListener, StartError> {
    let began = clock::now();
    loop {
        match catena_transport::bind(addr) {
            Err(why)
                if why.kind() == std::io::ErrorKind::AddrInUse
                    && clock::now().since(began) < BIND_TIMEOUT =>
            {
                tokio::time::sleep(BIND_RETRY).await;
            }
            bound => return bound.map_err(|why| StartError::Listen { addr, why }),
        }
    }
}

fn local(listener: &TcpListener, addr: SocketAddr) -> Result<SocketAddr, StartError> {
    listener
        .local_addr()
        .map_err(|why| StartError::Listen { addr, why })
}

async fn serve(
    context: Arc<MasterContext>,
    listener: Listener,
    limits: ConnectionLimits,
    health: Health,
    inbox: mpsc::Sender<LeaderEvent>,
    speaks: ProtocolRange,
) {
    let tunnel = Arc::default();
    let control = ControlService::new(
        Arc::clone(&context),
        inbox.clone(),
        Arc::clone(&tunnel),
        speaks,
    );
    let control = wire::control_server::ControlServer::new(control)
        .max_encoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX)
        // A node's report may list every shard.
        .max_decoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX);
    let admin = AdminService {
        context: Arc::clone(&context),
        inbox: inbox.clone(),
        started: clock::now(),
    };
    let shards = wire::shards_server::ShardsServer::new(admin.clone());
    let scaling = wire::scaling_server::ScalingServer::new(ScalingService {
        context: Arc::clone(&context),
        inbox: inbox.clone(),
    });
    let quotas = wire::quotas_server::QuotasServer::new(QuotasService {
        context: Arc::clone(&context),
        inbox: inbox.clone(),
    });
    let copies = wire::copies_server::CopiesServer::new(CopiesService(Arc::clone(&context)));
    let standby = wire::standby_server::StandbyServer::new(StandbyService(Arc::clone(&context)));
    let stops = admin::stops::StopsService::new(Arc::clone(&context), inbox.clone());
    let stops = wire::stops_server::StopsServer::new(stops);
    let admin = wire::admin_server::AdminServer::new(admin);
    let audit_log = AuditLogService::new(Arc::clone(&context));
    let audit_log = wire::audit_log_server::AuditLogServer::new(audit_log);
    let raft = context.raft.service();
    let relay = RelayService {
        context: Arc::clone(&context),
        tunnel,
    };
    let relay = wire::relay_server::RelayServer::new(relay)
        .max_encoding_message_size(relay::FRAME_BYTES_MAX)
        .max_decoding_message_size(relay::FRAME_BYTES_MAX);
    let admission = Admission::new(format!("master {}", context.me), || {});
    let nodes = Callers::Subscribers {
        calls_max: limits.nodes,
    };
    let access = wire::access_server::AccessServer::new(AccessService(Arc::clone(&context)));
    let accounts = access::AccountsService::new(Arc::clone(&context));
    let accounts = wire::accounts_server::AccountsServer::new(accounts);
    let discovery = DiscoveryService(Arc::clone(&context));
    let discovery = wire::discovery_server::DiscoveryServer::new(discovery);
    let sync = SyncService::new(Arc::clone(&context));
    let sync = wire::access_sync_server::AccessSyncServer::new(sync)
        .max_decoding_message_size(exchange::FRAME_BYTES_MAX);
    // A node's exchange shares the connection of its subscription, so the two are counted apart.
    let exchanges = Admission::new(format!("master {}", context.me), || {});
    let routes = Routes::default()
        .add_service(health.grpc_service())
        .add_service(admission.guard(control, nodes))
        .add_service(admission.guard(admin, Callers::Clients))
        .add_service(admission.guard(shards, Callers::Clients))
        .add_service(exchanges.guard(sync, nodes))
        .add_service(admission.guard(audit_log, Callers::Clients))
        .add_service(admission.guard(access, Callers::Clients))
        .add_service(admission.guard(accounts, Callers::Clients))
        .add_service(admission.guard(copies, Callers::Clients))
        .add_service(admission.guard(quotas, Callers::Clients))
        .add_service(admission.guard(scaling, Callers::Clients))
        .add_service(admission.guard(standby, Callers::Clients))
        .add_service(admission.guard(stops, Callers::Clients))
        .add_service(admission.guard(discovery, Callers::Clients))
        .add_service(admission.guard(relay, Callers::Peers))
        .add_service(admission.guard(raft, Callers::Peers));
    let (settings, security) = (Http2Settings::default(), context.security.clone());
    let stop = Box::pin(context.stopped());
    catena_transport::serve(settings, routes, security, listener.incoming(), stop).await;
}

impl RunningMaster {
    /// Waits until this master leads, or a leader has replicated to it. Cancel-safe.
    pub async fn membership_confirmed(&self) {
        self.context.raft.membership_confirmed().await;
    }

    /// Returns true if this master has failed, and its own Raft group has confirmed its removal.
    #[must_use]
    pub fn is_removal_confirmed(&self) -> bool {
        self.context.raft.is_removal_confirmed()
    }

    /// Waits for a fatal error, which has already been logged. Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        self.context.raft.failed().await
    }

    /// Stops the leader task and Raft, and closes the connections, within a timeout.
    pub async fn shutdown(mut self) {
        self.context.stop.send_replace(true);
        let ended = async {
            let _ = (&mut self.leader).await;
            self.context.raft.shutdown().await;
            let _ = (&mut self.server).await;
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
            self.server.abort();
        }
    }
}

/// The gRPC service `Discovery` of a master. Followers serve it too.
struct DiscoveryService(Arc<MasterContext>);

#[tonic::async_trait]
impl wire::discovery_server::Discovery for DiscoveryService {
    async fn list_nodes(
        &self,
        _: Request<wire::ListNodesRequest>,
    ) -> Result<Response<wire::ListNodesResponse>, Status> {
        let state = self.0.state();
        let nodes = state.config().into_iter().flat_map(|c| c.nodes.values());
        let addrs = nodes.map(|node| node.addr.clone()).collect();
        Ok(Response::new(wire::ListNodesResponse { addrs }))
    }
}
