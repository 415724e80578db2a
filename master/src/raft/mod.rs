//! Raft for the masters: what they agree on, and who of them leads.
//!
//! ```text
//! commands ─▶ openraft ─▶ log_store ─▶ log_thread ─▶ catena-wal
//!               │  ▲
//!      network ─┘  └─ service           (JSON over gRPC, master to master)
//!               ▼
//!        state_machine ─▶ snapshot      ─▶ states(), leadership()
//!
//! beginning, acquaintance               who has a part, and with which folder
//! timers, timing, peers                 heartbeats, elections, connections
//! members, operator                     who votes, changed while the cluster runs
//! ```
//!
//! openraft decides; what is here gives it a disk, a network and a state, and
//! keeps it from what it must not do: vote with a memory that has holes, take a
//! damaged file for an empty one, or go on after a failed sync (FAULTS 11).

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: Raft's clocks, tasks, files and sockets are here"
)]

mod command_batch;
mod error;
mod fatal;
mod leadership;
mod membership;
mod proposals;
mod storage;
mod tasks;
mod timers;
mod timing;
mod transport;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::config::MasterInfo;
use catena_proto::ids::{ClusterId, DiskId, MasterId};
use catena_proto::level::{Level, ProtocolRange};
use catena_proto::wire;
use catena_proto::wire::raft_server::RaftServer;
use openraft::{Raft, ServerState};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

pub use self::command_batch::CommandBatch;
pub use self::error::{ProposeError, StartError};
pub use self::fatal::{Fatal, FatalSignal};
pub use self::membership::bootstrap::InitMode;
pub use self::membership::changes::{ChangePreview, MembershipChange};
pub use self::membership::operator::MembershipError;
pub use self::storage::log_store::{LogReader, LogStopper, LogStore};
pub use self::storage::snapshot::SnapshotError;
pub use self::storage::state_machine::{SnapshotBuilder, SnapshotStopper, StateMachine};
pub use self::tasks::SupervisedTokio;
pub use self::timing::{Timing, TimingError};
pub use self::transport::address_book::AddressBook;
pub use self::transport::network::{Network, Peer};
pub use self::transport::peers::{UNREACHABLE_ALARM, unreachable_detail};
pub use self::transport::service::RaftService;
pub use self::types::{
    COMMAND_BYTES_MAX, Entry, LogId, MasterNode, MasterRaft, Membership, RAFT_MESSAGE_BYTES_MAX,
    SNAPSHOT_BYTES_MAX, SnapshotMeta, StorageError, Term, Vote,
};

use self::membership::bootstrap::BootstrapTask;
use self::proposals::{Proposal, ProposalFailure};
use self::storage::data_dir::DataDir;
pub use self::storage::data_dir::is_used;
use self::transport::handshake::LocalMaster;
use self::transport::network::PeerClient;
use crate::state::{Applied, Command, MasterState};

#[doc(hidden)]
pub use crate::compat::raft::*;

/// What a master's Raft is started with.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The cluster.
    pub cluster: ClusterId,
    /// This master.
    pub me: MasterId,
    /// The gRPC address that others reach it at.
    pub addr: String,
    /// Its HTTP address.
    pub http: String,
    /// Masters and their gRPC addresses, as the start-up config lists them: every one for a new cluster, later only
    /// where to look for those that there are.
    pub listed: BTreeMap<MasterId, String>,
    /// This master's folder.
    pub dir: PathBuf,
    /// What an empty folder is for; without it, an empty one is refused. A used one ignores it.
    pub beginning: Option<InitMode>,
    /// What this master can speak.
    pub speaks: ProtocolRange,
}

/// What is known of Raft here and now: for status and metrics, never for decisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub role: &'static str,
    /// The newest term that this master knows.
    pub term: u64,
    /// Index of the last applied entry; 0 also before the first.
    pub applied: u64,
    /// The leader that this master knows, with its gRPC address.
    pub leader: Option<(MasterId, String)>,
}

/// A master's part in Raft, running.
pub struct RaftHandle {
    cluster: ClusterId,
    me: MasterId,
    listed: BTreeMap<MasterId, String>,
    book: AddressBook,
    timing: Timing,
    heartbeats_paused: Arc<AtomicBool>,
    local: LocalMaster,
    raft: Raft<MasterRaft>,
    states: watch::Receiver<Arc<MasterState>>,
    leadership: watch::Receiver<Option<Term>>,
    fatal_signal: FatalSignal,
    proposals: Semaphore,
    commands: mpsc::Sender<Proposal>,
    log: LogStopper,
    snapshots: Arc<SnapshotStopper>,
    /// Until it has stopped: the folder, and the tasks around Raft.
    running: Mutex<Option<(DataDir, Vec<JoinHandle<()>>)>>,
}

