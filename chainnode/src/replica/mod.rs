//! The chain replication protocol for one replica, as a pure state machine.
//!
//! [`Replica::step`] takes the time and one [`Input`], and appends to [`Outputs`]. This module must
//! not use I/O, clocks, randomness, tasks or locks: the runtime, the simulation and the golden
//! scenarios all drive the same code. Rule numbers (C1, L2, ...) refer to
//! `docs/internals/protocol.md`.
//!
//! | module | purpose |
//! |---|---|
//! | `io`, `event` | inputs, outputs, events and timers |
//! | `condition` | how far the replica is in sync, and who owns its keys |
//! | `epoch` | configs, epoch changes, fencing, read leases and deletion (C, R, M5) |
//! | `write` | the write path at the head (V, D1) |
//! | `session` | deduplication of retries (E) |
//! | `expiry` | TTL expiry |
//! | `link` | the two ends of a link, and state transfers (L, M4) |
//! | `log` | the log window, the durable metadata, and startup (L5) |
//! | `advance` | getting in sync, committing and applying (S2) |
//! | `floor` | withholding records that have too few copies (F) |
//! | `staging` | state transfers that keep the old rows until the new ones are complete (F5) |
//! | `read` | point reads, scans and watches |
//! | `split` | shard splits (P) |
//! | `merge` | shard merges (J) |
//! | `transaction` | transactions across shards (T) |
//! | `status`, `mutant` | status reports and deliberate bugs |

mod advance;
mod condition;
mod epoch;
mod event;
mod expiry;
mod floor;
mod io;
mod link;
mod log;
mod merge;
mod mutant;
mod read;
mod session;
mod settings;
mod split;
mod staging;
mod status;
mod transaction;
mod write;

use catena_proto::config::{ChainConfig, ChainPhase, Member, Role};
use catena_proto::ids::{DiskId, Epoch, LogTime, NodeId, Seq, ShardId};
use catena_proto::limits;
use catena_proto::message::{Body, Message, Shortage};
use catena_proto::standby::ClusterMode;
use catena_proto::time::Mono;

use self::condition::Condition;
use self::epoch::deletion::Deletion;
use self::epoch::in_force::Announcements;
use self::epoch::in_force::InForce;
use self::epoch::lease::Rounds;
use self::epoch::lease::Usage;
use self::epoch::lease_wait::LeaseWaits;
use self::epoch::sync::SyncState;
use self::expiry::Expiry;
use self::floor::FloorState;
use self::io::Timers;
use self::link::Links;
pub(crate) use self::link::receiver::row_bytes;
use self::log::clock::LogClock;
use self::log::engine_state::EngineState;
use self::log::engine_state::Positions;
use self::log::meta::MetaWrites;
use self::log::overlay::Overlay;
use self::log::window::LogWindow;
use self::merge::Merges;
use self::mutant::ActiveMutant;
use self::read::point::ReadPoint;
pub(crate) use self::session::SessionLimits;
use self::session::{Eviction, Sessions};
use self::split::child::Ancestry;
use self::split::splits::Splits;
use self::staging::Staging;
use self::transaction::Transactions;
use self::transaction::tenure::Tenure;
use self::write::append_delta::SealedValues;
use self::write::head::Waiters;
use self::write::record_batch::RecordBatch;
use self::write::shortage::Shortages;
use self::write::stamps::Stamps;
use crate::space::quota::Allowances;

