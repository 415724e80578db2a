//! The chain replication protocol for one replica, as a pure state machine.
//!
//! [`Replica::step`] takes the time and one [`Input`], and appends to [`Outputs`]. This module must
//! not use I/O, clocks, randomness, tasks or locks: the runtime, the simulation and the golden
//! scenarios all drive the same code. Rule numbers (C1, L2, ...) refer to
//! `docs/internals/protocol.md`.
//!
//! | module | purpose |
//! |---|---|
//! | `io`, `refusal` | inputs, outputs and request errors |
//! | `epochs`, `meta` | configs, epoch changes, fencing and durable metadata (C, R3, R4) |
//! | `lease`, `lease_wait` | read leases, and waiting for old ones to expire (R) |
//! | `head`, `decide`, `batch`, `preread` | the write path at the head |
//! | `sessions`, `eviction`, `ownership` | deduplication of retries; session eviction and owners (E) |
//! | `expiry`, `log_clock` | TTL expiry and log time |
//! | `restore` | skips, and rows that keep their version (V) |
//! | `shortage` | admission of writes while a disk is full (D1) |
//! | `uplink`, `downlink` | the receiving and sending ends of a link (L) |
//! | `state_transfer`, `log_pins`, `catch_up` | bringing a follower up to date (M4) |
//! | `advance` | getting in sync, committing and applying (S2) |
//! | `log`, `overlay`, `key_index` | the log window, and unapplied effects by key |
//! | `append_delta` | appends to long values, logged as deltas |
//! | `read`, `scan_page`, `watch` | point reads, scans and watches |
//! | `recover` | startup and log truncation (L5) |
//! | `split`, `inherit`, `host` | the parent's, the child's and the node's part of a split (P) |
//! | `deletion` | deleting a removed replica (M5) |
//! | `status`, `invariants`, `mutant` | status reports, assertions and deliberate bugs |

mod advance;
mod append_delta;
mod batch;
mod catch_up;
mod committed;
mod decide;
mod deletion;
mod downlink;
mod epochs;
mod eviction;
mod expiry;
mod head;
mod host;
mod inherit;
mod invariants;
mod io;
mod key_index;
mod lease;
mod lease_wait;
mod log;
mod log_clock;
mod log_pins;
mod meta;
mod mutant;
mod overlay;
mod ownership;
mod preread;
mod read;
mod recover;
mod refusal;
mod restore;
mod scan_page;
mod sessions;
mod shortage;
mod split;
mod state_transfer;
mod status;
mod uplink;
mod watch;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ChainPhase, KeyRange, Member, Role};
use catena_proto::ids::{DiskId, Epoch, LogTime, NodeId, Seq};
use catena_proto::level::Level;
use catena_proto::limits;
use catena_proto::message::{Body, Message};
use catena_proto::time::Mono;

use self::catch_up::CatchUp;
use self::deletion::Deletion;
use self::downlink::DownLink;
pub(crate) use self::eviction::SessionLimits;
use self::expiry::Expiry;
use self::head::Waiter;
use self::lease::Lease;
use self::lease_wait::{LeaseWaits, Promise};
use self::log::LogWindow;
use self::log_clock::LogClock;
use self::log_pins::LogPins;
use self::overlay::Overlay;
use self::sessions::Sessions;
use self::shortage::Shortages;
use self::split::Splits;
use self::uplink::UpLink;

pub use self::append_delta::{AppendDeltas, MissingBase, apply_delta};
pub use self::catch_up::{CatchUpBytes, CatchUpProgress};
pub(crate) use self::committed::records_between;
#[cfg(test)]
pub(crate) use self::expiry::Schedule as ExpirySchedule;
pub use self::expiry::{
    ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearch, ExpirySearchResult,
};
pub(crate) use self::host::Host;
pub use self::inherit::Fork;
pub use self::io::{
    Apply, ChunkRead, Event, Identity, Input, LogRead, MemoryBudget, MetaNo, Outputs, Persist,
    Recovered, ReplicaSettings, Reply, ReplyTo, Request, Send, StateProgress, Timer,
    TransferCursor,
};
pub use self::meta::{Meta, MetaError, PastFork};
pub use self::mutant::{MUTANTS, Mutant};
pub use self::ownership::Submission;
pub use self::preread::PrereadRows;
pub use self::read::{KeyState, ReadRefusal, ReadView};
pub use self::refusal::Refusal;
pub use self::scan_page::{PageLimit, ReadPage, merge, merge_through, rows_to_read};
pub use self::split::Handover;
pub use self::status::Status;
pub use self::watch::{WATCH_READ_BYTES, Watch, WatchEnd, WatchStep};
#[doc(hidden)]
pub use crate::compat::replica::*;