impl RaftHandle {
    /// Recovers what this master holds, and takes part: it votes, follows, and leads when it is elected. What it
    /// answers to others goes through [`RaftHandle::service`].
    ///
    /// # Errors
    /// [`StartError`]; nothing was changed that a later start would miss.
    pub async fn start(config: RaftConfig) -> Result<Self, StartError> {
        Self::start_with_timing(config, Timing::default()).await
    }

    /// Like [`RaftHandle::start`], with another heartbeat interval and election timeout.
    ///
    /// # Errors
    /// As [`RaftHandle::start`].
    pub async fn start_with_timing(config: RaftConfig, timing: Timing) -> Result<Self, StartError> {
        let RaftConfig {
            cluster,
            me,
            addr,
            http,
            listed,
            dir,
            beginning,
            speaks,
        } = config;
        let may_initialize = beginning.is_some();
        if matches!(beginning, Some(InitMode::New | InitMode::Restored(_)))
            && !listed.contains_key(&me)
        {
            return Err(StartError::NotListed { me });
        }
        let fatal_signal = FatalSignal::default();
        let (data_dir, mut log, mut machine) = storage::open(
            dir.clone(),
            cluster,
            me,
            may_initialize,
            fatal_signal.clone(),
        )
        .await?;
        let stored = openraft::StorageHelper::new(&mut log, &mut machine)
            .get_membership()
            .await;
        let stored = stored.map_err(|error| StartError::Raft(error.to_string()))?;
        let members = stored.effective().membership();
        if let Some(other) = membership::duplicates::find(cluster, me, &addr, members).await {
            tracing::error!("master {me} is already running at {other}");
            return Err(StartError::InUse { dir });
        }
        let node = MasterNode {
            addr,
            http,
            folder: data_dir.disk(),
        };
        let book = AddressBook::of(me, &node, timing);
        let network = Network {
            cluster,
            me,
            book: book.clone(),
            speaks: speaks.clone(),
        };
        let (states, log_stop) = (machine.states(), log.stopper());
        let snapshots = Arc::new(machine.stopper());
        let settings = timing
            .config(cluster.to_string())
            .validate()
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let raft = Raft::new(me, Arc::new(settings), network, log, machine)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let local = LocalMaster {
            master: me,
            node,
            raft: raft.clone(),
            states: states.clone(),
            speaks: speaks.clone(),
        };
        let leadership = watch::Sender::new(None);
        let led = leadership.subscribe();
        let bootstrap = BootstrapTask {
            cluster,
            local: local.clone(),
            book: book.clone(),
            listed: listed.clone(),
            beginning,
            caller: PeerClient {
                cluster,
                me,
                timeout: timing.silence_max(),
                peers: book.peers.clone(),
                speaks,
            },
            fatal_signal: fatal_signal.clone(),
        };
        let (commands, waiting) = mpsc::channel(timing::PROPOSALS_MAX);
        let heartbeats_paused = Arc::<AtomicBool>::default();
        let tasks = vec![
            essential::spawn(
                "raft heartbeats",
                timers::heartbeats(raft.clone(), timing, Arc::clone(&heartbeats_paused)),
            ),
            essential::spawn(
                "raft elections",
                timers::elections(raft.clone(), timing, book.peers.clone()),
            ),
            essential::spawn(
                "raft commands",
                proposals::write(raft.clone(), waiting, timing),
            ),
            essential::spawn(
                "raft leadership",
                leadership::watch(raft.clone(), leadership, fatal_signal.clone(), timing),
            ),
            essential::spawn(
                "raft membership",
                membership::changes::run(raft.clone(), book.clone(), led.clone()),
            ),
            essential::spawn("raft bootstrap", bootstrap.run()),
        ];
        Ok(Self {
            cluster,
            me,
            listed,
            book,
            timing,
            heartbeats_paused,
            local,
            raft,
            states,
            leadership: led,
            fatal_signal,
            proposals: Semaphore::new(timing::PROPOSALS_MAX),
            commands,
            log: log_stop,
            snapshots,
            running: Mutex::new(Some((data_dir, tasks))),
        })
    }

