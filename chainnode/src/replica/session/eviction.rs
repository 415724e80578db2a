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
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits;
use catena_proto::op::RequestId;

use super::sessions::{Candidate, Resource, Sessions};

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

impl Sessions {
    /// Returns the session that must make room for a new one of `owner`, if any may.
    pub(in crate::replica) fn victim_for_session(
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
    pub(in crate::replica) fn victim_for_result(&self, request: RequestId) -> Option<Candidate> {
        // Closing a session without results would free no slot.
        let is_eligible = |session: &Candidate| session.has_slots && session.id != request.session;
        self.victim(&self.shares(Resource::Slots), is_eligible)
    }

    /// Returns true if a session's newest write has waited too long for its commit. The chain is
    /// not committing then, so an eviction would help no client.
    pub(in crate::replica) fn has_stalled_write(
        &self,
        session: &Candidate,
        commit: Seq,
        now: LogTime,
        is_clock_stopped: bool,
    ) -> bool {
        // X1: log time stops during an outage, so the write's age alone might never show it.
        self.last_write(session.id) > commit
            && (session.used.plus_ms(STALLED_AFTER_MS) <= now || is_clock_stopped)
    }
}
