//! The driver: the one task that steps every replica of the node.
//!
//! Each round takes the whole inbox and produces at most one log batch, one message batch per peer
//! and one reply batch per connection. The driver runs on the same async workers as the socket
//! tasks, so a message passes between them without waking a thread. It must never block, and it
//! makes no protocol decisions.

mod drain;
mod events;
pub(crate) mod expiry;
mod quota_wait;
mod splits;
mod transactions;
mod window;
mod writes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use catena_composite::Seal;
use catena_daemon::essential;
use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::message::{Body, Message};
use catena_proto::record::Group;
use catena_proto::time::Mono;
use catena_shares::Traffic;
use foldhash::fast::FixedState;
use parking_lot::{Mutex, RwLockWriteGuard};

use self::drain::HeadChanges;
use self::drain::WriteDrain;
use self::events::log_event;
use self::expiry::ExpiryContext;
use self::quota_wait::QuotaWait;
use self::transactions::Exchange;
use self::window::WriteWindow;
use self::writes::Succession;
use self::writes::WriteBatcher;
use super::base::limits::AdmissionLimits;
use crate::control::restore_fence::RestoreFence;
use crate::replica::{
    Apply, Event, Handover, Host, InFlight, Input, MemoryBudget, MergeInput, Outputs, Recovered,
    Replica, Reply, StagedCopy, Startup, Timer,
};
use crate::runtime::base::clock::{self, ReusableTimer};
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::peer::liveness::{self, Peers};
use crate::runtime::peer::outbound::Links;
use crate::runtime::read::ReadPath;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::{Shard, Topology};
use crate::runtime::state::work::{DriverInbox, Work, WriteMode};
use crate::runtime::storage::apply_thread::{ApplyQueue, ApplyWork, Wipe};
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::log_thread::{LogQueue, LogWork};
use crate::runtime::storage::throttle::RepairThrottle;
use crate::space::disk::runtime::shared::{SpaceLevel, SpaceState};
use crate::space::quota::runtime::QuotaState;
use crate::space::quota::{Limit, QuotaInput};
use crate::transfer::runtime::packed_chunks::PackedChunks;
use crate::transfer::runtime::state_transfer::{self, TransferSender};
use crate::transfer::{TransferSlots, Urgency};

/// The state that the driver reads, and the workers to which it hands outputs.
pub(crate) struct DriverContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) topology: Arc<Topology>,
    pub(crate) admission: AdmissionLimits,
    pub(crate) traffic: Traffic,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) replies: Arc<ReplyRouter>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) settings: Arc<CurrentSettings>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) throttle: Arc<RepairThrottle>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) restore_fence: Arc<Mutex<RestoreFence>>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) transfer_sender: Arc<TransferSender>,
    pub(crate) packed_chunks: Arc<PackedChunks>,
    pub(crate) expiry: Arc<ExpiryContext>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) quotas: Arc<QuotaState>,
    /// True if heads give their records a timestamp, for point-in-time restores.
    pub(crate) timestamps_records: bool,
}

/// The driver task and the state that only it uses.
pub(crate) struct Driver {
    ctx: DriverContext,
    links: Links,
    log: Arc<LogQueue>,
    apply: Arc<ApplyQueue>,
    timers: BTreeSet<(Mono, ShardId, Timer)>,
    armed: BTreeMap<(ShardId, Timer), Mono>,
    shards: HashMap<ShardId, Arc<Shard>, FixedState>,
    /// The staged copies that the disk holds, until their replicas have started.
    staged: BTreeMap<ShardId, StagedCopy>,
    window: WriteWindow,
    batcher: WriteBatcher,
    quota_wait: QuotaWait,
    succession: Succession,
    /// Limits how many replicas receive a state transfer at once.
    transfer_slots: TransferSlots,
    /// Holds writes back during a graceful shutdown.
    drain: WriteDrain,
    head_changes: HeadChanges,
    round: Round,
    exchange: Exchange,
    /// True if a chain changed in this round, so that the set of peers may have changed.
    chains_changed: bool,
    /// The room in the disk's reserve that the replicas know.
    reserve_room_bytes: u64,
    in_flight: InFlight,
}

impl Drop for Driver {
    /// Closes the queues of the log and apply threads, so that those threads end with the driver.
    fn drop(&mut self) {
        self.log.close();
        self.apply.close();
    }
}