    /// Replicates a command and applies it; what it did. When this returns, [`RaftHandle::states`] shows it.
    ///
    /// Bounded in time. Dropping it may take the command back, or not.
    ///
    /// # Errors
    /// [`ProposeError`]: after `Unavailable` the command may have been applied, after the others it was not.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let bytes = serde_json::to_vec(&command).map_or(usize::MAX, |json| json.len());
        if bytes > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes });
        }
        let timeout = self.timing.propose_timeout();
        let permit = tokio::time::timeout(timeout, self.proposals.acquire()).await;
        let Ok(Ok(_permit)) = permit else {
            return Err(ProposeError::Busy);
        };
        let (done, response) = oneshot::channel();
        let waiting = Proposal {
            command,
            bytes,
            done,
        };
        // There is room, but for those that were given up and are not passed over yet.
        if self.commands.try_send(waiting).is_err() {
            return Err(ProposeError::Busy);
        }
        let unavailable = |why: String| ProposeError::Unavailable { why };
        match tokio::time::timeout(timeout, response).await {
            Ok(Ok(Ok(applied))) => Ok(applied),
            Ok(Ok(Err(ProposalFailure::NotLeader))) => Err(self.not_leading()),
            Ok(Ok(Err(ProposalFailure::Unavailable(why)))) => Err(unavailable(why)),
            Ok(Err(_)) => Err(unavailable("this master stops".to_owned())),
            Err(_) => Err(unavailable(format!("waited for {timeout:?}"))),
        }
    }

    fn not_leading(&self) -> ProposeError {
        ProposeError::NotLeader {
            leader: self.metrics().leader.filter(|(id, _)| *id != self.me),
        }
    }

    /// The newest applied state.
    #[must_use]
    pub fn states(&self) -> watch::Receiver<Arc<MasterState>> {
        self.states.clone()
    }

    /// The term in which this master leads, with a state that holds everything committed before; `None` else.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Option<Term>> {
        self.leadership.clone()
    }

    /// What is known of Raft here and now.
    #[must_use]
    pub fn metrics(&self) -> RaftStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let role = match metrics.state {
            _ if metrics.running_state.is_err() => "stopped",
            ServerState::Learner => "learner",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Leader => "leader",
            ServerState::Shutdown => "stopped",
        };
        let members = metrics.membership_config.membership();
        let leader = metrics.current_leader.map(|id| {
            let node = members.get_node(&id);
            let present = node.map(|node| self.book.resolve(id, node));
            (id, present.map_or_else(String::new, |node| node.addr))
        });
        RaftStatus {
            role,
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index),
            leader,
        }
    }

    /// Returns the masters that do not respond to this leader, each with the length of its silence.
    /// The list is empty on other masters.
    #[must_use]
    pub fn unreachable(&self) -> Vec<(MasterId, Duration)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.state != ServerState::Leader {
            return Vec::new();
        }
        let members = metrics.membership_config.nodes();
        members
            .filter_map(|(id, _)| Some((*id, self.book.peers.unreachable_for(*id)?)))
            .collect()
    }

    /// The masters that vote, for nodes and clients.
    #[must_use]
    pub fn voters(&self) -> Vec<MasterInfo> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<MasterId> = members.voter_ids().collect();
        let info = |id: MasterId| {
            let node = members.get_node(&id)?;
            Some(MasterInfo {
                master: id,
                addr: node.addr.clone(),
                http: node.http.clone(),
            })
        };
        voters.into_iter().filter_map(info).collect()
    }

    /// What every master can read, as far as they told this one: Raft gives each of them every command.
    #[must_use]
    pub fn level(&self) -> Level {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let all = metrics.membership_config.nodes().map(|(id, _)| *id);
        let levels = all.map(|id| match id == self.me {
            true => self.local.speaks.newest,
            false => self.book.level(id),
        });
        levels.min().unwrap_or_default()
    }

    /// Every master, those that are being added too; before there is a cluster, those that it shall have.
    #[must_use]
    pub fn members(&self) -> Vec<wire::MasterInfo> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let info = |id: &MasterId, addr: &str, http: &str| wire::MasterInfo {
            master_id: id.get(),
            addr: addr.to_owned(),
            http: http.to_owned(),
        };
        let members = metrics.membership_config.nodes();
        let members: Vec<_> = members
            .map(|(id, node)| info(id, &node.addr, &node.http))
            .collect();
        match members.is_empty() {
            true => self
                .listed
                .iter()
                .map(|(id, addr)| info(id, addr, ""))
                .collect(),
            false => members,
        }
    }

    /// The service that other masters call; its messages are bounded.
    #[must_use]
    pub fn service(&self) -> RaftServer<RaftService> {
        let service = RaftService::new(self.cluster, self.local.clone(), self.book.clone());
        RaftServer::new(service)
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX)
    }

    /// The random name of this master's folder.
    #[must_use]
    pub const fn disk_id(&self) -> DiskId {
        self.local.node.folder
    }

    /// Resolves when this master cannot go on: its process must end, with the status that it names. Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        self.fatal_signal.wait().await
    }

    /// Stops taking part. When it returns, the files are closed and the folder may be opened again.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not end in order");
        }
        self.log.stop().await;
        let snapshots = Arc::clone(&self.snapshots);
        // It waits for a snapshot that is being written.
        let _ = tokio::task::spawn_blocking(move || snapshots.stop()).await;
        let running = self.running.lock().take();
        if let Some((data_dir, tasks)) = running {
            for task in tasks {
                task.abort();
                let _ = task.await;
            }
            drop(data_dir);
        }
    }
}