pub use self::event::Event;
#[cfg(test)]
pub(crate) use self::expiry::Schedule as ExpirySchedule;
pub use self::expiry::{
    ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearch, ExpirySearchResult,
};
pub use self::io::{
    Apply, ChunkRead, Identity, Input, LogRead, MemoryBudget, MetaNo, Outputs, Persist, Recovered,
    Reply, ReplyTo, Request, Send, StateProgress, Timer, TransferCursor,
};
pub use self::link::catch_up::{CatchUpBytes, CatchUpProgress};
pub(crate) use self::log::committed::records_between;
pub use self::log::meta::{Meta, MetaError};
pub(crate) use self::merge::{MergeInput, MergeRequest, PastMerge};
pub use self::mutant::{MUTANTS, Mutant};
pub use self::read::point::{KeyState, ReadRefusal, ReadView};
pub use self::read::scan_page::{PageLimit, ReadPage, merge, merge_through, rows_to_read};
pub(crate) use self::read::watch::WatchGap;
pub use self::read::watch::{WATCH_READ_BYTES, Watch, WatchEnd, WatchStep};
pub use self::session::Submission;
pub use self::settings::ReplicaSettings;
pub use self::split::child::Fork;
pub(crate) use self::split::host::Host;
pub use self::split::parent::Handover;
pub(crate) use self::split::parent::is_own_key;
pub(crate) use self::split::rebuild::Startup;
pub use self::split::rebuild::{ForkRun, PastFork};
pub(crate) use self::staging::{StagedCopy, StagingOp, StagingResult};
pub use self::status::Status;
pub(crate) use self::transaction::give_up_at;
pub(crate) use self::transaction::io::{RowRead, Rows, TransactionInput, TransactionOutput};
pub use self::write::append_delta::{AppendDeltas, MissingBase, apply_delta};
pub(crate) use self::write::backlog::Backlog;
pub use self::write::preread::PrereadRows;
pub use self::write::refusal::Refusal;
pub(crate) use self::write::shortage::InFlight;

/// One node's replica of one shard.
// The fields of each concern are private to its directory, and `invariants` asserts the relations
// between them. A method takes `&mut Replica` only if it joins several concerns. Others belong to
// their concern, or to a type that borrows only what they may change, such as `Writer`.
#[derive(Clone, Debug)]
pub struct Replica {
    id: Identity,
    settings: ReplicaSettings,
    memory: MemoryBudget,
    sealed: SealedValues,
    timers: Timers,

    config: InForce,
    meta: MetaWrites,
    announcements: Announcements,
    sync: SyncState,
    deletion: Deletion,
    floor: FloorState,

    log: LogWindow,
    clock: LogClock,
    positions: Positions,
    state: EngineState,
    overlay: Overlay,
    sessions: Sessions,
    session_limits: SessionLimits,
    transactions: Transactions,

    splits: Splits,
    ancestry: Ancestry,
    merges: Merges,

    links: Links,
    staging: Staging,

    rounds: Rounds,
    lease_waits: LeaseWaits,
    usage: Usage,

    /// The Unix time of the current step in milliseconds, if its records get a timestamp.
    wall_ms: Option<u64>,
    expiry: Expiry,
    stamps: Stamps,
    waiters: Waiters,
    shortages: Shortages,
    allowances: Allowances,

    mutant: ActiveMutant,
}

