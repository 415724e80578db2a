//! Session eviction (rule E1): the head closes idle sessions, and a least recently used one when
//! the table is full.
//!
//! The owner that holds the most sessions, or slots, loses one first. A user who opens sessions
//! without end therefore evicts its own, and cannot evict those of a user who holds fewer.
//!
//! An eviction is an ordinary `Close` record. Every replica therefore drops the session at the same
//! position, a new head continues from the log, and earlier releases read the record. A request of
//! a closed session is never executed. The head cannot know whether it is a retry, so the client
//! decides: it moves a write to a new session only if no earlier attempt can have been executed.

use catena_proto::access::SessionOwner;
use catena_proto::ids::{LogTime, Seq, ShardId};
use catena_proto::limits;
use catena_proto::op::RequestId;

use super::sessions::{Candidate, Resource, Sessions};
use crate::replica::Refusal;
use crate::replica::write::appender::Appender;

/// Log time for which a session without a write is not evicted. Otherwise more clients than
/// sessions would evict each other between opening and writing, and none would ever write.
const FIRST_WRITE_GRACE_MS: u64 = 2_000;
/// Log time after which an uncommitted write counts as stuck. Its client is about to retry it,
/// and needs the session to learn the outcome.
const STUCK_AFTER_MS: u64 = 500;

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
pub(in crate::replica) struct Eviction {
    pub(in crate::replica) shard: ShardId,
    pub(in crate::replica) limits: SessionLimits,
    pub(in crate::replica) commit: Seq,
    pub(in crate::replica) is_clock_stopped: bool,
}

impl Eviction {
    /// Evicts sessions until one more can be opened for `owner`.
    pub(in crate::replica) fn for_session(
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
    pub(in crate::replica) fn for_result(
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

impl Sessions {
    /// Returns the session that must make room for a new one of `owner`, if any may.
    pub(super) fn victim_for_session(
        &self,
        owner: Option<SessionOwner>,
        now: LogTime,
    ) -> Option<Candidate> {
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
    pub(super) fn victim_for_result(&self, request: RequestId) -> Option<Candidate> {
        // Closing a session without results would free no slot.
        let is_eligible = |session: &Candidate| session.has_slots && session.id != request.session;
        self.victim(&self.shares(Resource::Slots), is_eligible)
    }
}
