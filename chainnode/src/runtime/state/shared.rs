//! What all threads and tasks of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, KeyRange, NodeInfo};
use catena_proto::errors::{Reason, Refusal as WireRefusal};
use catena_proto::ids::{ClusterId, DiskId, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::limits;
use catena_proto::time::Mono;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use crate::control::restore_fence::RestoreFence;
use crate::engine::SharedEngine;
use crate::replica::{Identity, Input, Refusal, Replica, ReplicaSettings, Reply, ReplyTo, Request};
use crate::runtime::base::inbox::Inbox;
use crate::runtime::base::limits::INBOX_BYTES_MAX;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::base::stats::Tally;
use crate::runtime::config::fault_switch::Switch;
use crate::runtime::config::settings::InForce;
use crate::runtime::node::shutdown::Writes;
use crate::runtime::peer::duplicates::Duplicates;
use crate::runtime::peer::liveness::Fellows;
use crate::runtime::server::watch::Watches;
use crate::runtime::storage::corruption::Repairs;
use crate::runtime::storage::data_dir::DataDir;
use crate::runtime::storage::disk_space::{DiskSpace, SpaceState};
use crate::runtime::storage::disk_watch::DiskWatch;
use crate::runtime::storage::log_thread::LogQueue;
use crate::runtime::storage::read_pool::ReadPool;

/// Who this process is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Me {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) incarnation: Incarnation,
}

impl Me {
    pub(crate) const fn identity(&self, shard: ShardId) -> Identity {
        Identity {
            node: self.node,
            disk: self.disk,
            incarnation: self.incarnation,
            shard,
        }
    }
}

/// How this process presents itself: where it is reached, and what it can speak.
#[derive(Clone, Debug)]
pub(crate) struct Myself {
    pub(crate) addr: String,
    pub(crate) http: String,
    pub(crate) zone: String,
    pub(crate) speaks: ProtocolRange,
}

/// One replica and what hangs on it.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) id: ShardId,
    pub(crate) replica: RwLock<Replica>,
    /// Moves when the commit point, the epoch or the lease may let a waiting read go on.
    pub(crate) moved: watch::Sender<Seq>,
    /// Applied writes that the expiry index's garbage collector has not counted yet.
    pub(crate) index_debt: AtomicU64,
    /// Unix time in milliseconds since which this process has known a fenced replica to be so.
    pub(crate) fenced_since_ms: AtomicU64,
    /// A client has read here since the last lease round.
    asked: AtomicBool,
}

impl Shard {
    pub(crate) fn new(id: ShardId, replica: Replica) -> Self {
        let moved = watch::Sender::new(replica.commit());
        Self {
            id,
            replica: RwLock::new(replica),
            moved,
            index_debt: AtomicU64::new(0),
            fenced_since_ms: AtomicU64::new(crate::runtime::base::clock::wall_ms()),
            asked: AtomicBool::new(false),
        }
    }