/// One node's replica of one shard.
#[derive(Clone, Debug)]
pub struct Replica {
    id: Identity,
    settings: ReplicaSettings,
    memory: MemoryBudget,
    level: Level,
    started: Mono,

    /// The config in force; `None` on a disk that has not accepted any.
    chain: Option<ChainConfig>,
    /// Our entry and role in `chain`, if we are a member. Cached because every step needs them.
    own_entry: Option<(Member, Role)>,
    /// The config in force at startup, under which forgotten promises may have been made (R4).
    chain_at_start: Option<ChainConfig>,
    /// The newest metadata, which may not be durable yet; `None` before the first config.
    meta: Option<Meta>,
    /// The newest durable metadata.
    meta_durable: Option<Meta>,
    meta_in_flight: VecDeque<(MetaNo, Meta)>,
    meta_no: MetaNo,
    /// True if this node should follow as a learner.
    learn: bool,
    /// Number of `Follow` requests sent, which selects the next source to try.
    follow_attempt: usize,

    log: LogWindow,
    commit: Seq,
    /// The last position sent to the engine.
    applying: Seq,
    state: StateProgress,
    /// True if the state is unusable, so that only a state transfer can replace it.
    transfer_needed: bool,
    deletion: Deletion,
    flushed: Seq,
    overlay: Overlay,
    sessions: Sessions,
    session_limits: SessionLimits,

    splits: Splits,
    /// True until no other replica of this node may write this shard's rows (P5).
    is_covered: bool,
    /// From a fork until the engine has applied it: the position that the engine had reached in the
    /// parent's log.
    parent_applied: Option<Seq>,

    /// The log position that must be durable before the replica is in sync, and committed before it
    /// serves reads (S2). It is valid only for this epoch and incarnation.
    barrier: Option<Seq>,
    in_sync: bool,
    up: Option<UpLink>,
    /// Progress of catching up, for status and reports.
    catch_up: CatchUp,
    down: Vec<DownLink>,
    links_made: u64,
    log_pins: LogPins,

    lease: Lease,
    /// The time up to which the replica is known to have every acknowledged write; `None` if it has
    /// not been up to date since startup.
    fresh_until: Option<Mono>,
    promises: Vec<Promise>,
    /// The end of the log when the head last armed the round timer.
    last_at_round: Seq,
    /// The time of the last read or write that the head has noticed.
    used_at: Mono,
    lease_waits: LeaseWaits,
    /// The newest epoch that each peer is known to have persisted (C5).
    announced: BTreeMap<NodeId, Epoch>,
    /// Peers to which our epoch is announced until they respond or `announce_until` passes.
    unconfirmed_peers: Vec<NodeId>,
    announce_until: Mono,
    refused: BTreeMap<NodeId, (Epoch, Mono)>,

    clock: LogClock,
    /// The Unix time of the current step in milliseconds, if its records are to be stamped.
    wall_ms: Option<u64>,
    expiry: Expiry,
    waiters: VecDeque<Waiter>,
    /// Size of the rows in the waiters' pending replies, in bytes.
    found_bytes: usize,
    shortages: Shortages,
    armed: [Option<Mono>; 3],

    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
}