impl Replica {
    /// Handles one input, makes all progress that it allows, and appends the resulting actions to
    /// `out`.
    pub fn step(&mut self, now: Mono, input: Input, out: &mut Outputs) {
        // X2: no client of a standby or of its former primary can renew a TTL.
        if self.settings.mode != ClusterMode::Open && !self.has_mutant(Mutant::StandbyExpires) {
            self.clock.hold(now);
        }
        match input {
            Input::Config(chain) => self.on_config(now, chain, out),
            Input::Learn(on) => self.links.on_learn(on, &self.config),
            Input::Delete { epoch } => self.on_delete(epoch, out),
            Input::Child(child) => self.on_child(now, &child, out),
            Input::Inherit(fork) => self.on_inherit(now, *fork, out),
            Input::Cede { start, is_forced } => self.on_cede(&start, is_forced, out),
            Input::Uncovered => self.ancestry.set_covered(false),
            Input::Covered => self.on_covered(out),
            Input::Salvage(child) => self.on_salvage(now, &child, out),
            Input::Orphan(epoch) => self.on_orphan(epoch, out),
            Input::Evict => self.on_evict(out),
            Input::Merge(input) => self.on_merge(now, *input, out),
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::LinkLost { to } => self.downstream().on_link_lost(to),
            Input::Submissions(requests) => self.on_requests(now, requests, out),
            Input::Transactions(inputs) => self.on_transactions(now, inputs, out),
            Input::Persisted {
                generation,
                durable,
                meta,
            } => {
                self.on_persisted(now, generation, durable, meta, out);
            }
            Input::Applied { applied, flushed } => self.on_applied(applied, flushed, out),
            Input::PageApplied {
                page_no: epoch::deletion::FLUSH_CHUNK_NO,
            } => self.on_wipe_flushed(out),
            Input::PageApplied { page_no } => self.on_page_applied(now, page_no, out),
            Input::Staging(result) => self.on_staging(now, *result, out),
            Input::LogRead { link, groups } => self.downstream().on_log_read(link, groups, out),
            Input::Due(due) => self.write(now, out, |writer, out| writer.on_due(now, due, out)),
            Input::PageRead { to, page } => self.downstream().on_page_read(now, to, page, out),
            Input::LogTrimmed { start } => self.log.trimmed(start),
            Input::ReadOnly(full) => self.shortages.set_disk_full(full),
            Input::LogFull(full) => self.shortages.set_log_full(full),
            Input::ReserveRoom(bytes) => self.shortages.set_reserve_room(bytes),
            Input::OtherShardsInFlight(bytes) => self.shortages.set_other_shards_bytes(bytes),
            Input::Quota(input) => {
                self.allowances.on_input(input, self.log.last());
                self.transactions.keep_room(&mut self.allowances);
            }
            Input::Settings(settings) => self.settings = settings,
            Input::Room(budget) => self.memory = budget,
            #[cfg(any(test, feature = "sim"))]
            Input::GiveUpSuffix => self.sync.set_may_lack_suffix(false),
            Input::Floor(floor) => self.on_floor(floor, out),
            Input::Asked => self.record_activity(now, out),
            Input::Timer(timer) => self.on_timer(now, timer, out),
        }
        // Committing, forwarding and applying records follow from the state, whichever input has
        // changed it. They are left to `advance`, so that no handler can forget them.
        self.advance(now, out);
        self.check_invariants();
    }

    /// Like [`Replica::step`]. The records that the step creates get the timestamp `wall_ms`,
    /// the current Unix time in milliseconds, which affects nothing else.
    pub fn step_timestamped(
        &mut self,
        now: Mono,
        wall_ms: Option<u64>,
        input: Input,
        out: &mut Outputs,
    ) {
        self.wall_ms = wall_ms;
        self.step(now, input, out);
        self.wall_ms = None;
    }

    fn on_message(&mut self, now: Mono, from: NodeId, message: Message, out: &mut Outputs) {
        let Message { epoch, body, .. } = message;
        // The sender may head another shard, whose epochs are unrelated to ours, so C3 does not
        // apply.
        if let Body::Transaction(message) = body {
            let message = *message;
            return self.on_transactions(
                now,
                vec![TransactionInput::Message { from, message }],
                out,
            );
        }
        // The sender has persisted the message's epoch, so it counts as an announcement (C5).
        self.record_peer_epoch(now, from, epoch, out);
        // C3: a refusal is how a config crosses epochs, so it must pass the check below.
        if let Body::Refuse(chain) = body {
            return self.on_refuse(now, from, *chain, out);
        }
        if epoch != self.epoch() {
            // C3: refuse, and send our config. The side with the older epoch learns the newer one.
            return self.announcements.refuse(now, from, &self.config, out);
        }
        if let Body::Announce { reply_wanted } = body {
            return self.on_announce(from, reply_wanted, out);
        }
        match self.condition() {
            // C2, L2: the log is evidence now, and must neither change nor spread. Announcements
            // still work, so that no peer waits for this replica's lease in vain.
            Condition::Fenced => return,
            Condition::Outside | Condition::Creating { .. } | Condition::LeaseWait { .. } => {}
            Condition::StateTransfer | Condition::Unsynced => {}
            Condition::Synced | Condition::InSync => {}
        }
        match body {
            Body::Hello(hello) => self.on_hello(now, from, hello, out),
            Body::Welcome(welcome) => self.downstream().on_welcome(now, from, welcome, out),
            Body::Suffix { link, groups } => self.on_suffix(now, from, link, groups, out),
            Body::Forward(forward) => self.on_forward(now, from, forward, out),
            Body::Commit(commit) => self.on_commit(now, from, commit, out),
            // J6: a learner would seem to have caught up before the merge record.
            Body::Follow { .. } if !self.may_serve_keys() => {}
            Body::Follow { disk, .. } => self.downstream().on_follow(now, from, disk, out),
            Body::PullPage(pull) => {
                let is_ready = self.can_send_chunk(from);
                self.downstream()
                    .on_pull_page(now, from, pull, is_ready, out);
            }
            Body::StatePage(page) => self.on_state_page(now, from, *page, out),
            Body::Unlink { link } => self.links.on_unlink(from, link),
            Body::Fork { link, evidence, .. } => self.on_divergence(from, link, evidence, out),
            Body::Announce { .. } | Body::Refuse(_) | Body::Transaction(_) => {}
        }
    }

