//! Sessions, which deduplicate retries, and their eviction and owners (rules E).
//!
//! Only the caller that opened a session can use or close it (rule E2). Session ids follow from log
//! positions, so they are easy to guess and are reused after a recovery. Without this rule, one
//! user could read the outcome in another's slot, or fill the slot, so that the other's write is
//! acknowledged and never executed.
//!
//! The owner is part of the opening record, and therefore of the session table from the moment at
//! which that record is appended. The runtime authenticates callers; this module only compares
//! them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use catena_proto::access::SessionOwner;
use catena_proto::batch::Change;
use catena_proto::ids::{LogTime, Seq, SessionId, ShardId, SlotNo};
use catena_proto::limits;
use catena_proto::message::{SessionState, SlotState};
use catena_proto::op::{Command, RequestId, WriteOp};
use catena_proto::record::{Header, SessionChange};
use catena_proto::restore::{Mirror, MirroredRow, RestoredRow};
use catena_proto::turn::GrantRequest;

use super::write::record_batch::Appender;
use super::{Mutant, PrereadRows, Refusal, ReplyTo, Request, Writer};

/// Log time for which a session without a write is not evicted. Otherwise more clients than
/// sessions would evict each other between opening and writing, and none would ever write.
const FIRST_WRITE_GRACE_MS: u64 = 2_000;
/// Log time after which an uncommitted write counts as stuck. Its client is about to retry it,
/// and needs the session to learn the outcome.
const STUCK_AFTER_MS: u64 = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    owner: Option<SessionOwner>,
    used: LogTime,
    slots: Slots,
}

/// The slots of a session that hold a result, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Slots(Vec<SlotState>);

impl Slots {
    fn len(&self) -> usize {
        self.0.len()
    }

    /// Finds a slot. Clients use slots from 0 upward, so the slot number is usually its index.
    fn find(&self, slot: SlotNo) -> Result<usize, usize> {
        let usual = usize::from(slot.get());
        match self.0.get(usual) {
            Some(state) if state.slot == slot => Ok(usual),
            _ => self.0.binary_search_by_key(&slot, |state| state.slot),
        }
    }

    fn get(&self, slot: SlotNo) -> Option<&SlotState> {
        self.find(slot).ok().map(|at| &self.0[at])
    }

    /// Stores a result, and returns the slot's previous one.
    fn set(&mut self, state: SlotState) -> Option<SlotState> {
        match self.find(state.slot) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at], state)),
            Err(at) => {
                self.0.insert(at, state);
                None
            }
        }
    }

    fn remove(&mut self, slot: SlotNo) -> Option<SlotState> {
        self.find(slot).ok().map(|at| self.0.remove(at))
    }
}

/// The action that undoes one record.
#[derive(Clone, Debug)]
enum Undo {
    Slot {
        session: SessionId,
        slot: SlotNo,
        before: Option<SlotState>,
        used: LogTime,
    },
    Opened(SessionId),
    Closed(SessionId, Session),
}

/// The result of checking a request for a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestStatus {
    /// The request has not been executed.
    New,
    /// The request was executed, with this position and outcome.
    Done(SlotState),
    /// The slot has executed a later request.
    Superseded,
    /// There is no such session.
    UnknownSession,
}

/// A session that is a candidate for eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) id: SessionId,
    /// Log time of the session's newest record.
    pub(super) used: LogTime,
    /// True if the session holds the result of a write.
    pub(super) has_slots: bool,
    pub(super) owner: Option<SessionOwner>,
    /// Amount of the scarce resource that all sessions of the owner hold.
    pub(super) share: usize,
}

/// A limited resource of the session table.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resource {
    Sessions,
    Slots,
}

/// The amount of a [`Resource`] that each owner holds. `None` stands for all unowned sessions.
pub(super) type Shares = BTreeMap<Option<SessionOwner>, usize>;

/// The session table of a shard as of the log's end, with an undo log for truncations.
///
/// Only a logged record creates a session. Each slot keeps the result of its newest request, so a
/// retry gets that result and is never executed again.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<SessionId, Session>,
    /// Slots of all open sessions that hold a result.
    slots_used: usize,
    undo: VecDeque<(Seq, Undo)>,
}

