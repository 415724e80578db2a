//! The chain replica: a pure state machine (DESIGN §3, rules C, L, S, R and the learner's side of M4).
//!
//! [`Replica::step`] takes the time and one [`Input`] and adds to [`Outputs`].
//! There is no I/O, clock, randomness, task or lock in here, and nothing in
//! here may import any: the runtime, the simulation and the golden scenarios
//! all drive this very code.
//!
//! | file | knows |
//! |---|---|
//! | `io` | what goes in and out |
//! | `epochs` | configs, acceptance, entering an epoch, announcements, fencing (C, R3, R4) |
//! | `debt`, `lease` | what was promised, what is owed, what may be served (R) |
//! | `head`, `decide`, `batch` | requests, decisions, log time, answers (DESIGN §3.1, §3.4) |
//! | `prior` | what requests bring along of the state |
//! | `expiry` | keys whose time is up (DESIGN §3.4) |
//! | `shortage` | admission of writes while a disk is full (D1) |
//! | `uplink` | the follower's end of a link: handshake, cut, records, rounds, scan (L, M4) |
//! | `downlink` | the predecessor's and source's end of a link (L, M4) |
//! | `advance` | in sync, commit, apply: what follows from the rest (S2, DESIGN §3.2) |
//! | `log`, `overlay`, `key_index`, `sessions` | the log's end, pending effects by key, results |
//! | `eviction` | the head closes sessions that are idle, or whose room is needed (E1) |
//! | `recover` | a start, and cutting the log (L5) |
//! | `deletion` | a removed replica deletes its log and state (M5) |
//! | `read`, `page` | the read path (DESIGN §3.3) |
//! | `deltas` | long values that the log holds in pieces (DESIGN §3.1) |
//! | `watch` | what a watch is given, and when (DESIGN §3.6) |
//! | `meta` | what is remembered over a restart |
//! | `catch_up` | how far a replica has come that was away, for people |

mod advance;
mod append_delta;
mod batch;
mod catch_up;
mod decide;
mod deletion;
mod downlink;
mod epochs;
mod eviction;
mod expiry;
mod head;
mod invariants;
mod io;
mod key_index;
mod lease;
mod lease_wait;
mod log;
mod log_pins;
mod meta;
mod mutant;
mod overlay;
mod preread;
mod read;
mod recover;
mod refusal;
mod scan_page;
mod sessions;
mod shortage;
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
use self::head::{LogClock, Waiter};
use self::lease::Lease;
use self::lease_wait::{LeaseWaits, Promise};
use self::log::LogWindow;
use self::log_pins::LogPins;
use self::overlay::Overlay;
use self::sessions::Sessions;
use self::shortage::Shortages;
use self::uplink::UpLink;

pub use self::append_delta::{AppendDeltas, MissingBase, apply_delta};
pub use self::catch_up::{CatchUpBytes, CatchUpProgress};
#[cfg(test)]
pub(crate) use self::expiry::Schedule as ExpirySchedule;
pub use self::expiry::{
    ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearch, ExpirySearchResult,
};
pub use self::io::{
    Apply, ChunkRead, Event, Identity, Input, LogRead, MemoryBudget, MetaNo, Outputs, Persist,
    Recovered, ReplicaSettings, Reply, ReplyTo, Request, Send, StateProgress, Timer,
    TransferCursor,
};
pub use self::meta::{Meta, MetaError};
pub use self::mutant::{MUTANTS, Mutant};
pub use self::preread::PrereadRows;
pub use self::read::{KeyState, ReadRefusal, ReadView};
pub use self::refusal::Refusal;
pub use self::scan_page::{PageLimit, ReadPage, merge, merge_through, rows_to_read};
pub use self::status::Status;
pub use self::watch::{WATCH_READ_BYTES, Watch, WatchEnd, WatchStep};
#[doc(hidden)]
pub use crate::compat::replica::*;

/// One node's replica of one shard.
#[derive(Clone, Debug)]
pub struct Replica {
    id: Identity,
    settings: ReplicaSettings,
    /// Bytes of records that may wait for their commit.
    memory: MemoryBudget,
    level: Level,
    started: Mono,

    /// The config in force; `None` on a disk that has not accepted any.
    chain: Option<ChainConfig>,
    /// Our entry and role in it, if we are a member: every step asks several times.
    own_entry: Option<(Member, Role)>,
    /// The config in force when the process started: what may have been promised and forgotten (R4).
    chain_at_start: Option<ChainConfig>,
    /// The metadata as last asked to persist; `None` before the first config.
    meta: Option<Meta>,
    /// The metadata as last made durable.
    meta_durable: Option<Meta>,
    meta_in_flight: VecDeque<(MetaNo, Meta)>,
    meta_no: MetaNo,
    /// Asked to follow as a learner.
    learn: bool,
    /// When a learner asks the next member, and which one it asks.
    follow_attempt: usize,