    fn on_persisted(
        &mut self,
        now: Mono,
        generation: catena_proto::ids::LogGeneration,
        durable: Seq,
        meta: MetaNo,
        out: &mut Outputs,
    ) {
        self.log.persisted(
            generation,
            durable,
            self.has_mutant(Mutant::StaleGeneration),
        );
        self.meta.on_persisted(meta);
        self.enter_persisted_epoch(now, out);
    }

    fn on_applied(&mut self, applied: Seq, flushed: Seq, out: &mut Outputs) {
        // J8: the rows belong to the left replica now, and this one has no state.
        if !self.ownership().applies_log() {
            return;
        }
        // Lags by one input, so that a row read before this input is still covered (see `overlay`).
        let floor = match self.transactions.oldest_search() {
            // T3: the search of a range must still see the keys that changed after it began. If
            // that takes too much memory, the search is repeated instead.
            Some(search) if self.overlay.bytes() <= self.memory.pending => search,
            _ => self.applied(),
        };
        // F1: the overlay shows which keys the withheld records have changed.
        self.overlay.drop_to(floor.min(self.settled()));
        // P4: the engine now has the child's own position, so the child may send it records.
        if self.ancestry.is_forking() && applied >= self.state.applied() {
            self.ancestry.finish_fork();
            self.meta.change(out, |meta| meta.inherited = Seq::ZERO);
        }
        let committed = applied.min(self.commit());
        self.state
            .on_applied(committed, |seq| self.log.origins().at(seq));
        self.positions.on_flushed(flushed.min(self.state.applied()));
        // Some applied groups stay in memory, so that a follower or a watch that lags a little
        // needs no disk read.
        self.log.release(self.state.applied(), self.memory.kept);
    }

    fn on_timer(&mut self, now: Mono, timer: Timer, out: &mut Outputs) {
        self.timers.on_fired(timer);
        match timer {
            Timer::Round => self.on_round_timer(now, out),
            Timer::Retry => self.on_retry_timer(now, out),
            Timer::Transactions => self.on_transaction_timer(now, out),
            Timer::Debt => {}
        }
    }

    fn send(&self, to: NodeId, body: Body, out: &mut Outputs) {
        self.config.send(to, body, out);
    }

    /// Returns the epoch in force; zero before the first config.
    fn epoch(&self) -> Epoch {
        self.config.epoch()
    }

    /// Returns our member entry, if we are a member.
    fn membership(&self) -> Option<Member> {
        self.config.member()
    }

    /// Returns our role, if we are a member.
    pub(crate) fn role(&self) -> Option<Role> {
        self.config.role()
    }

    pub(crate) fn is_head(&self) -> bool {
        matches!(self.role(), Some(Role::Head | Role::Solo))
    }

    /// Returns true if the replica is not fenced, and is durably marked synced for this membership
    /// period (rule S1).
    #[must_use]
    pub fn is_synced_for(&self, disk: DiskId, joined_epoch: Epoch) -> bool {
        !self.meta.is_fenced()
            && self.meta.durable().and_then(|meta| meta.synced_for) == Some((disk, joined_epoch))
    }