impl Sessions {
    pub(super) fn new(states: Vec<SessionState>) -> Self {
        let open: BTreeMap<SessionId, Session> = states
            .into_iter()
            .map(|session| {
                let mut slots = Slots::default();
                for state in session.slots {
                    slots.set(state);
                }
                (
                    session.session,
                    Session {
                        owner: session.owner,
                        used: session.used,
                        slots,
                    },
                )
            })
            .collect();
        Self {
            slots_used: open.values().map(|session| session.slots.len()).sum(),
            open,
            undo: VecDeque::new(),
        }
    }

    /// Returns the sessions in the form that [`Self::new`] takes.
    pub(super) fn into_states(self) -> Vec<SessionState> {
        let state = |(session, held): (SessionId, Session)| SessionState {
            session,
            used: held.used,
            slots: held.slots.0,
            owner: held.owner,
        };
        self.open.into_iter().map(state).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn lookup(&self, request: RequestId) -> RequestStatus {
        let Some(session) = self.open.get(&request.session) else {
            return RequestStatus::UnknownSession;
        };
        match session.slots.get(request.slot) {
            Some(done) if done.no == request.no => RequestStatus::Done(*done),
            // A client reuses a slot only after it is done with the earlier request, so this one is
            // a delayed duplicate.
            Some(done) if done.no > request.no => RequestStatus::Superseded,
            _ => RequestStatus::New,
        }
    }

    /// Returns true if the request needs a new slot and the shard already uses `max`.
    fn lacks_slot_for(&self, request: RequestId, max: usize) -> bool {
        let held = |table: &Self| {
            let session = table.open.get(&request.session);
            session.is_some_and(|session| session.slots.get(request.slot).is_some())
        };
        // Only a shard at its limit pays for the lookup.
        self.slots_used >= max && !held(self)
    }

    pub(super) fn contains(&self, session: SessionId) -> bool {
        self.open.contains_key(&session)
    }

    /// Returns the owner of a session; `None` if it has none or does not exist.
    pub(super) fn owner(&self, session: SessionId) -> Option<SessionOwner> {
        self.open.get(&session)?.owner
    }

    /// Applies the record at the end of the log.
    pub(super) fn add(&mut self, seq: Seq, record: impl Into<Header>) {
        let record: Header = record.into();
        // The table follows the log's end, not the commit point, so that a retry finds a first
        // attempt that is still in flight. The undo entry is for a truncation (L2).
        if let Some(request) = record.request
            && let Some(session) = self.open.get_mut(&request.session)
        {
            let state = SlotState {
                slot: request.slot,
                no: request.no,
                seq,
                outcome: record.outcome,
            };
            let before = session.slots.set(state);
            self.slots_used += usize::from(before.is_none());
            let used = std::mem::replace(&mut session.used, record.at);
            let undo = Undo::Slot {
                session: request.session,
                slot: request.slot,
                before,
                used,
            };
            self.undo.push_back((seq, undo));
        }
        match record.session {
            SessionChange::None => {}
            SessionChange::Open | SessionChange::OpenOwned(_) => {
                let id = record.opened_session(seq);
                self.open.insert(
                    id,
                    Session {
                        owner: record.session.owner(),
                        used: record.at,
                        slots: Slots::default(),
                    },
                );
                self.undo.push_back((seq, Undo::Opened(id)));
            }
            SessionChange::Close(id) => {
                if let Some(session) = self.open.remove(&id) {
                    self.slots_used -= session.slots.len();
                    self.undo.push_back((seq, Undo::Closed(id, session)));
                }
            }
        }
    }

    /// Closes all sessions, for the merge record at `seq` (J4).
    pub(super) fn close_all(&mut self, seq: Seq) {
        let closed = std::mem::take(&mut self.open).into_iter();
        self.undo
            .extend(closed.map(|(id, session)| (seq, Undo::Closed(id, session))));
        self.slots_used = 0;
    }

    /// Undoes the records above `after` (rule L2).
    pub(super) fn truncate(&mut self, after: Seq) {
        while self.undo.back().is_some_and(|(seq, _)| *seq > after) {
            match self.undo.pop_back().expect("the queue is not empty").1 {
                Undo::Slot {
                    session,
                    slot,
                    before,
                    used,
                } => {
                    if let Some(session) = self.open.get_mut(&session) {
                        session.used = used;
                        match before {
                            Some(state) => session.slots.set(state),
                            None => {
                                self.slots_used -= 1;
                                session.slots.remove(slot)
                            }
                        };
                    }
                }
                Undo::Opened(id) => {
                    self.open.remove(&id);
                }
                Undo::Closed(id, session) => {
                    self.slots_used += session.slots.len();
                    self.open.insert(id, session);
                }
            }
        }
    }

    /// Drops the undo entries of committed records, which are never truncated.
    pub(super) fn commit(&mut self, commit: Seq) {
        while self.undo.front().is_some_and(|(seq, _)| *seq <= commit) {
            self.undo.pop_front();
        }
    }

    /// Counts the amount of `resource` that each owner holds.
    fn shares(&self, resource: Resource) -> Shares {
        let mut shares = Shares::new();
        for session in self.open.values() {
            *shares.entry(session.owner).or_default() += match resource {
                Resource::Sessions => 1,
                Resource::Slots => session.slots.len(),
            };
        }
        shares
    }

    /// Returns the eligible session to evict: among those whose owner has the largest share, the
    /// one that was used least recently, and the oldest one among equals.
    fn victim(
        &self,
        shares: &Shares,
        is_eligible: impl Fn(&Candidate) -> bool,
    ) -> Option<Candidate> {
        let candidates = self.open.iter().map(|(id, session)| Candidate {
            id: *id,
            used: session.used,
            has_slots: session.slots.len() > 0,
            owner: session.owner,
            share: shares.get(&session.owner).copied().unwrap_or(0),
        });
        candidates
            .filter(is_eligible)
            .min_by_key(|session| (Reverse(session.share), session.used))
    }

    /// Returns the position of a session's newest write; zero if it has none.
    fn last_write(&self, session: SessionId) -> Seq {
        let slots = self
            .open
            .get(&session)
            .into_iter()
            .flat_map(|session| &session.slots.0);
        slots.map(|slot| slot.seq).max().unwrap_or(Seq::ZERO)
    }

    /// Returns up to `max` sessions that were unused for [`limits::SESSION_IDLE_LOG_MS`].
    pub(super) fn idle(&self, now: LogTime, max: usize) -> Vec<SessionId> {
        self.open
            .iter()
            .filter(|(_, s)| s.used.plus_ms(limits::SESSION_IDLE_LOG_MS) < now)
            .map(|(id, _)| *id)
            .take(max)
            .collect()
    }
}

/// The capacity of a shard's session table. Only the simulation lowers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionLimits {
    /// Open sessions.
    pub(crate) sessions_max: usize,
    /// Slots that hold a result, in all sessions together.
    pub(crate) slots_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions_max: limits::SESSIONS_PER_SHARD_MAX,
            slots_max: limits::SLOTS_PER_SHARD_MAX,
        }
    }
}

