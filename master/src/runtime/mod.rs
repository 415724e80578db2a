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
mod changes;
mod clock;
mod leader;
mod limits;
mod masters;
mod nodes;
mod pace;
mod pages;
mod places;
mod rollouts;
mod settings;
mod snapshots;
mod streams;
mod subscriptions;
mod views;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_daemon::essential;
use catena_daemon::health::Health;
use catena_proto::config::Settings;
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::level::Speaks;
use catena_proto::redirect;
use catena_proto::time::Mono;
use catena_proto::wire;
use catena_snapshots::{SnapshotStore, StoreError};
use catena_transport::{Admission, Callers, GrpcListener, HttpListener, Pool};
use futures::StreamExt;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tonic::Status;

use self::admin::AdminService;
use self::leader::Leader;
use self::limits::ConnectionLimits;
use self::subscriptions::ControlService;
use crate::backup::Backup;
use crate::raft::{self, Fatal, RaftConfig, RaftHandle, Timing};
use crate::state::MasterState;

/// Frames of all nodes that wait for the leader's loop; beyond it their streams wait.
const HEARD_MAX: usize = 4096;
/// How long a stopping master waits for its connections.
const STOP_WITHIN: Duration = Duration::from_secs(3);
/// How long a start waits for another process that holds its addresses and is ending.
const COPY_ENDS_WITHIN: Duration = Duration::from_secs(3);
const COPY_LOOK_EVERY: Duration = Duration::from_millis(20);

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
    pub beginning: Option<Beginning>,
    /// What this master can speak.
    pub speaks: Speaks,
}

/// What a master with an empty folder is started for.
#[derive(Clone, Debug)]
pub enum Beginning {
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
            Self::Raft(why) => why.exit_status(),
        }
    }
}

/// What all tasks of a master share.
pub(crate) struct Inner {
    pub(crate) cluster: ClusterId,
    pub(crate) me: MasterId,
    pub(crate) raft: RaftHandle,
    pub(crate) speaks: Speaks,
    pub(crate) started: Mono,
    /// A fault switch for tests: no node reaches this master. Never set in builds without the feature `testing`.
    pub(crate) cut_nodes: watch::Sender<bool>,
    stop: watch::Sender<bool>,
}

impl Inner {
    /// The newest applied state.
    pub(crate) fn state(&self) -> Arc<MasterState> {
        Arc::clone(&self.raft.states().borrow())
    }

    /// Whether this master leads, with a state that is caught up.
    pub(crate) fn is_leading(&self) -> bool {
        self.raft.leadership().borrow().is_some()
    }

    /// Sends whoever wants the leader there.
    pub(crate) fn check_leading(&self) -> Result<(), Status> {
        if self.is_leading() {
            return Ok(());
        }
        Err(self.not_leader())
    }

    /// "Ask the leader."
    pub(crate) fn not_leader(&self) -> Status {
        let leader = self.raft.metrics().leader;
        let elsewhere = leader.filter(|(id, _)| *id != self.me);
        redirect::not_leader(elsewhere.as_ref().map(|(_, addr)| addr.as_str()))
    }

    /// Resolves when the master is asked to stop.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.stop.subscribe();
        async move {
            // The sender lives as long as the master; if it is gone, so is the master.
            let _ = stop.wait_for(|stop| *stop).await;
        }
    }
}

/// Namespace of [`Master::start`].
#[derive(Debug)]
pub struct Master;