    /// Returns true if `mutant` is active. Always false without the `mutants` feature.
    #[inline]
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant.is(mutant)
    }

    /// Returns true if a client waits for an uncommitted write, a lock or a transaction.
    #[must_use]
    pub fn has_pending_writes(&self) -> bool {
        !self.waiters.is_empty() || self.transactions.has_requests()
    }

    /// Returns true if a client waits for the commit of a record.
    pub(crate) fn has_pending_replies(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Returns the engine's applied position, as last reported to this replica. Just after a split
    /// it is a position in the parent's log.
    #[must_use]
    pub const fn applied(&self) -> Seq {
        match self.ancestry.parent_applied() {
            Some(applied) => applied,
            None => self.state.applied(),
        }
    }

    /// Returns the commit point known to this replica.
    #[must_use]
    pub const fn commit(&self) -> Seq {
        self.positions.commit()
    }

    /// Returns the config in force.
    #[must_use]
    pub const fn chain(&self) -> Option<&ChainConfig> {
        self.config.chain()
    }

    /// Returns the newest accepted config, which comes into force once it is persisted.
    #[must_use]
    pub fn newest_config(&self) -> Option<&ChainConfig> {
        self.meta.newest().map(|meta| &meta.chain)
    }

    /// Returns the position up to which the log may be trimmed: neither recovery nor a learner
    /// needs those records. On a full disk learners are ignored, since they can fall back to a
    /// state transfer.
    #[must_use]
    pub fn log_floor(&self) -> Seq {
        if !self.ownership().applies_log() {
            return self.commit();
        }
        // L5: a start replays the log from what the engine has flushed, not from what it had
        // applied.
        let floor = self.settled().min(self.positions.flushed());
        match self.links.oldest_pin() {
            Some(pinned) if self.own_shortage().is_none() => floor.min(pinned),
            _ => floor,
        }
    }

    /// Returns the end of the log.
    #[must_use]
    pub const fn last(&self) -> Seq {
        self.log.last()
    }

    /// Returns the log time of the newest record.
    #[must_use]
    pub const fn log_time(&self) -> LogTime {
        self.clock.newest()
    }
}

const _: () = assert!(limits::FORWARD_WINDOW_BYTES_MAX < 2 * limits::PENDING_BYTES_MAX);

/// Invariants of a single replica, asserted after every step, in release builds too. Each must take
/// constant time.
impl Replica {
    /// Asserts the invariants that must hold between steps.
    ///
    /// # Panics
    /// If an invariant is violated. The process must not continue.
    // A function of its own, so that a profile shows its cost.
    #[inline(never)]
    pub fn check_invariants(&self) {
        if self.mutant.is_some() {
            // A mutant must be caught by its visible effects, not by a nearby assertion.
            return;
        }
        assert!(
            self.state.applied() <= self.commit(),
            "only committed records are applied"
        );
        assert!(
            self.positions.applying() <= self.commit(),
            "only committed records are sent to the engine"
        );
        assert!(
            self.commit() <= self.log.durable(),
            "the commit point is locally durable"
        );
        assert!(
            self.log.durable() <= self.log.last(),
            "durable is a prefix of the log"
        );
        assert!(
            self.positions.flushed() <= self.state.applied(),
            "flushed is a prefix of applied"
        );
        assert!(
            !self.deletion.has_begun() || (self.state.is_invalid() && !self.sync.is_in_sync()),
            "M5: a deleted replica returns only by a state transfer or a recovery"
        );
        if self.sync.is_in_sync() {
            assert!(
                self.lease_waits.is_empty(),
                "R3: a replica that waits for old leases is not in sync"
            );
            assert!(
                self.is_synced(),
                "S1: in sync implies synced for this membership period"
            );
            assert!(
                self.sync
                    .barrier()
                    .is_some_and(|barrier| barrier <= self.log.durable()),
                "S2: durable to the barrier"
            );
            assert!(
                self.positions.flushed() >= self.log.start(),
                "S2: records before the log's start are flushed"
            );
            assert!(
                !self.meta.is_fenced(),
                "C2, L2: a fenced replica is never in sync"
            );
            assert!(
                self.chain()
                    .is_some_and(|chain| chain.phase == ChainPhase::Serving),
                "C4: nothing commits in a creating epoch"
            );
        }
        assert!(
            self.seal()
                .is_none_or(|seal| seal.position.seq == self.log.last()),
            "J2: no record follows a seal"
        );
        assert!(
            self.withheld_after().is_some()
                || self.role().is_none()
                || self.floor_refusal().is_none(),
            "F1: a member of a chain below its floor withholds what it commits"
        );
        self.check_transaction_invariants();
        if self.links.down().has_successor() {
            assert!(
                self.sync.is_in_sync(),
                "S1, R3: only an in-sync member replicates to a successor"
            );
        }
    }