/// The facts by which a head evicts sessions in one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Eviction {
    pub(super) shard: ShardId,
    pub(super) limits: SessionLimits,
    pub(super) commit: Seq,
    pub(super) is_clock_stopped: bool,
}

impl Eviction {
    /// Evicts sessions until one more can be opened for `owner`.
    pub(super) fn for_session(
        self,
        mut log: Appender<'_>,
        owner: Option<SessionOwner>,
    ) -> Result<(), Refusal> {
        let (shard, max) = (self.shard, self.limits.sessions_max);
        while log.sessions().len() >= max {
            let victim = log.sessions().victim_for_session(owner, log.batch.at);
            if !victim.is_some_and(|victim| self.evict(&mut log, &victim)) {
                return Err(Refusal::SessionsExhausted { shard, max });
            }
        }
        Ok(())
    }

    /// Evicts other sessions until the result of `request` has a slot.
    #[inline]
    pub(super) fn for_result(
        self,
        mut log: Appender<'_>,
        request: RequestId,
    ) -> Result<(), Refusal> {
        let (shard, max) = (self.shard, self.limits.slots_max);
        while log.sessions().lacks_slot_for(request, max) {
            let victim = log.sessions().victim_for_result(request);
            if !victim.is_some_and(|victim| self.evict(&mut log, &victim)) {
                return Err(Refusal::SlotsExhausted { shard, max });
            }
        }
        Ok(())
    }

    /// Closes `victim`. Returns false instead if its newest write has waited too long for a commit.
    fn evict(self, log: &mut Appender<'_>, victim: &Candidate) -> bool {
        // X1: log time stops during an outage, so the write's age alone might never show it.
        let is_late = victim.used.plus_ms(STUCK_AFTER_MS) <= log.batch.at || self.is_clock_stopped;
        // E1: the client of a stuck write is about to retry it, and only its session can return
        // the outcome. The chain is not committing then, so an eviction would help no client.
        let is_stuck = log.sessions().last_write(victim.id) > self.commit && is_late;
        if !is_stuck {
            log.close_session(victim.id);
        }
        !is_stuck
    }
}