impl Replica {
    /// Handles one input, makes all progress that it allows, and appends the resulting actions to
    /// `out`.
    pub fn step(&mut self, now: Mono, input: Input, out: &mut Outputs) {
        match input {
            Input::Config(chain) => self.on_config(now, chain, out),
            Input::Learn(on) => self.on_learn(on),
            Input::Delete { epoch } => self.on_delete(epoch, out),
            Input::Child(child) => self.on_child(now, &child, out),
            Input::Inherit(fork) => self.on_inherit(now, *fork, out),
            Input::Cede { start, is_forced } => self.on_cede(&start, is_forced, out),
            Input::Uncovered => self.is_covered = false,
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::LinkLost { to } => self.on_link_lost(to),
            Input::Requests(requests) => {
                self.on_requests(now, requests.into_iter().map(Into::into).collect(), out);
            }
            Input::Submissions(requests) => self.on_requests(now, requests, out),
            Input::Persisted {
                generation,
                durable,
                meta,
            } => {
                self.on_persisted(now, generation, durable, meta, out);
            }
            Input::Applied { applied, flushed } => self.on_applied(applied, flushed, out),
            Input::PageApplied {
                page_no: deletion::FLUSH_CHUNK_NO,
            } => self.on_wipe_flushed(out),
            Input::PageApplied { page_no } => self.on_page_applied(now, page_no, out),
            Input::LogRead { link, groups } => self.on_log_read(link, groups, out),
            Input::Due(due) => self.on_due(now, due, out),
            Input::PageRead { to, page } => self.on_page_read(now, to, page, out),
            Input::LogTrimmed { start } => self.log.trimmed(start),
            Input::ReadOnly(full) => self.shortages.disk_full = full,
            Input::LogFull(full) => self.shortages.log_full = full,
            Input::Settings(settings) => self.settings = settings,
            Input::Room(budget) => self.memory = budget,
            Input::Level(level) => self.level = level,
            Input::Asked => self.record_activity(now, out),
            Input::Timer(timer) => self.on_timer(now, timer, out),
        }
        self.advance(now, out);
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Like [`Replica::step`]. At level 3, the records that the step creates are stamped with
    /// `wall_ms`, the current Unix time in milliseconds, which affects nothing else.
    pub fn step_stamped(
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
        // The sender has persisted the message's epoch, so it counts as an announcement (C5).
        self.record_peer_epoch(now, from, epoch, out);
        if let Body::Refuse(chain) = body {
            return self.on_refuse(now, from, *chain, out);
        }
        if epoch != self.epoch() {
            // C3: refuse, and send our config. The side with the older epoch learns the newer one.
            return self.refuse(now, from, out);
        }
        if let Body::Announce { reply_wanted } = body {
            return self.on_announce(from, reply_wanted, out);
        }
        if self.is_fenced() {
            return;
        }
        match body {
            Body::Hello(hello) => self.on_hello(now, from, hello, out),
            Body::Welcome(welcome) => self.on_welcome(now, from, welcome, out),
            Body::Forward(forward) => self.on_forward(now, from, forward, out),
            Body::Commit(commit) => self.on_commit(now, from, commit, out),
            Body::Follow { disk, .. } => self.on_follow(now, from, disk, out),
            Body::PullPage(pull) => self.on_pull_page(now, from, pull, out),
            Body::StatePage(page) => self.on_state_page(now, from, *page, out),
            Body::Unlink { link } => self.on_unlink(from, link),
            Body::Fork { link, evidence, .. } => self.on_fork(from, link, evidence, out),
            Body::Announce { .. } | Body::Refuse(_) => {}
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
        while self
            .meta_in_flight
            .front()
            .is_some_and(|(no, _)| *no <= meta)
        {
            self.meta_durable = self.meta_in_flight.pop_front().map(|(_, meta)| meta);
        }
        self.enter_persisted_epoch(now, out);
    }

    fn on_applied(&mut self, applied: Seq, flushed: Seq, out: &mut Outputs) {
        // Lags by one input, so that a row read before this input is still covered (see `overlay`).
        self.overlay.drop_to(self.applied());
        if self.parent_applied.is_some() && applied >= self.state.applied {
            self.parent_applied = None;
            self.change_meta(out, |meta| meta.inherited = Seq::ZERO);
        }
        self.state.applied = self.state.applied.max(applied.min(self.commit));
        self.state.applied_origin = self.log.origins.at(self.state.applied);
        self.flushed = self.flushed.max(flushed.min(self.state.applied));
        self.log.release(self.state.applied, self.memory.kept);
    }

    fn on_timer(&mut self, now: Mono, timer: Timer, out: &mut Outputs) {
        self.armed[timer as usize] = None;
        match timer {
            Timer::Round => self.on_round_timer(now, out),
            Timer::Retry => self.on_retry_timer(now, out),
            Timer::Debt => {}
        }
    }

    /// Sets a timer unless it is already set to fire earlier.
    fn arm(&mut self, timer: Timer, at: Mono, out: &mut Outputs) {
        let armed = &mut self.armed[timer as usize];
        if armed.is_none_or(|old| at < old) {
            *armed = Some(at);
            out.timers.push((timer, at));
        }
    }

    fn send(&self, to: NodeId, body: Body, out: &mut Outputs) {
        let message = Message {
            shard: self.id.shard,
            epoch: self.epoch(),
            body,
        };
        out.send.push(Send { to, message });
    }

    /// Returns the epoch in force; zero before the first config.
    fn epoch(&self) -> Epoch {
        self.chain.as_ref().map_or(Epoch::ZERO, |c| c.epoch)
    }

    /// Finds our entry and role in the config in force (rule C4).
    fn find_own_entry(&self) -> Option<(Member, Role)> {
        let chain = self.chain.as_ref()?;
        let member = match self.has_mutant(Mutant::DiskIdIgnored) {
            true => chain.members.iter().find(|m| m.node == self.id.node),
            false => chain.member(self.id.node, self.id.disk),
        };
        member.copied().zip(chain.role(self.id.node))
    }

    /// Returns our member entry, if we are a member.
    fn membership(&self) -> Option<Member> {
        self.own_entry.map(|(member, _)| member)
    }

    /// Returns our role, if we are a member.
    fn role(&self) -> Option<Role> {
        self.own_entry.map(|(_, role)| role)
    }

    pub(crate) fn is_head(&self) -> bool {
        matches!(self.role(), Some(Role::Head | Role::Solo))
    }

    fn serving_phase(&self) -> bool {
        self.chain
            .as_ref()
            .is_some_and(|c| c.phase == ChainPhase::Serving)
    }

    /// Returns true if the replica is fenced (C2, L2): from the detection of the conflict until the
    /// recovery that clears the fence is durable (M3).
    fn is_fenced(&self) -> bool {
        let metas = self.meta.iter().chain(&self.meta_durable);
        metas.into_iter().any(|m| m.fenced.is_some())
    }

    /// S1: returns true if the durable metadata marks the replica synced for its current membership
    /// period.
    fn is_synced(&self) -> bool {
        let synced = self.meta_durable.as_ref().and_then(|m| m.synced_for);
        if self.has_mutant(Mutant::DiskIdIgnored) {
            return self.membership().map(|m| m.joined_epoch) == synced.map(|(_, joined)| joined);
        }
        self.membership()
            .is_some_and(|m| synced == Some((self.id.disk, m.joined_epoch)))
    }

    /// Returns true if the replica is not fenced, and is durably marked synced for this membership
    /// period (rule S1).
    #[must_use]
    pub fn is_synced_for(&self, disk: DiskId, joined_epoch: Epoch) -> bool {
        !self.is_fenced()
            && self.meta_durable.as_ref().and_then(|m| m.synced_for) == Some((disk, joined_epoch))
    }

    /// Returns true if `mutant` is active. Always false without the `mutants` feature.
    #[inline]
    fn has_mutant(&self, mutant: Mutant) -> bool {
        #[cfg(feature = "mutants")]
        return self.mutant == Some(mutant);
        #[cfg(not(feature = "mutants"))]
        {
            let _ = mutant;
            false
        }
    }

    /// Returns the protocol level that every process of the cluster supports.
    ///
    /// Check it before creating a record or message that a later release introduced:
    /// `self.level() >= Level::RELEASE_0_2`. It defaults to this build's newest level until the
    /// runtime sets it, so simulations and scenarios use all features.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Returns true if a client waits for an uncommitted write.
    #[must_use]
    pub fn has_pending_writes(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Returns the state that a read checks. Take a fresh one for [`ReadView::verify`].
    #[must_use]
    pub fn read_view(&self) -> ReadView {
        let barrier =
            self.has_mutant(Mutant::NoBarrier) || self.barrier.is_some_and(|b| b <= self.commit);
        ReadView {
            epoch: self.epoch(),
            incarnation: self.id.incarnation,
            lease_until: self.lease.until(),
            solo: self.role() == Some(Role::Solo),
            barrier_passed: self.in_sync && barrier,
            commit: self.commit,
            applied: self.applied(),
            log_time: self.clock.newest(),
            whole: self.is_synced()
                && !self.is_fenced()
                && !self.transfer_needed
                && self.state.scan.is_none()
                // Transferred rows may be newer than the commit point until the log catches up with
                // them.
                && self.state.merge_until <= self.commit,
            fresh_until: match self.has_mutant(Mutant::AgeFromStart) {
                true => self.fresh_until.or(Some(self.started)),
                false => self.fresh_until,
            },
        }
    }

    /// Looks `key` up in the overlay, for a linearizable read.
    #[must_use]
    pub fn key_state(&self, key: &[u8]) -> KeyState {
        match self
            .overlay
            .key_state(key, self.commit, self.clock.newest())
        {
            KeyState::WaitFor(_) if self.has_mutant(Mutant::ReadIgnoresPending) => {
                self.committed_state(key)
            }
            found => found,
        }
    }

    /// Looks up the committed state of `key` in the overlay and ignores pending writes, for a stale
    /// read.
    #[must_use]
    pub fn committed_state(&self, key: &[u8]) -> KeyState {
        self.overlay
            .committed(key, self.commit, self.clock.newest())
    }

    /// Returns the newest uncommitted record that touches `range`. A scan must wait for it.
    #[must_use]
    pub fn range_wait(&self, range: &KeyRange) -> Option<Seq> {
        if self.has_mutant(Mutant::ScanIgnoresPending) {
            return None;
        }
        self.overlay.range_wait(range, self.commit)
    }

    /// Returns the committed state of each key in `range` that the engine may lack, in key order.
    #[must_use]
    pub fn overlay_range(&self, range: &KeyRange) -> Vec<(Bytes, KeyState)> {
        self.overlay.range(range, self.commit, self.clock.newest())
    }

    /// Returns true if the overlay still has every record after `applied`, so that it completes an
    /// engine view taken at that position or later.
    #[must_use]
    pub fn overlay_covers(&self, applied: Seq) -> bool {
        applied >= self.overlay.floor()
    }

    /// Returns the engine's applied position, as last reported to this replica. Just after a split
    /// it is a position in the parent's log.
    #[must_use]
    pub const fn applied(&self) -> Seq {
        match self.parent_applied {
            Some(applied) => applied,
            None => self.state.applied,
        }
    }

    /// Returns the commit point known to this replica.
    #[must_use]
    pub const fn commit(&self) -> Seq {
        self.commit
    }

    /// Returns the config in force.
    #[must_use]
    pub const fn chain(&self) -> Option<&ChainConfig> {
        self.chain.as_ref()
    }

    /// Returns the newest accepted config, which comes into force once it is persisted.
    #[must_use]
    pub fn newest_config(&self) -> Option<&ChainConfig> {
        self.meta.as_ref().map(|meta| &meta.chain)
    }

    /// Returns the position up to which the log may be trimmed: neither recovery nor a learner
    /// needs those records. On a full disk learners are ignored, since they can fall back to a
    /// state transfer.
    #[must_use]
    pub fn log_floor(&self) -> Seq {
        let pinned = self
            .log_pins
            .oldest()
            .filter(|_| self.own_shortage().is_none());
        let floor = self.commit.min(self.flushed);
        pinned.map_or(floor, |p| floor.min(p))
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
