//! The runtime of a master: Raft, the leader's loop, services and pages. Thin on purpose.
//!
//! ```text
//! nodes ──Subscribe──▶ subscriptions ─┐                  ┌─▶ pushes (a queue a node)
//! operators ──Admin──▶ changes ───────┼─▶ leader's loop ─┼─▶ raft ─▶ state
//! time ───────────────────────────────┘   (control)      └─▶ snapshot store
//! ```

#![allow(
    clippy::disallowed_methods,
    reason = "the runtime is where clocks, files, sockets and tasks are"
)]

mod admin;
mod clock;
mod context;
mod http;
mod inbox;
mod leader;
mod limits;
mod plan;
mod snapshots;
mod subscriptions;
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
use catena_proto::wire;
use catena_snapshots::{SnapshotStore, StoreError};
use catena_transport::{Admission, Callers, GrpcListener, HttpListener, Pool};
use futures::StreamExt;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use self::admin::AdminService;
use self::context::MasterContext;
use self::inbox::LeaderEvent;
use self::leader::LeaderTask;
use self::limits::ConnectionLimits;
use self::subscriptions::ControlService;
use crate::backup::Backup;
use crate::raft::{self, Fatal, RaftConfig, RaftHandle, Timing};
use crate::state::MasterState;

#[doc(hidden)]
pub use crate::compat::runtime::*;

/// Frames of all nodes that wait for the leader's loop; beyond it their streams wait.
const INBOX_MAX: usize = 4096;
/// How long a stopping master waits for its connections.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start waits for another process that holds its addresses and is ending.
const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY: Duration = Duration::from_millis(20);

/// What a master is started with; everything else is a setting of the cluster.
#[derive(Clone, Debug)]
pub struct MasterConfig {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// Its number: its place in `masters`, from 1.
    pub master: MasterId,
    /// Its folder.
    pub dir: PathBuf,
    /// The gRPC address to listen on.
    pub listen: SocketAddr,
    /// The HTTP address to listen on; port 0 takes any.
    pub http: SocketAddr,
    /// The gRPC address that others reach it at.
    pub advertise: String,
    /// The gRPC addresses of all masters of a new cluster, in the order of their numbers, from 1; later only places
    /// to look for the masters that there are.
    pub masters: Vec<String>,
    /// Where snapshots of the cluster's state go, if anywhere.
    pub snapshot_store: Option<String>,
    /// What an empty folder is for; without it, an empty one is refused. A used one ignores it.
    pub beginning: Option<StartMode>,
    /// What this master can speak.
    pub speaks: ProtocolRange,
}

/// What a master with an empty folder is started for.
#[derive(Clone, Debug)]
pub enum StartMode {
    /// A new cluster.
    New(Bootstrap),
    /// A cluster that is there, and that this master will be added to.
    Join,
    /// A cluster whose masters are lost: from this backup.
    Restore(PathBuf),
}

/// What a new cluster shall look like.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// Where one shard ends and the next begins: rising, none empty.
    pub split_keys: Vec<Bytes>,
    /// Members wanted in each chain.
    pub replicas: usize,
    /// Chains are created once so many nodes have registered, and at least `replicas`.
    pub nodes: usize,
    /// The settings in force from the start.
    pub settings: Settings,
}

/// Why a master does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The backup that the cluster shall be restored from cannot be used.
    #[error("{file} cannot be restored: {why}")]
    Backup {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// An address cannot be listened on.
    #[error("{addr} cannot be listened on: {why}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The system's own words.
        why: std::io::Error,
    },
    /// The snapshot store's address makes no sense.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Raft, its folder or its log.
    #[error(transparent)]
    Raft(#[from] crate::raft::StartError),
}

impl StartError {
    /// The exit status of the process (INTERFACE, "Processes").
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Backup { .. } | Self::Listen { .. } | Self::Store(_) => 2,
            Self::Raft(reason) => reason.exit_status(),
        }
    }
}

/// Namespace of [`Master::start`].
#[derive(Debug)]
pub struct Master;

/// A master that runs.
pub struct RunningMaster {
    context: Arc<MasterContext>,
    /// Its gRPC address.
    pub addr: SocketAddr,
    /// Its HTTP address.
    pub http: SocketAddr,
    server: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
    leader: tokio::task::JoinHandle<()>,
}

impl Master {
    /// Starts a master on its folder: recovers, listens, votes, and leads when it is elected.
    ///
    /// # Errors
    /// [`StartError`]; nothing was changed that a later start would miss.
    pub async fn start(config: MasterConfig) -> Result<RunningMaster, StartError> {
        Self::start_with_timing(config, Timing::default()).await
    }