    log: LogWindow,
    commit: Seq,
    /// Handed to the engine up to here.
    applying: Seq,
    state: StateProgress,
    /// The state is worthless: only a scan can replace it.
    transfer_needed: bool,
    deletion: Deletion,
    flushed: Seq,
    overlay: Overlay,
    sessions: Sessions,
    session_limits: SessionLimits,

    /// The barrier of this epoch and start (S2).
    barrier: Option<Seq>,
    in_sync: bool,
    up: Option<UpLink>,
    /// For people only.
    catch_up: CatchUp,
    down: Vec<DownLink>,
    links_made: u64,
    log_pins: LogPins,

    lease: Lease,
    /// Up to this moment the replica had everything that was acknowledged; `None` if it never knew since its start.
    fresh_until: Option<Mono>,
    promises: Vec<Promise>,
    /// The end of the log when the head last chose the time of a round.
    last_at_round: Seq,
    /// When somebody last wrote or read here, as far as the head has noticed.
    used_at: Mono,
    lease_waits: LeaseWaits,
    /// The newest epoch that each fellow is known to have persisted (C5).
    announced: BTreeMap<NodeId, Epoch>,
    /// Fellows that are told our epoch again until they answer or the time is over.
    unconfirmed_peers: Vec<NodeId>,
    announce_until: Mono,
    refused: BTreeMap<NodeId, (Epoch, Mono)>,

    clock: LogClock,
    expiry: Expiry,
    waiters: VecDeque<Waiter>,
    /// Bytes of the rows that they are to be told.
    found_bytes: usize,
    shortages: Shortages,
    armed: [Option<Mono>; 3],

    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
}