    fn check_transaction_invariants(&self) {
        let transactions = &self.transactions;
        transactions.check_invariants(self.origin(), self.log.last());
        if transactions.has_head_state() {
            // A fence or a new epoch ends the tenure in the same step, in `advance_transactions`.
            assert!(
                self.is_head() && !self.meta.is_fenced(),
                "T2: attempts, waiters and their messages end with the head's tenure"
            );
        }
        if transactions.has_requests() {
            // Each of them could log a record, and none may follow the seal.
            assert!(
                self.seal().is_none(),
                "J2: a sealed head has no attempts or waiters"
            );
        }
    }
}

/// The part of a replica with which a head turns requests into the records of one step.
///
/// `write`, `session` and `transaction` add their methods to it. None of them can change
/// the log, the metadata, the epoch or a link, so the facts that it copies hold for the whole step.
struct Writer<'a> {
    batch: RecordBatch,
    tenure: Tenure,
    /// The end of the log, without `batch`.
    appended: Seq,
    commit: Seq,
    applied: Seq,
    acknowledgeable: Option<Seq>,
    /// The reason why no write could be accepted when the step began.
    refusal: Option<Refusal>,
    floor_refusal: Option<Refusal>,
    /// Set if the head is below its floor, and its lease lets it read (F2).
    read_point: Option<ReadPoint>,
    shortage: Option<Shortage>,
    /// The size of the records after `commit`, without `batch`, and of those of this node's other
    /// heads. It is 0 without a `shortage`.
    uncommitted_bytes: usize,
    eviction: Eviction,
    full_value_max: usize,
    mode: ClusterMode,
    has_unlogged_split: bool,
    is_draining: bool,
    shard: ShardId,
    config: &'a InForce,
    memory: MemoryBudget,
    sealed: SealedValues,
    mutant: ActiveMutant,
    sessions: &'a mut Sessions,
    overlay: &'a mut Overlay,
    expiry: &'a mut Expiry,
    stamps: &'a mut Stamps,
    allowances: &'a mut Allowances,
    waiters: &'a mut Waiters,
    transactions: &'a mut Transactions,
}

impl Replica {
    /// Lets `work` add records, and appends them together. They share their groups, and so their
    /// frames and syncs.
    fn write(
        &mut self,
        now: Mono,
        out: &mut Outputs,
        work: impl FnOnce(&mut Writer<'_>, &mut Outputs),
    ) {
        self.skip_to_version_target(now, out);
        let floor_refusal = self.floor_refusal();
        let may_read = floor_refusal.is_some() && self.read_view().admit(now).is_ok();
        let shortage = self.shortage();
        let mut writer = Writer {
            batch: self.begin_batch(self.clock.at(now)),
            tenure: self.tenure(),
            appended: self.last(),
            commit: self.commit(),
            applied: self.applied(),
            acknowledgeable: self.acknowledgeable(),
            refusal: self.write_refusal(),
            floor_refusal,
            read_point: may_read.then(|| self.read_point()),
            shortage,
            uncommitted_bytes: shortage.map_or(0, |_| {
                self.log.bytes_after(self.commit()) + self.shortages.other_shards_bytes()
            }),
            eviction: self.eviction(),
            full_value_max: self.full_value_max(),
            mode: self.settings.mode,
            has_unlogged_split: self.has_unlogged_split(),
            is_draining: self.is_draining(),
            shard: self.id.shard,
            config: &self.config,
            memory: self.memory,
            sealed: self.sealed,
            mutant: self.mutant,
            sessions: &mut self.sessions,
            overlay: &mut self.overlay,
            expiry: &mut self.expiry,
            stamps: &mut self.stamps,
            allowances: &mut self.allowances,
            waiters: &mut self.waiters,
            transactions: &mut self.transactions,
        };
        work(&mut writer, out);
        let batch = writer.batch;
        // A step that adds no record must not move the log time of the newest one.
        if batch.next > self.last().next() {
            self.mutant.require(
                || self.head_refusal().is_none(),
                "S1, J2: only a head that serves logs the records of requests",
            );
            self.clock.tick(now);
            self.clock.observe(batch.at);
        }
        self.append_batch(batch, out);
    }
}