/// Session eviction (rule E1): the head closes idle sessions, and a least recently used one when
/// the table is full.
///
/// The owner that holds the most sessions, or slots, loses one first. A user who opens sessions
/// without end therefore evicts its own, and cannot evict those of a user who holds fewer.
///
/// An eviction is an ordinary `Close` record. Every replica therefore drops the session at the same
/// position, and a new head continues from the log. A request of
/// a closed session is never executed. The head cannot know whether it is a retry, so the client
/// decides: it moves a write to a new session only if no earlier attempt can have been executed.
impl Sessions {
    /// Returns the session that must make room for a new one of `owner`, if any may.
    fn victim_for_session(&self, owner: Option<SessionOwner>, now: LogTime) -> Option<Candidate> {
        let is_past_grace = |session: &Candidate| {
            session.has_slots || session.used.plus_ms(FIRST_WRITE_GRACE_MS) <= now
        };
        let shares = self.shares(Resource::Sessions);
        let own = shares.get(&owner).copied().unwrap_or(0);
        // The grace does not protect an owner that still has as many sessions as this one
        // afterward. Otherwise it could keep the table full of new sessions.
        let is_eligible = |session: &Candidate| {
            session.share > own + 1
                || (is_past_grace(session) && (session.owner == owner || session.share > own))
        };
        self.victim(&shares, is_eligible)
    }

    /// Returns the session that must make room for the result of `request`, if any may.
    fn victim_for_result(&self, request: RequestId) -> Option<Candidate> {
        // Closing a session without results would free no slot.
        let is_eligible = |session: &Candidate| session.has_slots && session.id != request.session;
        self.victim(&self.shares(Resource::Slots), is_eligible)
    }
}

/// A client's request to the head, with its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// The request.
    pub request: Request,
    /// The authenticated caller. `None` is an anonymous caller, which exists only while
    /// authentication is not enforced, and which may use every session.
    pub caller: Option<SessionOwner>,
}

impl Submission {
    /// Returns true if the request fails instead of waiting for a stuck lock or an unavailable
    /// shard.
    pub(crate) fn is_no_wait(&self) -> bool {
        let has_flag = match &self.request.command {
            Command::Transaction(transaction) => transaction.is_no_wait(),
            Command::Turn(turn) => turn.is_no_wait(),
            _ => false,
        };
        has_flag || self.request.reply_to.connection == ReplyTo::NO_WAIT_CONNECTION
    }

    /// Returns the bytes that the request occupies in queues.
    pub(crate) fn bytes(&self) -> usize {
        let request = &self.request;
        let preread = request.prior.as_ref().map_or(0, PrereadRows::bytes);
        let fixed = size_of::<Self>() + preread;
        match &request.command {
            Command::Write { key, op } => {
                let value = match op {
                    WriteOp::Put { value } | WriteOp::Cas { value, .. } => value.len(),
                    WriteOp::Append { suffix } => suffix.len(),
                    WriteOp::Delete | WriteOp::Incr { .. } => 0,
                };
                fixed + key.len() + value
            }
            Command::Batch(batch) => fixed + batch.count() * size_of::<Change>() + batch.bytes(),
            Command::Transaction(transaction) => {
                fixed
                    + transaction.count() * size_of::<Change>()
                    + transaction.bytes()
                    + transaction.turn_bytes()
            }
            Command::Turn(GrantRequest::Stamp { key, .. }) => fixed + key.len(),
            Command::Turn(GrantRequest::Turn(turn)) => {
                let locks = turn.locks.keys.iter().map(|(key, _)| key);
                let bounds = turn
                    .locks
                    .ranges
                    .iter()
                    .flat_map(|range| range.end.iter().chain([&range.start]));
                let keys = locks.chain(&turn.reads).chain(bounds);
                fixed
                    + keys
                        .map(|key| size_of::<Change>() + key.len())
                        .sum::<usize>()
            }
            Command::LoadRows(rows) => {
                fixed + size_of_val(&rows[..]) + rows.iter().map(RestoredRow::bytes).sum::<usize>()
            }
            Command::MirrorRows(Mirror { rows, .. }) => {
                fixed + size_of_val(&rows[..]) + rows.iter().map(MirroredRow::bytes).sum::<usize>()
            }
            Command::OpenSession | Command::CloseSession(_) | Command::RaiseVersions(_) => fixed,
        }
    }
}