/// The outputs of one round, by destination.
#[derive(Default)]
struct Round {
    out: Outputs,
    log: Vec<LogWork>,
    apply: Vec<ApplyWork>,
    messages: BTreeMap<NodeId, Vec<Message>>,
    replies: Vec<Reply>,
}

impl Driver {
    pub(crate) fn new(
        ctx: DriverContext,
        links: Links,
        log: Arc<LogQueue>,
        apply: Arc<ApplyQueue>,
    ) -> Self {
        Self {
            ctx,
            links,
            log,
            apply,
            timers: BTreeSet::new(),
            armed: BTreeMap::new(),
            shards: HashMap::default(),
            staged: BTreeMap::new(),
            window: WriteWindow::default(),
            batcher: WriteBatcher::default(),
            quota_wait: QuotaWait::default(),
            succession: Succession::default(),
            transfer_slots: TransferSlots::default(),
            drain: WriteDrain::default(),
            head_changes: HeadChanges::default(),
            round: Round::default(),
            exchange: Exchange::default(),
            chains_changed: false,
            reserve_room_bytes: u64::MAX,
            in_flight: InFlight::default(),
        }
    }

    /// Starts the recovered replicas, then runs until [`Work::Stop`].
    pub(crate) async fn run(
        mut self,
        recovered: BTreeMap<ShardId, Recovered>,
        staged: BTreeMap<ShardId, StagedCopy>,
    ) {
        self.staged = staged;
        self.check_reserve();
        self.start_recovered(recovered);
        let config = self.ctx.topology.config();
        self.on_config(&config);
        self.dispatch();
        let (inbox, metrics) = (Arc::clone(&self.ctx.inbox), Arc::clone(&self.ctx.metrics));
        let (mut taken, mut wakeup) = (Vec::new(), ReusableTimer::new());
        loop {
            self.wait(&mut wakeup).await;
            if !inbox.take(&mut taken, Some(Duration::ZERO)) {
                break;
            }
            let (began, mut stop) = (clock::now(), false);
            let _span = metrics.cpu.driver.span();
            for work in taken.drain(..) {
                match work {
                    Work::Requests(writes) => self.on_writes(clock::now(), writes),
                    Work::Messages { from, messages } => {
                        for message in messages {
                            self.on_message(from, message);
                        }
                    }
                    Work::Transaction(shard, input) => self.exchange.push_input(shard, *input),
                    Work::Pause { id, range, begun } => self.pause(id, range, begun),
                    Work::Resume(id) => self.resume(id),
                    Work::Inputs(inputs) => {
                        for (shard, input) in inputs {
                            self.step(shard, input);
                        }
                    }
                    Work::LinkLost { to } => self.step_all(|| Input::LinkLost { to }),
                    Work::Config(config) => self.on_config(&config),
                    Work::Mode => self.pass_settings(),
                    Work::Forget(shards) => self.forget(&shards),
                    Work::DiskSpace => self.on_disk_space(),
                    Work::Leave(mode, done) => {
                        self.drain.begin(mode, done);
                        if mode != WriteMode::Accept {
                            self.hold(Vec::new());
                        }
                        self.release_drained();
                    }
                    Work::Stop => stop = true,
                }
            }
            self.check_reserve();
            self.advance_head_changes();
            self.release_batch();
            self.fire_timers();
            self.transfer_slots.expire(clock::now());
            let waiting = self.transfer_slots.waiting();
            let gauge = &self.ctx.throttle.transfers_waiting;
            gauge.store(waiting, Ordering::Relaxed);
            if self.drain.mode != WriteMode::Accept {
                self.release_drained();
            }
            self.run_transactions();
            self.dispatch();
            self.drain.notify_if_drained(|| {
                let mut shards = self.shards.values();
                !self.window.is_empty()
                    || !self.batcher.is_empty()
                    || shards.any(|s| s.replica.read().has_pending_writes())
            });
            metrics.stages.driver.add(clock::now().since(began));
            if stop {
                break;
            }
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message.body {
            Body::Transaction(inner) => self.on_transaction_message(from, message.shard, *inner),
            Body::StatePage(ref chunk) if chunk.packed.is_some() => {
                let replica = self
                    .shards
                    .get(&message.shard)
                    .map(|shard| shard.replica.read());
                if let Some(range) =
                    replica.and_then(|replica| Some(replica.chain()?.range.clone()))
                {
                    let chunks = Arc::clone(&self.ctx.packed_chunks);
                    essential::spawn("chunk verification", chunks.verify(from, message, range));
                }
            }
            _ => self.step(message.shard, Input::Message { from, message }),
        }
    }

    /// Waits for work or a timer.
    async fn wait(&self, wakeup: &mut ReusableTimer) {
        let timer = self.timers.first().map(|(at, ..)| *at);
        let next = [
            timer,
            self.window.next_at(clock::now),
            self.batcher.next_at(),
            self.quota_wait.next_at(),
            self.succession.next_at(),
            self.head_changes.next_at(),
        ];
        let next = next.into_iter().flatten().min();
        tokio::select! {
            biased;
            () = self.ctx.inbox.wait_non_empty() => {}
            () = wakeup.wait_until(next) => {}
        }
        yield_to_ready_tasks().await;
    }

    /// During shutdown, passes held writes to replicas that are no longer head. Those refuse them
    /// with the new route.
    fn release_drained(&mut self) {
        let (shards, me) = (&self.shards, self.ctx.identity.node);
        let heads = |shard| {
            let handle = shards.get(&shard);
            handle.is_some_and(|handle| drain::heads(handle.replica.read().chain(), me))
        };
        let ready = self.drain.take_ready(heads, &mut self.round.replies);
        for (shard, requests) in ready {
            self.step(shard, Input::Submissions(requests));
        }
    }

    /// Starts a replica, and returns its first requests to other replicas.
    fn start(&mut self, shard: ShardId, mut found: (Recovered, Startup)) -> Vec<Handover> {
        found.1.wall_ms = self.ctx.timestamps_records.then(clock::wall_ms);
        found.1.seal = Seal::new(self.ctx.identity.cluster.to_bytes());
        found.1.staged = self.staged.remove(&shard);
        let id = self.ctx.identity.replica_identity(shard);
        let settings = self.ctx.settings.for_replica(self.ctx.topology.mode.get());
        let replica = Replica::start(id, settings, found, None, clock::now(), &mut self.round.out);
        let recovered = replica.newest_config().map(|chain| chain.recovered);
        let handle = Arc::new(Shard::new(shard, replica));
        let topology = &self.ctx.topology;
        topology.record_recovery(&handle, recovered.unwrap_or_default());
        self.ctx
            .topology
            .shards
            .write()
            .insert(shard, Arc::clone(&handle));
        self.shards.insert(shard, handle);
        self.collect(shard);
        std::mem::take(&mut self.round.out.handovers)
    }

    fn on_disk_space(&mut self) {
        let plan = self.ctx.space.plan();
        self.check_reserve();
        self.step_all(|| Input::ReadOnly(plan.level == SpaceLevel::Full));
        self.step_all(|| Input::LogFull(plan.log_full));
    }

    fn check_reserve(&mut self) {
        let backlog = &self.ctx.reads.storage.backlog;
        let bytes = self.ctx.space.reserve_room_bytes(backlog.added_bytes());
        if std::mem::replace(&mut self.reserve_room_bytes, bytes) != bytes {
            self.step_all(|| Input::ReserveRoom(bytes));
        }
    }

    fn step_all(&mut self, input: impl Fn() -> Input) {
        let shards: Vec<ShardId> = self.shards.keys().copied().collect();
        for shard in shards {
            self.step(shard, input());
        }
    }

    /// Passes an input to its replica. Many writes take several steps, since readers wait for each.
    fn step(&mut self, id: ShardId, input: Input) {
        let Input::Submissions(all) = input else {
            return self.step_once(id, input);
        };
        for some in writes::in_steps(all) {
            self.step_once(id, Input::Submissions(some));
        }
    }

    fn step_once(&mut self, id: ShardId, input: Input) {
        let shard = self.shards.get(&id);
        let Some(shard) = shard.filter(|shard| !self.head_changes.blocks(shard, &input)) else {
            // A peer may know of a shard before this node does. Dropping its messages loses
            // nothing.
            match input {
                Input::Submissions(requests) => {
                    let refusal = crate::replica::Refusal::NotInCharge { shard: id };
                    let refused = requests
                        .iter()
                        .map(|s| Reply::refused(s.request.reply_to, refusal.clone()));
                    self.round.replies.extend(refused);
                }
                Input::Message { from, message } => {
                    if let Body::Refuse(chain) = &message.body {
                        self.start_announced(from, chain);
                    }
                }
                _ => {}
            }
            return;
        };
        let recency = &self.ctx.topology.recency;
        recency.on_input(&input);
        shard.meter.on_input(&input, || self.ctx.topology.config());
        let (moved, commit) = {
            let mut replica = shard.replica.write();
            if self.is_blocked_by_restore_fence(&replica, &input) {
                return;
            }
            let mark = |r: &Replica| {
                let epoch = r.chain().map(|chain| chain.epoch);
                (
                    (r.commit(), r.disclosed()),
                    epoch,
                    r.is_paused_by_merge(),
                    r.ownership().is_taken_over(),
                )
            };
            let (before, last) = (mark(&replica), replica.last());
            let wall_ms = self.ctx.timestamps_records.then(clock::wall_ms);
            if let Some(news) = self.in_flight.before_step(&replica) {
                replica.step_timestamped(clock::now(), wall_ms, news, &mut self.round.out);
            }
            replica.step_timestamped(clock::now(), wall_ms, input, &mut self.round.out);
            self.in_flight.after_step(&replica);
            recency.on_logged(&replica, &self.round.out.persist);
            if let Some(chain) = replica.newest_config()
                && chain.recovered != shard.recovered()
            {
                self.ctx.topology.record_recovery(shard, chain.recovered);
            }
            if replica.is_paused_by_merge() != before.2 {
                *shard.pause_changed.lock() = Some(clock::now());
            }
            if before.1.is_some() && replica.chain().map(|chain| chain.epoch) != before.1 {
                *shard.epoch_changed.lock() = Some(clock::now());
            }
            // After a truncation, the record that a read waits for may never commit.
            let moved = mark(&replica) != before || replica.last() < last;
            let commit = replica.commit();
            if replica.last() > last {
                // The next step of a batch would take the lock again before a reader has woken up.
                RwLockWriteGuard::unlock_fair(replica);
            }
            (moved, commit)
        };
        if moved && shard.moved.receiver_count() > 0 {
            shard.moved.send_replace(commit);
        }
        self.collect(id);
        for handover in std::mem::take(&mut self.round.out.handovers) {
            self.hand_over(id, handover);
        }
    }

    /// Returns true if `input` brings a config that the restore fence blocks, from a peer or from a
    /// merge. Must be called with the replica locked, so that every config that the replica has
    /// accepted is reported to the restored masters.
    fn is_blocked_by_restore_fence(&self, replica: &Replica, input: &Input) -> bool {
        if let Input::Merge(input) = input {
            let fence = *self.ctx.restore_fence.lock();
            return input.needs_unfenced_node() && fence.is_engaged(clock::now());
        }
        let Input::Message { from, message } = input else {
            return false;
        };
        matches!(message.body, Body::Refuse(_)) && {
            let fence = *self.ctx.restore_fence.lock();
            !fence.admits_message(clock::now(), *from, message, replica.newest_config())
        }
    }

    /// Sorts the outputs of a step by destination.
    fn collect(&mut self, id: ShardId) {
        let round = &mut self.round;
        let out = &mut round.out;
        round
            .log
            .extend(out.persist.drain(..).map(|p| LogWork::Persist(id, p)));
        for read in out.log_reads.drain(..) {
            if !read.learner {
                round.log.push(LogWork::Read(id, read));
                continue;
            }
            let (throttle, log) = (Arc::clone(&self.ctx.throttle), Arc::clone(&self.log));
            essential::spawn("log read", async move {
                throttle.wait_for_budget().await;
                log.push(vec![LogWork::Read(id, read)]);
            });
        }
        let mut discarded = std::mem::take(&mut out.discarded);
        for apply in out.apply.drain(..) {
            let describe =
                || describe_wipe(self.shards.values(), id, std::mem::take(&mut discarded));
            let wipe = matches!(apply, Apply::Wipe).then(describe);
            round.apply.push(self.apply.work(id, wipe, apply));
        }
        for mut send in out.send.drain(..) {
            if let Body::PullPage(pull) = &mut send.message.body {
                let (urgency, now) = (Urgency::of(&self.ctx.topology.config(), id), clock::now());
                if !self.transfer_slots.request(id, pull.page_no, urgency, now) {
                    // No transfer slot is free. The replica repeats its request.
                    continue;
                }
                pull.accepts_packed = self.ctx.packed_chunks.accepts(id, pull.page_no);
            }
            round
                .messages
                .entry(send.to)
                .or_default()
                .push(send.message);
        }
        round.replies.append(&mut out.replies);
        let transactions = out.transactions.drain(..).map(|output| (id, output));
        self.exchange.outputs.extend(transactions);
        for read in out.page_reads.drain(..) {
            let chain = self
                .shards
                .get(&id)
                .and_then(|s| s.replica.read().chain().cloned());
            if let Some(ChainConfig { range, .. }) = chain {
                let sender = Arc::clone(&self.ctx.transfer_sender);
                essential::spawn(
                    "state transfer",
                    state_transfer::serve(sender, id, range, read),
                );
            }
        }
        for read in out.due_reads.drain(..) {
            let ctx = Arc::clone(&self.ctx.expiry);
            essential::spawn("expiry search", expiry::serve(ctx, id, read));
        }
        for (timer, at) in out.timers.drain(..) {
            if let Some(old) = self.armed.insert((id, timer), at) {
                self.timers.remove(&(old, id, timer));
            }
            self.timers.insert((at, id, timer));
        }
        if !out.events.is_empty() {
            self.ctx.signals.report_wanted.notify_one();
        }
        for event in out.events.drain(..) {
            if event == (Event::Scan { done: true }) {
                self.transfer_slots.release(id);
            }
            if let (Event::Fenced { .. }, Some(shard)) = (&event, self.shards.get(&id)) {
                let since = &shard.fenced_since_ms;
                since.store(clock::wall_ms(), std::sync::atomic::Ordering::Relaxed);
            }
            if event == Event::Deleting {
                self.ctx.corruption.forget(id);
            }
            if let Event::EpochEntered { epoch } = event {
                self.chains_changed = true;
                let config = self.ctx.topology.config();
                if config.chains.get(&id).is_none_or(|c| c.epoch < epoch) {
                    // C3: the epoch came with a peer's refusal, before any master sent it.
                    *self.ctx.topology.config_source.lock() = "peer";
                }
            }
            log_event(id, &event);
        }
    }

    fn fire_timers(&mut self) {
        let now = clock::now();
        while let Some((at, shard, timer)) = self.timers.first().copied() {
            if at > now {
                break;
            }
            self.timers.remove(&(at, shard, timer));
            self.armed.remove(&(shard, timer));
            let take_read_mark = |handle: &Arc<Shard>| handle.take_read_mark();
            if timer == Timer::Round && self.shards.get(&shard).is_some_and(take_read_mark) {
                self.step(shard, Input::Asked);
            }
            self.step(shard, Input::Timer(timer));
        }
    }

    fn dispatch(&mut self) {
        if std::mem::take(&mut self.chains_changed) {
            self.update_peers();
        }
        let round = &mut self.round;
        let is_kept = self.succession.next_at().is_some() && {
            // A transaction has locks meanwhile.
            let mut messages = round.messages.values().flatten();
            let is_urgent = messages.any(|message| matches!(message.body, Body::Transaction(_)));
            self.succession
                .keeps(clock::now(), round.log.len(), is_urgent)
        };
        for (to, messages) in &mut round.messages {
            if !messages.is_empty() && !is_kept {
                self.links.send(*to, take_all(messages));
            }
        }
        if !round.log.is_empty() && !is_kept {
            self.log.push(take_all(&mut round.log));
        }
        self.ctx.replies.deliver(&mut round.replies);
        if !round.apply.is_empty() {
            self.apply.push(take_all(&mut round.apply));
        }
    }
}

/// Takes the items, and leaves a vector with capacity for as many.
fn take_all<T>(items: &mut Vec<T>) -> Vec<T> {
    let room = Vec::with_capacity(items.len());
    std::mem::replace(items, room)
}

/// Yields once, so that ready tasks can add work to this round.
///
/// `tokio::task::yield_now` would keep the driver on this worker, however long that is busy with
/// reads. Waking itself puts the driver at the end of the run queue, where another worker can steal
/// it.
async fn yield_to_ready_tasks() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Passes a new cluster config to the replicas.
impl Driver {
    /// Passes each chain config to its replica, which applies its own acceptance rule (C1).
    fn on_config(&mut self, config: &ClusterConfig) {
        self.links.route(config);
        let recency = &self.ctx.topology.recency;
        recency.configure(&config.quotas, self.ctx.admission);
        let me = self.ctx.identity.node;
        for chain in config.chains.values() {
            let named = chain.position(me).is_some();
            let learns = config.learners.iter().any(|l| {
                l.shard == chain.shard && l.node == me && l.disk == self.ctx.identity.disk
            });
            if !self.shards.contains_key(&chain.shard) {
                if !named && !learns {
                    continue;
                }
                self.start_empty(chain);
            }
            self.pass_floor(chain.shard, config);
            self.step(chain.shard, Input::Learn(learns));
            self.pass_chain(chain, config);
        }
        self.pass_merge_plans(config);
        if self
            .shards
            .keys()
            .any(|shard| !config.chains.contains_key(shard))
        {
            self.stop_orphans();
        }
        self.pass_settings();
        let room = self.memory_per_replica();
        self.window
            .set_limits(room.pending, self.ctx.admission.writes_bytes());
        self.step_all(|| Input::Room(room));
        self.step_all(|| Input::Quota(QuotaInput::Limits(Limit::all_of(config))));
        self.ctx.quotas.configured.notify_one();
        self.on_disk_space();
        self.chains_changed = true;
    }