    /// A client reads. What the node asks itself does not count.
    pub(crate) fn note_read(&self) {
        // Most find it so, and need not write to what all threads look at.
        if !self.asked.load(Ordering::Relaxed) {
            self.asked.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a client has read since the last call.
    pub(crate) fn was_read(&self) -> bool {
        self.asked.swap(false, Ordering::Relaxed)
    }
}

/// What the driver is asked to do.
#[derive(Debug)]
pub(crate) enum Work {
    /// Messages of one fellow, in order.
    Messages {
        from: NodeId,
        messages: Vec<catena_proto::message::Message>,
    },
    /// Clients' requests, each with its shard.
    Requests(Vec<(ShardId, Request)>),
    /// Any other inputs; they share a round.
    Inputs(Vec<(ShardId, Input)>),
    /// The stream to a fellow broke.
    LinkLost { to: NodeId },
    /// A newer cluster config was accepted by the node.
    Config(Arc<ClusterConfig>),
    /// The disk space plan admits other writes than before.
    DiskSpace,
    /// The node was asked to stop: what becomes of new writes; told when those before are answered.
    Leave(Writes, oneshot::Sender<()>),
    /// End.
    Stop,
}

/// Why the process has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fatal {
    /// The disk failed (status 4).
    Disk,
    /// A thread of the node panicked: an invariant does not hold, and going on could do harm.
    /// Also the end of a duplicate: see [`crate::runtime::RunningNode::duplicate`].
    Bug,
}

/// Answers that wait for one connection.
#[derive(Debug, Default)]
pub(crate) struct ReplyQueue {
    replies: Mutex<Vec<Reply>>,
    owner: AtomicWaker,
}

impl ReplyQueue {
    /// Moves what is there into `into`, which is empty; the caller's task is woken when there is more.
    pub(crate) fn take(&self, into: &mut Vec<Reply>, owner: &Waker) {
        self.owner.register(owner);
        std::mem::swap(&mut *self.replies.lock(), into);
    }
}

/// A unary call that waits for its answer.
type Unary = oneshot::Sender<Reply>;

/// A node's common state.
pub(crate) struct Shared {
    pub(crate) me: Me,
    pub(crate) engine: SharedEngine,
    pub(crate) read_pool: ReadPool,
    pub(crate) inbox: Inbox<Work>,
    /// For the log thread.
    pub(crate) log: Arc<LogQueue>,
    pub(crate) watches: Watches,
    /// For scans of one moment: each keeps the engine from dropping what is overwritten.
    pub(crate) moments: Arc<Semaphore>,
    /// One place for each scan that is under way.
    pub(crate) scans: Arc<Semaphore>,
    pub(crate) shards: RwLock<BTreeMap<ShardId, Arc<Shard>>>,
    /// The newest cluster config: routes and addresses. The epochs in force are the replicas'.
    pub(crate) config: RwLock<Arc<ClusterConfig>>,
    pub(crate) config_source: Mutex<&'static str>,
    /// What it owes to restored masters.
    pub(crate) testimony: Mutex<RestoreFence>,
    pub(crate) settings: InForce,
    /// The newest state that was seen to be in force on every replica that it names.
    pub(crate) effective: Mutex<ConfigPosition>,
    /// Who shares a chain with this node, and how the links to them are.
    pub(crate) fellows: Fellows,
    /// Something changed that the master wants to hear of at once; only the control task waits for it.
    pub(crate) changed: Notify,
    /// The subscription has to begin anew; only the control task waits for it.
    pub(crate) resubscribe: Notify,
    /// A master has said something on the present subscription.
    pub(crate) master_connected: AtomicBool,
    /// See [`crate::runtime::RunningNode::restart_repairs`].
    pub(crate) restart_repairs: AtomicBool,
    pub(crate) duplicates: Duplicates,
    /// The node was asked to stop, and wants to be taken out of its chains.
    pub(crate) leaving: AtomicBool,
    /// Whether the disk answers.
    pub(crate) disk: DiskWatch,
    pub(crate) repairs: Repairs,
    pub(crate) switch: Switch,
    pub(crate) metrics: Metrics,
    /// How it serves, for the master.
    pub(crate) tally: Tally,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    pub(crate) stopping: AtomicBool,
    pub(crate) started: Mono,
    pub(crate) myself: Myself,
    /// Unix time in milliseconds at which the level of free disk space last changed.
    pub(crate) disk_level_since_ms: AtomicU64,
    pub(crate) space: SpaceState,
    connections: RwLock<BTreeMap<u64, Arc<ReplyQueue>>>,
    connections_made: AtomicU64,
    unary: Mutex<BTreeMap<u64, Unary>>,
    unary_made: AtomicU64,
    /// Streams end when this becomes true, whatever their clients want.
    closing: watch::Sender<bool>,
    /// Last, so that the folder's lock is given back, and this is dropped, only when the engine is closed.
    pub(crate) held: Held,
}

/// What a node holds for as long as any thread or task of it lives.
#[derive(Debug)]
pub(crate) struct Held {
    /// Its folder, locked.
    pub(crate) folder: DataDir,
    /// Dropped with the last of them; whoever has the receiver sees that.
    pub(crate) _alive: mpsc::Sender<std::convert::Infallible>,
}

/// An answer that a unary call waits for. A caller that goes away leaves nothing behind.
pub(crate) struct Expected<'a> {
    shared: &'a Shared,
    pub(crate) to: ReplyTo,
    pub(crate) answer: oneshot::Receiver<Reply>,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.shared.unary.lock().remove(&self.to.request);
    }
}

