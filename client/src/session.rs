//! The per-shard session that concurrent writes share, and the newest position that the client has
//! seen in the shard.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use catena_proto::ids::{Seq, SessionId};
use catena_proto::limits::SESSION_SLOTS_MAX;
use catena_proto::op::RequestId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::plan::session::{NoRequestId, SessionPlan};

/// The client's session state for one shard.
#[derive(Debug)]
pub(crate) struct Sessions {
    plan: Mutex<SessionPlan>,
    /// The newest `seq` of the shard in any response to this client.
    seen: AtomicU64,
    /// The number of the client's last result without a position that touched the shard.
    unpositioned: AtomicU64,
    /// The number of the last such result that `seen` is known to follow.
    positioned: AtomicU64,
    /// One permit per slot. The semaphore is fair, so a writer in a tight loop cannot starve
    /// waiters.
    slots: Semaphore,
    /// Held while a session is being opened.
    pub(crate) opening: tokio::sync::Mutex<()>,
}

impl Default for Sessions {
    #[allow(
        clippy::disallowed_methods,
        reason = "runtime: supplies randomness to the pure plan"
    )]
    fn default() -> Self {
        // Processes that are forked from one parent share the keys of the hasher.
        let random = getrandom::u64().unwrap_or_else(|_| RandomState::new().hash_one(0));
        Self {
            plan: Mutex::new(SessionPlan::with_random_base(random)),
            seen: AtomicU64::default(),
            unpositioned: AtomicU64::default(),
            positioned: AtomicU64::default(),
            slots: Semaphore::new(SESSION_SLOTS_MAX.into()),
            opening: tokio::sync::Mutex::default(),
        }
    }
}

/// An allocated request ID. Dropping it releases the slot.
#[derive(Debug)]
pub(crate) struct RequestIdGuard {
    sessions: Arc<Sessions>,
    pub(crate) request: RequestId,
}

impl Sessions {
    /// Allocates a request ID, waiting for a free slot. Returns `None` without a session.
    /// Cancel-safe.
    pub(crate) async fn acquire(self: &Arc<Self>) -> Option<RequestIdGuard> {
        let permit = self
            .slots
            .acquire()
            .await
            .expect("the semaphore is never closed");
        self.allocate(permit).ok()
    }

    /// Allocates a request ID without waiting. This is the fast path.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Result<RequestIdGuard, NoRequestId> {
        self.allocate(self.slots.try_acquire().map_err(|_| NoRequestId::NoSlot)?)
    }

    fn allocate(
        self: &Arc<Self>,
        permit: SemaphorePermit<'_>,
    ) -> Result<RequestIdGuard, NoRequestId> {
        let request = self.plan.lock().take()?;
        // The guard returns the permit on drop.
        permit.forget();
        let sessions = Arc::clone(self);
        Ok(RequestIdGuard { sessions, request })
    }

    /// Records that a read or write observed the shard at `seq`.
    pub(crate) fn observe(&self, seq: Seq) {
        // Most reads see nothing new. Skipping the write avoids contention on the cache line.
        if seq > self.seen() {
            self.seen.fetch_max(seq.get(), Ordering::Relaxed);
        }
    }

    /// Returns the newest position that this client has seen in the shard.
    pub(crate) fn seen(&self) -> Seq {
        Seq::new(self.seen.load(Ordering::Relaxed))
    }

    /// Records that the client's `number`th result without a position has touched the shard.
    pub(crate) fn observe_unpositioned(&self, number: u64) {
        self.unpositioned.fetch_max(number, Ordering::Relaxed);
    }

    /// Records a write at `seq` that began after `follows` results without a position. Their locks
    /// precede it in the log, so a read that is bounded by `seq` sees their effects (rule T11).
    pub(crate) fn observe_write(&self, seq: Seq, follows: u64) {
        self.observe(seq);
        if follows > self.positioned.load(Ordering::Relaxed) {
            self.positioned.fetch_max(follows, Ordering::Release);
        }
    }

    /// Returns a position that covers all that this client has seen in the shard, if it has one.
    pub(crate) fn covering_position(&self) -> Option<Seq> {
        let positioned = self.positioned.load(Ordering::Acquire);
        (positioned >= self.unpositioned.load(Ordering::Relaxed)).then(|| self.seen())
    }

    /// Returns the open session, if any.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.plan.lock().session()
    }

    /// Records that a session was opened.
    pub(crate) fn opened(&self, session: SessionId) {
        self.plan.lock().opened(session);
    }

    /// Records that the shard no longer knows `session`.
    pub(crate) fn lost(&self, session: SessionId) {
        self.plan.lock().lost(session);
    }
}

impl RequestIdGuard {
    /// Returns true if the ID belongs to the shard of `sessions`.
    pub(crate) fn is_from(&self, sessions: &Arc<Sessions>) -> bool {
        Arc::ptr_eq(&self.sessions, sessions)
    }
}

impl Drop for RequestIdGuard {
    fn drop(&mut self) {
        self.sessions.plan.lock().release(self.request);
        self.sessions.slots.add_permits(1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_later_write_covers_a_result_without_a_position() {
        let sessions = Sessions::default();
        sessions.observe_write(Seq::new(3), 0);
        assert_eq!(sessions.covering_position(), Some(Seq::new(3)));
        sessions.observe_unpositioned(1);
        sessions.observe(Seq::new(4));
        sessions.observe_write(Seq::new(5), 0);
        assert_eq!(sessions.covering_position(), None);
        sessions.observe_write(Seq::new(6), 1);
        assert_eq!(sessions.covering_position(), Some(Seq::new(6)));
    }

    #[test]
    fn slots_are_granted_in_fifo_order() {
        let sessions = Arc::new(Sessions::default());
        sessions.opened(SessionId::new(7));
        let mut held: Vec<RequestIdGuard> =
            std::iter::from_fn(|| sessions.try_acquire().ok()).collect();
        let [mut gone, mut first, mut second] = [(); 3].map(|()| Box::pin(sessions.acquire()));
        for waiting in [&mut gone, &mut first, &mut second] {
            assert!(waiting.now_or_never().is_none());
        }
        held.pop();
        drop(gone);
        assert!(sessions.try_acquire().is_err(), "a later caller must wait");
        assert!((&mut second).now_or_never().is_none());
        assert!(first.now_or_never().flatten().is_some());
        assert!(second.now_or_never().flatten().is_some());
    }
}