    fn pass_settings(&mut self) {
        let settings = self.ctx.settings.for_replica(self.ctx.topology.mode.get());
        self.step_all(|| Input::Settings(settings));
    }

    /// Recomputes the set of peers from both the cluster config and the replicas' configs, since
    /// either may be newer.
    fn update_peers(&self) {
        let config = self.ctx.topology.config();
        let me = self.ctx.identity;
        let mut found = BTreeSet::new();
        let mut add = |chain: &ChainConfig| {
            liveness::add_chain_peers(&mut found, chain, &config.learners, me.node, me.disk);
        };
        config.chains.values().for_each(&mut add);
        for shard in self.shards.values() {
            if let Some(chain) = shard.replica.read().chain() {
                add(chain);
            }
        }
        self.ctx.peers.set_peers(found);
        self.ctx.signals.report_wanted.notify_one();
    }

    /// Passes the floor of `shard` to its replica, unless that has it. The child of a split that
    /// `config` lacks gets its parent's floor instead, with its rows.
    fn pass_floor(&mut self, shard: ShardId, config: &ClusterConfig) {
        let held = self.shards.get(&shard).map(|of| of.replica.read().floor());
        if held.is_some_and(|held| held.changed_at < config.floors.changed_at)
            && config.chains.contains_key(&shard)
        {
            self.step(shard, Input::Floor(config.floors.of(shard)));
        }
    }
}

/// The driver's part of a merge: it passes on the masters' plans, and drops the replicas that have
/// ended (rule J8).
impl Driver {
    /// Notifies each replica whether the masters want to merge it into its left neighbor (J1).
    fn pass_merge_plans(&mut self, config: &ClusterConfig) {
        for shard in Vec::from_iter(self.shards.keys().copied()) {
            let plan = config.merges.get(&shard).cloned();
            self.step(shard, MergeInput::Plan(plan).into());
        }
    }