    /// Like [`Master::start`], with another heartbeat interval and election timeout.
    ///
    /// # Errors
    /// As [`Master::start`].
    pub async fn start_with_timing(
        config: MasterConfig,
        timing: Timing,
    ) -> Result<RunningMaster, StartError> {
        let (beginning, bootstrap) = resolve_start_mode(&config)?;
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?;
        let grpc = listen(config.listen).await?;
        let http_socket = listen(config.http).await?;
        let (addr, http) = (
            local(&grpc, config.listen)?,
            local(&http_socket, config.http)?,
        );
        let raft = RaftConfig {
            cluster: config.cluster,
            me: config.master,
            addr: config.advertise.clone(),
            http: http.to_string(),
            listed: (1..).map(MasterId::new).zip(config.masters).collect(),
            dir: config.dir,
            beginning,
            speaks: config.speaks.clone(),
        };
        let raft = RaftHandle::start_with_timing(raft, timing).await?;
        tracing::info!(master = %config.master, %addr, %http, "starting");
        let context = Arc::new(MasterContext {
            cluster: config.cluster,
            me: config.master,
            raft,
            cut_nodes: watch::Sender::new(false),
            stop: watch::Sender::new(false),
        });
        let (inbox, inbox_receiver) = mpsc::channel(INBOX_MAX);
        let leader = LeaderTask::new(Arc::clone(&context), inbox_receiver, bootstrap, store);
        let files = catena_transport::open_files_max();
        let limits = ConnectionLimits::for_files(files);
        tracing::info!(files, limits.connections, limits.nodes, "connection limits");
        let pool = Pool::new(limits.connections);
        let http_pool = pool.clone();
        let limit = |socket| HttpListener::new(socket, http_pool);
        let grpc = GrpcListener::new(grpc, pool);
        let leader = essential::spawn("leader", leader.run());
        let probed = Arc::clone(&context);
        let health = Health::new(move || http::readiness(&probed), context.stop.subscribe());
        let routes = http::routes(&context, inbox.clone());
        catena_daemon::http::start(http_socket, limit, routes, health.clone())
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

/// What Raft begins with, and how the cluster is created if it is new.
fn resolve_start_mode(
    config: &MasterConfig,
) -> Result<(Option<raft::InitMode>, Option<Bootstrap>), StartError> {
    let file = match &config.beginning {
        None => return Ok((None, None)),
        Some(StartMode::Join) => return Ok((Some(raft::InitMode::Join), None)),
        Some(StartMode::New(new)) => return Ok((Some(raft::InitMode::New), Some(new.clone()))),
        Some(StartMode::Restore(file)) => file,
    };
    match read_backup(file, config.cluster) {
        Ok(state) => Ok((Some(raft::InitMode::Restored(Arc::new(state))), None)),
        // It was needed for the first start only, and may be gone by now.
        Err(_) if raft::is_used(&config.dir) => Ok((None, None)),
        Err(why) => Err(StartError::Backup {
            file: file.clone(),
            why,
        }),
    }
}

fn read_backup(file: &Path, cluster: ClusterId) -> Result<MasterState, String> {
    let bytes = catena_input::text::read_bytes(file, catena_input::limits::BACKUP);
    let bytes = bytes.map_err(|error| error.to_string())?;
    let backup = Backup::read(&bytes).map_err(|error| error.to_string())?;
    match backup.cluster() {
        Some(theirs) if theirs != cluster => Err(format!(
            "it is of cluster {theirs}, and this master of {cluster}: set `cluster_id`, or name the right file"
        )),
        _ => backup
            .state
            .restored(clock::wall())
            .map_err(|error| error.to_string()),
    }
}

/// Listens; the sockets of a process that is ending are still taken for a moment.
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
    listener: GrpcListener,
    limits: ConnectionLimits,
    health: Health,
    inbox: mpsc::Sender<LeaderEvent>,
    speaks: ProtocolRange,
) -> Result<(), tonic::transport::Error> {
    let control = ControlService::new(Arc::clone(&context), inbox.clone(), speaks);
    let control = wire::control_server::ControlServer::new(control)
        .max_encoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX)
        // A report of a node with every shard.
        .max_decoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX);
    let admin = wire::admin_server::AdminServer::new(AdminService {
        context: Arc::clone(&context),
        inbox,
        started: clock::now(),
    });
    let raft = context.raft.service();
    let admission = Admission::new(format!("master {}", context.me), || {});
    let nodes = Callers::Subscribers {
        calls_max: limits.nodes,
    };
    let server = catena_transport::server()
        .add_service(health.grpc_service())
        .add_service(admission.guard(control, nodes))
        .add_service(admission.guard(admin, Callers::Clients))
        .add_service(admission.guard(raft, Callers::Peers));
    let server = match tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(wire::DESCRIPTORS)
        .build_v1()
    {
        Ok(reflection) => server.add_service(reflection),
        Err(error) => {
            tracing::warn!(%error, "no reflection; serving goes on");
            server
        }
    };
    let incoming = listener.incoming().map(Ok::<_, std::io::Error>);
    server
        .serve_with_incoming_shutdown(incoming, context.stopped())
        .await
}

impl RunningMaster {
    /// Resolves when the master cannot go on; the reason was logged.
    ///
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        self.context.raft.failed().await
    }

    /// Stops: gives up leading, ends the connections; within a bound.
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