/// The connection number of unary calls.
const UNARY: u64 = 0;

impl Shared {
    pub(crate) fn new(
        me: Me,
        engine: SharedEngine,
        config: ClusterConfig,
        settings: InForce,
        started: Mono,
        myself: Myself,
        held: Held,
    ) -> Self {
        Self {
            me,
            engine,
            read_pool: ReadPool::default(),
            inbox: Inbox::new(INBOX_BYTES_MAX),
            log: Arc::new(LogQueue::new()),
            watches: Watches::default(),
            moments: Arc::new(Semaphore::new(limits::SNAPSHOT_SCANS_PER_NODE_MAX)),
            scans: Arc::new(Semaphore::new(limits::SCANS_PER_NODE_MAX)),
            shards: RwLock::default(),
            config: RwLock::new(Arc::new(config)),
            config_source: Mutex::new("disk"),
            testimony: Mutex::default(),
            settings,
            effective: Mutex::default(),
            fellows: Fellows::default(),
            changed: Notify::new(),
            resubscribe: Notify::new(),
            master_connected: AtomicBool::new(false),
            restart_repairs: AtomicBool::new(false),
            duplicates: Duplicates::default(),
            leaving: AtomicBool::new(false),
            disk: DiskWatch::default(),
            repairs: Repairs::default(),
            switch: Switch::default(),
            metrics: Metrics::default(),
            tally: Tally::default(),
            fatal: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            started,
            myself,
            disk_level_since_ms: AtomicU64::new(0),
            space: SpaceState::default(),
            connections: RwLock::default(),
            connections_made: AtomicU64::new(UNARY),
            unary: Mutex::default(),
            unary_made: AtomicU64::new(0),
            closing: watch::Sender::new(false),
            held,
        }
    }

    /// Streams of clients and fellows end now.
    pub(crate) fn close(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.closing.send_replace(true);
        // Whoever still waits learns that the node stops.
        self.unary.lock().clear();
    }