    /// Returns the share of the node's memory for each replica that has not ended.
    fn memory_per_replica(&self) -> MemoryBudget {
        let live = self
            .shards
            .values()
            .filter(|shard| shard.replica.read().ownership().may_have_rows());
        self.ctx.admission.per_replica(live.count())
    }

    /// Drops replicas of which the log has no entry left, unless a config has revived them since.
    fn forget(&mut self, shards: &[ShardId]) {
        for id in shards {
            if self
                .shards
                .get(id)
                .is_some_and(|shard| shard.replica.read().is_obsolete())
            {
                self.shards.remove(id);
                self.ctx.topology.shards.write().remove(id);
                self.ctx.corruption.forget(*id);
                self.round.log.push(LogWork::Forget(*id));
            }
        }
    }
}

/// Describes the wipe of the replica `id`, whose log has just `discarded` some unapplied records.
fn describe_wipe<'a>(
    shards: impl Iterator<Item = &'a Arc<Shard>>,
    id: ShardId,
    discarded: Vec<Group>,
) -> Box<Wipe> {
    let mut wipe = Box::new(Wipe {
        unapplied: discarded,
        ..Wipe::default()
    });
    for shard in shards {
        let replica = shard.replica.read();
        if shard.id == id {
            wipe.range = replica.keys_to_wipe();
            wipe.is_redundant = replica.is_deleted() && !replica.ownership().has_ended();
            wipe.log_time = replica.log_time();
        } else if replica.synced_chain().is_none() {
            // P5: a parent that has missed a split still has records of the keys that it has ceded.
            wipe.unapplied.extend(replica.unapplied_groups());
        }
    }
    wipe
}