impl Replica {
    /// One input, its consequences, and everything that follows from them. `out` is added to.
    pub fn step(&mut self, now: Mono, input: Input, out: &mut Outputs) {
        match input {
            Input::Config(chain) => self.on_config(now, chain, out),
            Input::Learn(on) => self.on_learn(on),
            Input::Delete { epoch } => self.on_delete(epoch, out),
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::LinkLost { to } => self.on_link_lost(to),
            Input::Requests(requests) => self.on_requests(now, requests, out),
            Input::Persisted {
                generation,
                durable,
                meta,
            } => {
                self.on_persisted(now, generation, durable, meta, out);
            }
            Input::Applied { applied, flushed } => self.on_applied(applied, flushed),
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

    fn on_message(&mut self, now: Mono, from: NodeId, message: Message, out: &mut Outputs) {
        let Message { epoch, body, .. } = message;
        // A message's epoch is one that its sender has persisted: as good as an announcement (C5).
        self.record_peer_epoch(now, from, epoch, out);
        if let Body::Refuse(chain) = body {
            return self.on_refuse(now, from, *chain, out);
        }
        if epoch != self.epoch() {
            // C3: refused, and told what we hold; the newer of the two learns.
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

    fn on_applied(&mut self, applied: Seq, flushed: Seq) {
        // One step late: a row that was read before this input is still covered (see `overlay`).
        self.overlay.drop_to(self.state.applied);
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

    /// Sets a timer unless it is set to fire earlier already.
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

    /// The epoch in force; zero before the first config.
    fn epoch(&self) -> Epoch {
        self.chain.as_ref().map_or(Epoch::ZERO, |c| c.epoch)
    }

    /// Our place in the config in force (rule C4).
    fn find_own_entry(&self) -> Option<(Member, Role)> {
        let chain = self.chain.as_ref()?;
        let member = match self.has_mutant(Mutant::DiskIdIgnored) {
            true => chain.members.iter().find(|m| m.node == self.id.node),
            false => chain.member(self.id.node, self.id.disk),
        };
        member.copied().zip(chain.role(self.id.node))
    }

    /// Our member entry, if we are a member.
    fn membership(&self) -> Option<Member> {
        self.own_entry.map(|(member, _)| member)
    }

    /// Our role, if we are a member.
    fn role(&self) -> Option<Role> {
        self.own_entry.map(|(_, role)| role)
    }

    fn is_head(&self) -> bool {
        matches!(self.role(), Some(Role::Head | Role::Solo))
    }

    fn serving_phase(&self) -> bool {
        self.chain
            .as_ref()
            .is_some_and(|c| c.phase == ChainPhase::Serving)
    }

    /// C2, L2: stopped, from the moment of the alarm until the epoch that ends it is in force (M3).
    fn is_fenced(&self) -> bool {
        let metas = self.meta.iter().chain(&self.meta_durable);
        metas.into_iter().any(|m| m.fenced.is_some())
    }

    /// S1: synced for the present stint, and that is durable.
    fn is_synced(&self) -> bool {
        let synced = self.meta_durable.as_ref().and_then(|m| m.synced_for);
        if self.has_mutant(Mutant::DiskIdIgnored) {
            return self.membership().map(|m| m.joined_epoch) == synced.map(|(_, joined)| joined);
        }
        self.membership()
            .is_some_and(|m| synced == Some((self.id.disk, m.joined_epoch)))
    }

    /// S1, for whoever decides about members: synced for this stint, and that is durable.
    #[must_use]
    pub fn is_synced_for(&self, disk: DiskId, joined_epoch: Epoch) -> bool {
        !self.is_fenced()
            && self.meta_durable.as_ref().and_then(|m| m.synced_for) == Some((disk, joined_epoch))
    }

    /// Whether a bug was planted; constantly false in ordinary builds.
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

    /// What every process of the cluster can read. The head asks it before it makes a record, and a link's end before it
    /// sends a message, that came with a later release than the first: `self.level() >= Level::RELEASE_0_2`.
    ///
    /// It is the newest of this build until the runtime says otherwise, so that simulations and scenarios have all of it.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.level
    }

    /// Whether a client waits for a write that is not committed yet.
    #[must_use]
    pub fn has_pending_writes(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// What a reader must know; take it anew for [`ReadView::verify`].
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
            applied: self.state.applied,
            log_time: self.clock.newest(),
            whole: self.is_synced()
                && !self.is_fenced()
                && !self.transfer_needed
                && self.state.scan.is_none()
                // Rows of a copy may be newer than what is known to be committed, until the log has come that far.
                && self.state.merge_until <= self.commit,
            fresh_until: match self.has_mutant(Mutant::AgeFromStart) {
                true => self.fresh_until.or(Some(self.started)),
                false => self.fresh_until,
            },
        }
    }

    /// What a read of `key` finds before the engine.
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

    /// What is committed of a key, whatever is pending: what a stale read finds before the engine.
    #[must_use]
    pub fn committed_state(&self, key: &[u8]) -> KeyState {
        self.overlay
            .committed(key, self.commit, self.clock.newest())
    }

    /// The newest record beyond the commit point that touches `range`: a scan waits for it.
    #[must_use]
    pub fn range_wait(&self, range: &KeyRange) -> Option<Seq> {
        if self.has_mutant(Mutant::ScanIgnoresPending) {
            return None;
        }
        self.overlay.range_wait(range, self.commit)
    }

    /// What is committed of each key of `range` that the engine may not have yet, in key order.
    #[must_use]
    pub fn overlay_range(&self, range: &KeyRange) -> Vec<(Bytes, KeyState)> {
        self.overlay.range(range, self.commit, self.clock.newest())
    }

    /// Whether the overlay still has every record after `applied`, so that it completes an engine
    /// view that was taken at that position or later.
    #[must_use]
    pub fn overlay_covers(&self, applied: Seq) -> bool {
        applied >= self.overlay.floor()
    }

    /// The state's applied position, as this replica knows it.
    #[must_use]
    pub const fn applied(&self) -> Seq {
        self.state.applied
    }

    /// The commit point, as this replica knows it.
    #[must_use]
    pub const fn commit(&self) -> Seq {
        self.commit
    }

    /// The config in force.
    #[must_use]
    pub const fn chain(&self) -> Option<&ChainConfig> {
        self.chain.as_ref()
    }

    /// The newest config that it has taken: in force as soon as it is persisted.
    #[must_use]
    pub fn newest_config(&self) -> Option<&ChainConfig> {
        self.meta.as_ref().map(|meta| &meta.chain)
    }

    /// Records at or below this are needed neither for recovery nor for a learner. On a full disk learners come last: they
    /// can copy the state anew.
    #[must_use]
    pub fn log_floor(&self) -> Seq {
        let pinned = self
            .log_pins
            .oldest()
            .filter(|_| self.own_shortage().is_none());
        let floor = self.commit.min(self.flushed);
        pinned.map_or(floor, |p| floor.min(p))
    }

    /// The end of the log.
    #[must_use]
    pub const fn last(&self) -> Seq {
        self.log.last()
    }

    /// The log time of the newest record.
    #[must_use]
    pub const fn log_time(&self) -> LogTime {
        self.clock.newest()
    }
}

const _: () = assert!(limits::FORWARD_WINDOW_BYTES_MAX < 2 * limits::PENDING_BYTES_MAX);