    /// Resolves when streams have to end.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut closing = self.closing.subscribe();
        async move {
            // The sender is in `self`: if it is gone, so is the node.
            let _ = closing.wait_for(|closing| *closing).await;
        }
    }

    /// Waits a while, or until streams have to end.
    pub(crate) async fn pause(&self, span: std::time::Duration) {
        // Either way the caller looks at what it waits for.
        let _ = tokio::time::timeout(span, self.closed()).await;
    }

    /// Hands a replica the outcome of something that it asked for, or that is bounded in another way.
    pub(crate) fn tell(&self, shard: ShardId, input: Input) {
        self.inbox.push(Work::Inputs(vec![(shard, input)]));
    }

    /// Returns the latest measurement of the disk, without I/O.
    pub(crate) fn disk_space(&self) -> DiskSpace {
        self.space.measured()
    }

    pub(crate) fn config(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.config.read())
    }

    pub(crate) fn replica_settings(&self) -> ReplicaSettings {
        let settings = self.settings.get();
        ReplicaSettings {
            lease_ms: u32::try_from(settings.lease_ms).unwrap_or(u32::MAX),
            round_ms: u32::try_from(settings.lease_round_ms).unwrap_or(u32::MAX),
            whole_bytes: usize::try_from(settings.append_whole_bytes).unwrap_or(usize::MAX),
        }
    }

    pub(crate) fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.shards.read().get(&shard).cloned()
    }

    /// The chain that holds a key, as newest known: a replica's own config counts if it is newer.
    pub(crate) fn chain_of(&self, key: &[u8]) -> Option<ChainConfig> {
        let chain = self.config().chain_of(key).cloned()?;
        Some(self.newest(chain))
    }

    /// The newest config of a chain that this node knows.
    pub(crate) fn newest(&self, chain: ChainConfig) -> ChainConfig {
        let held = self
            .shard(chain.shard)
            .and_then(|s| s.replica.read().chain().cloned());
        held.filter(|held| held.epoch > chain.epoch)
            .unwrap_or(chain)
    }

    /// The chains that hold a range, in order, as newest known.
    ///
    /// A node that is new, or came back with an empty folder, refuses: keys that it knows nothing of are not absent.
    pub(crate) fn chains_over(&self, range: &KeyRange) -> Result<Vec<ChainConfig>, WireRefusal> {
        let config = self.config();
        let chains = config.chains.values();
        let mut chains: Vec<ChainConfig> = chains
            .filter(|chain| chain.range.overlap(range).is_some())
            .map(|chain| self.newest(chain.clone()))
            .collect();
        chains.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        if cover(&chains, range) {
            return Ok(chains);
        }
        let why = "this node does not know yet who holds all of the range: ask another one";
        Err(WireRefusal::new(Reason::NotReady, why))
    }

    pub(crate) fn nodes_of(&self, chain: &ChainConfig) -> Vec<NodeInfo> {
        let config = self.config();
        chain
            .members
            .iter()
            .filter_map(|m| config.nodes.get(&m.node).cloned())
            .collect()
    }

    /// A new connection's queue of answers.
    pub(crate) fn connect(&self) -> (u64, Arc<ReplyQueue>) {
        let number = self.connections_made.fetch_add(1, Ordering::Relaxed) + 1;
        let queue = Arc::new(ReplyQueue::default());
        self.connections.write().insert(number, Arc::clone(&queue));
        (number, queue)
    }

    pub(crate) fn disconnect(&self, number: u64) {
        self.connections.write().remove(&number);
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.read().len()
    }

    /// Names a unary call; its answer comes through what is returned.
    pub(crate) fn expect_unary(&self) -> Expected<'_> {
        let request = self.unary_made.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, answer) = oneshot::channel();
        self.unary.lock().insert(request, sender);
        let to = ReplyTo {
            connection: UNARY,
            request,
        };
        Expected {
            shared: self,
            to,
            answer,
        }
    }

    /// Hands answers to their connections: one lock and one wake-up a connection.
    pub(crate) fn deliver(&self, replies: &mut Vec<Reply>) {
        if replies.is_empty() {
            return;
        }
        replies.sort_by_key(|r| r.to.connection);
        let connections = self.connections.read();
        let mut rest = replies.drain(..).peekable();
        while let Some(first) = rest.next() {
            let number = first.to.connection;
            if number == UNARY {
                if let Some(waiting) = self.unary.lock().remove(&first.to.request) {
                    // The caller may have gone; then nobody wants the answer.
                    let _ = waiting.send(first);
                }
                continue;
            }
            let Some(queue) = connections.get(&number) else {
                continue;
            };
            let mut held = queue.replies.lock();
            held.push(first);
            while let Some(next) = rest.next_if(|r| r.to.connection == number) {
                held.push(next);
            }
            drop(held);
            queue.owner.wake();
        }
    }

    /// A replica's refusal as clients see it, with the route that they lack.
    pub(crate) fn explain(&self, shard: ShardId, refusal: &Refusal) -> WireRefusal {
        let said = refusal.to_client_error();
        self.metrics.refused(said.reason.as_str());
        match said.reason {
            Reason::WrongChain | Reason::NotReady => self.routed(shard, said),
            _ => said,
        }
    }

    /// Adds the newest config of a shard's chain.
    pub(crate) fn routed(&self, shard: ShardId, refusal: WireRefusal) -> WireRefusal {
        let known = self.config().chains.get(&shard).cloned();
        match known {
            Some(chain) => {
                let chain = self.newest(chain);
                let nodes = self.nodes_of(&chain);
                refusal.route(chain, nodes)
            }
            None => refusal,
        }
    }

    /// The process must end; the reason was logged.
    pub(crate) fn die(&self, why: Fatal) {
        self.close();
        self.fatal.send_replace(Some(why));
    }
}

/// Whether chains, in the order of their ranges, leave out no key of `wanted`.
fn cover(chains: &[ChainConfig], wanted: &KeyRange) -> bool {
    let mut next = Some(&wanted.start);
    for chain in chains {
        match next {
            Some(key) if chain.range.start > *key => return false,
            Some(_) => next = chain.range.end.as_ref(),
            None => return true,
        }
    }
    match (next, &wanted.end) {
        (None, _) => true,
        (Some(next), Some(end)) => next >= end,
        (Some(_), None) => false,
    }
}
