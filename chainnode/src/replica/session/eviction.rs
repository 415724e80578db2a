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
use catena_proto::ids::SessionId;
use catena_proto::limits;
use catena_proto::op::{Outcome, RequestId};
use catena_proto::record::SessionChange;
use catena_proto::time::Mono;

use super::sessions::{Candidate, Resource, Shares};
use crate::replica::write::head::{Batch, session_record};
use crate::replica::{Outputs, Refusal, Replica};

/// Idle sessions closed in one round; the rest follow in the next.
const IDLE_CLOSED_PER_ROUND_MAX: usize = 64;
/// Log time for which a session without a write is not evicted. Otherwise more clients than
/// sessions would evict each other between opening and writing, and none would ever write.
const FIRST_WRITE_GRACE_MS: u64 = 2_000;
/// Log time after which an uncommitted write counts as stalled. Its client is about to retry it,
/// and needs the session to learn the outcome.
const STALLED_AFTER_MS: u64 = 500;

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

impl Replica {
    /// Sets the capacity that this replica enforces while it is the head.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) const fn limit_sessions(&mut self, limits: SessionLimits) {
        self.session_limits = limits;
    }

    /// Evicts sessions until one more can be opened for `owner`.
    pub(in crate::replica) fn evict_for_session(
        &mut self,
        batch: &mut Batch,
        owner: Option<SessionOwner>,
    ) -> Result<(), Refusal> {
        let (shard, max, now) = (self.id.shard, self.session_limits.sessions_max, batch.at);
        while self.sessions.len() >= max {
            let is_past_grace =
                |s: &Candidate| s.has_slots || s.used.plus_ms(FIRST_WRITE_GRACE_MS) <= now;
            let shares = self.sessions.shares(Resource::Sessions);
            let own = shares.get(&owner).copied().unwrap_or(0);
            // The grace does not protect an owner that still has as many sessions as this one
            // afterward. Otherwise it could keep the table full of new sessions.
            let is_eligible = |s: &Candidate| {
                s.share > own + 1 || (is_past_grace(s) && (s.owner == owner || s.share > own))
            };
            if !self.evict(batch, &shares, is_eligible) {
                return Err(Refusal::SessionsExhausted { shard, max });
            }
        }
        Ok(())
    }

    /// Evicts other sessions until the result of `request` has a slot.
    pub(in crate::replica) fn evict_for_result(
        &mut self,
        batch: &mut Batch,
        request: RequestId,
    ) -> Result<(), Refusal> {
        let (shard, max) = (self.id.shard, self.session_limits.slots_max);
        while self.sessions.lacks_slot_for(request, max) {
            let shares = self.sessions.shares(Resource::Slots);
            if !self.evict(batch, &shares, |s| s.has_slots && s.id != request.session) {
                return Err(Refusal::SlotsExhausted { shard, max });
            }
        }
        Ok(())
    }

    /// Closes the next eligible victim. Returns false if there is none, or if it has a stalled
    /// write: the chain is not committing then, so an eviction would help no client.
    fn evict(
        &mut self,
        batch: &mut Batch,
        shares: &Shares,
        is_eligible: impl Fn(&Candidate) -> bool,
    ) -> bool {
        let Some(victim) = self.sessions.victim(shares, is_eligible) else {
            return false;
        };
        let is_stalled = self.sessions.last_write(victim.id) > self.commit()
            && (victim.used.plus_ms(STALLED_AFTER_MS) <= batch.at || self.clock.is_stopped());
        if !is_stalled {
            self.close_session(batch, victim.id);
        }
        !is_stalled
    }

    /// Closes sessions that made no request for [`limits::SESSION_IDLE_LOG_MS`].
    pub(in crate::replica) fn close_idle_sessions(&mut self, now: Mono, out: &mut Outputs) {
        let at = self.clock.at(now);
        let idle = self.sessions.idle(at, IDLE_CLOSED_PER_ROUND_MAX);
        if idle.is_empty() {
            return;
        }
        let at = self.clock.tick(now);
        let mut batch = self.batch(at);
        for session in idle {
            self.close_session(&mut batch, session);
        }
        self.finish(batch, out);
    }

    fn close_session(&mut self, batch: &mut Batch, session: SessionId) {
        let change = SessionChange::Close(session);
        let record = session_record(batch.at, Outcome::SessionClosed, change);
        self.add(batch, record);
    }
}