impl From<Request> for Submission {
    /// Submits the request anonymously.
    fn from(request: Request) -> Self {
        Self {
            request,
            caller: None,
        }
    }
}

impl Writer<'_> {
    /// Returns true if `session` belongs to an owner other than `caller`.
    pub(super) fn is_foreign(&self, session: SessionId, caller: Option<SessionOwner>) -> bool {
        caller.is_some_and(|caller| {
            self.sessions
                .owner(session)
                .is_some_and(|owner| owner != caller)
        }) && !self.mutant.is(Mutant::OwnerIgnored)
    }

    /// Checks that `session` exists and that `caller` may close it.
    pub(super) fn check_close(
        &self,
        session: SessionId,
        caller: Option<SessionOwner>,
    ) -> Result<(), Refusal> {
        if !self.sessions.contains(session) {
            return Err(Refusal::UnknownSession);
        }
        if self.is_foreign(session, caller) {
            Err(Refusal::ForeignSession)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::RequestNo;
    use catena_proto::op::Outcome;
    use catena_proto::record::Record;

    use super::*;

    fn request(no: u64) -> RequestId {
        RequestId {
            session: SessionId::new(1),
            slot: SlotNo::new(0),
            no: RequestNo::new(no),
        }
    }

    fn record(request: Option<RequestId>, session: SessionChange) -> Record {
        let outcome = Outcome::Written {
            version: Seq::new(7),
        };
        Record {
            at: LogTime::new(5),
            request,
            outcome,
            effects: Default::default(),
            session,
        }
    }

    #[test]
    fn a_retry_is_recognized_until_its_record_is_truncated() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.lookup(request(1)), RequestStatus::UnknownSession);
        sessions.add(Seq::new(1), &record(None, SessionChange::Open));
        assert_eq!(sessions.lookup(request(1)), RequestStatus::New);
        sessions.add(Seq::new(2), &record(Some(request(1)), SessionChange::None));
        assert!(
            matches!(sessions.lookup(request(1)), RequestStatus::Done(s) if s.seq == Seq::new(2))
        );
        sessions.add(Seq::new(3), &record(Some(request(2)), SessionChange::None));
        assert_eq!(sessions.lookup(request(1)), RequestStatus::Superseded);
        sessions.truncate(Seq::new(2));
        assert!(matches!(
            sessions.lookup(request(1)),
            RequestStatus::Done(_)
        ));
        sessions.truncate(Seq::new(1));
        assert_eq!(sessions.lookup(request(1)), RequestStatus::New);
        sessions.truncate(Seq::ZERO);
        assert_eq!(sessions.lookup(request(1)), RequestStatus::UnknownSession);
    }

    #[test]
    fn used_slots_are_counted_across_truncations_and_closes() {
        let id = |slot| RequestId {
            slot: SlotNo::new(slot),
            ..request(1)
        };
        let mut sessions = Sessions::default();
        sessions.add(Seq::new(1), &record(None, SessionChange::Open));
        assert!(!sessions.lacks_slot_for(id(0), 1));
        sessions.add(Seq::new(2), &record(Some(id(0)), SessionChange::None));
        assert!(
            !sessions.lacks_slot_for(id(0), 1),
            "the request reuses its slot"
        );
        assert!(sessions.lacks_slot_for(id(1), 1));
        let close = record(None, SessionChange::Close(SessionId::new(1)));
        sessions.add(Seq::new(3), &close);
        assert!(!sessions.lacks_slot_for(id(1), 1));
        sessions.truncate(Seq::new(2));
        assert!(sessions.lacks_slot_for(id(1), 1), "the close was truncated");
        sessions.truncate(Seq::new(1));
        assert!(
            !sessions.lacks_slot_for(id(1), 1),
            "the request was truncated"
        );
    }

    #[test]
    fn truncating_a_close_restores_the_session_and_its_results() {
        let mut sessions = Sessions::default();
        sessions.add(Seq::new(1), &record(None, SessionChange::Open));
        sessions.add(Seq::new(2), &record(Some(request(1)), SessionChange::None));
        sessions.commit(Seq::new(2));
        sessions.add(
            Seq::new(3),
            &record(None, SessionChange::Close(SessionId::new(1))),
        );
        assert_eq!(sessions.lookup(request(1)), RequestStatus::UnknownSession);
        sessions.truncate(Seq::new(2));
        assert!(matches!(
            sessions.lookup(request(1)),
            RequestStatus::Done(_)
        ));
    }
}