/// A master that runs.
pub struct RunningMaster {
    inner: Arc<Inner>,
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
        let (beginning, bootstrap) = beginning(&config)?;
        let store = config
            .snapshot_store
            .as_deref()
            .map(SnapshotStore::open)
            .transpose()?;
        let grpc = listen(config.listen).await?;
        let pages = listen(config.http).await?;
        let (addr, http) = (local(&grpc, config.listen)?, local(&pages, config.http)?);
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
        let inner = Arc::new(Inner {
            cluster: config.cluster,
            me: config.master,
            raft,
            speaks: config.speaks,
            started: clock::now(),
            cut_nodes: watch::Sender::new(false),
            stop: watch::Sender::new(false),
        });
        let (heard, hearing) = mpsc::channel(HEARD_MAX);
        let leader = Leader::new(Arc::clone(&inner), hearing, bootstrap, store);
        let files = catena_transport::open_files_max();
        let limits = ConnectionLimits::for_files(files);
        tracing::info!(files, limits.connections, limits.nodes, "connection limits");
        let pool = Pool::new(limits.connections);
        let http_pool = pool.clone();
        let limit = |socket| HttpListener::new(socket, http_pool);
        let grpc = GrpcListener::new(grpc, pool);
        let leader = essential::spawn("leader", leader.run());
        let probed = Arc::clone(&inner);
        let health = Health::new(move || http::readiness(&probed), inner.stop.subscribe());
        let routes = http::routes(&inner, heard.clone());
        catena_daemon::http::start(pages, limit, routes, health.clone())
            .await
            .map_err(|why| StartError::Listen { addr: http, why })?;
        let server = serve(Arc::clone(&inner), grpc, limits, health, heard);
        let server = essential::spawn("grpc server", server);
        Ok(RunningMaster {
            inner,
            addr,
            http,
            server,
            leader,
        })
    }
}

/// What Raft begins with, and how the cluster is created if it is new.
fn beginning(
    config: &MasterConfig,
) -> Result<(Option<raft::Beginning>, Option<Bootstrap>), StartError> {
    let file = match &config.beginning {
        None => return Ok((None, None)),
        Some(Beginning::Join) => return Ok((Some(raft::Beginning::Join), None)),
        Some(Beginning::New(new)) => return Ok((Some(raft::Beginning::New), Some(new.clone()))),
        Some(Beginning::Restore(file)) => file,
    };
    match read_backup(file, config.cluster) {
        Ok(state) => Ok((Some(raft::Beginning::Restored(Arc::new(state))), None)),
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
    let bytes = bytes.map_err(|why| why.to_string())?;
    let backup = Backup::read(&bytes).map_err(|why| why.to_string())?;
    match backup.cluster() {
        Some(theirs) if theirs != cluster => Err(format!(
            "it is of cluster {theirs}, and this master of {cluster}: set `cluster_id`, or name the right file"
        )),
        _ => backup
            .state
            .restored(clock::wall())
            .map_err(|why| why.to_string()),
    }
}

/// Listens; the sockets of a process that is ending are still taken for a moment.
async fn listen(addr: SocketAddr) -> Result<TcpListener, StartError> {
    let began = clock::now();
    loop {
        match catena_transport::bind(addr) {
            Err(why)
                if why.kind() == std::io::ErrorKind::AddrInUse
                    && clock::now().since(began) < COPY_ENDS_WITHIN =>
            {
                tokio::time::sleep(COPY_LOOK_EVERY).await;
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
    inner: Arc<Inner>,
    listener: GrpcListener,
    limits: ConnectionLimits,
    health: Health,
    heard: mpsc::Sender<subscriptions::Heard>,
) -> Result<(), tonic::transport::Error> {
    let control = ControlService::new(Arc::clone(&inner), heard.clone());
    let control = wire::control_server::ControlServer::new(control)
        .max_encoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX)
        // A report of a node with every shard.
        .max_decoding_message_size(catena_proto::limits::CONFIG_BYTES_MAX);
    let admin = wire::admin_server::AdminServer::new(AdminService {
        inner: Arc::clone(&inner),
        heard,
    });
    let raft = inner.raft.service();
    let admission = Admission::new(format!("master {}", inner.me), || {});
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
        Err(why) => {
            tracing::warn!(%why, "no reflection; serving goes on");
            server
        }
    };
    let incoming = listener.incoming().map(Ok::<_, std::io::Error>);
    server
        .serve_with_incoming_shutdown(incoming, inner.stopped())
        .await
}

impl RunningMaster {
    /// Resolves when the master cannot go on; the reason was logged.
    ///
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        self.inner.raft.failed().await
    }

    /// Stops: gives up leading, ends the connections; within a bound.
    pub async fn shutdown(mut self) {
        self.inner.stop.send_replace(true);
        let ended = async {
            let _ = (&mut self.leader).await;
            self.inner.raft.shutdown().await;
            let _ = (&mut self.server).await;
        };
        if tokio::time::timeout(STOP_WITHIN, ended).await.is_err() {
            self.server.abort();
        }
    }
}
