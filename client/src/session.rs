//! The session of one shard, shared by the writes under way; and how far its client has seen the shard.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use catena_proto::ids::{Seq, SessionId};
use catena_proto::limits::SESSION_SLOTS_MAX;
use catena_proto::op::RequestId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::plan::session::{NoRequestId, SessionPlan};

/// See the module.
#[derive(Debug)]
pub(crate) struct Sessions {
    plan: Mutex<SessionPlan>,
    /// The newest `seq` of the shard that this client was told of.
    seen: AtomicU64,
    /// One permit a name. It is fair: a writer that comes straight back does not pass those that wait.
    slots: Semaphore,
    /// Held by the one who opens a session; the others wait for it to do so.
    pub(crate) opening: tokio::sync::Mutex<()>,
}

impl Default for Sessions {
    #[allow(
        clippy::disallowed_methods,
        reason = "runtime: the pure plan gets its randomness here"
    )]
    fn default() -> Self {
        Self {
            plan: Mutex::new(SessionPlan::with_random_base(
                RandomState::new().hash_one(0),
            )),
            seen: AtomicU64::default(),
            slots: Semaphore::new(SESSION_SLOTS_MAX.into()),
            opening: tokio::sync::Mutex::default(),
        }
    }
}

/// A write's name; its slot is given back when this is dropped.
#[derive(Debug)]
pub(crate) struct Name {
    sessions: Arc<Sessions>,
    pub(crate) request: RequestId,
}

impl Sessions {
    /// A name for a write, waiting in line for a slot if all are in use; `None` without a session. Cancel-safe.
    pub(crate) async fn name(self: &Arc<Self>) -> Option<Name> {
        let permit = self.slots.acquire().await.expect("it is never closed");
        self.name_for(permit).ok()
    }

    /// A name for a write, if there is one at once: as a rule.
    pub(crate) fn name_now(self: &Arc<Self>) -> Result<Name, NoRequestId> {
        self.name_for(self.slots.try_acquire().map_err(|_| NoRequestId::NoSlot)?)
    }

    fn name_for(self: &Arc<Self>, permit: SemaphorePermit<'_>) -> Result<Name, NoRequestId> {
        let request = self.plan.lock().take()?;
        // The name gives it back.
        permit.forget();
        let sessions = Arc::clone(self);
        Ok(Name { sessions, request })
    }

    /// Something of the shard was written or read at this position.
    pub(crate) fn saw(&self, seq: Seq) {
        // Most reads bring no news, and need not write to what all threads look at.
        if seq > self.seen() {
            self.seen.fetch_max(seq.get(), Ordering::Relaxed);
        }
    }

    /// How far this client has seen the shard.
    pub(crate) fn seen(&self) -> Seq {
        Seq::new(self.seen.load(Ordering::Relaxed))
    }

    /// The open session.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.plan.lock().session()
    }

    /// A session was opened.
    pub(crate) fn opened(&self, session: SessionId) {
        self.plan.lock().opened(session);
    }

    /// A node does not know this session any more.
    pub(crate) fn lost(&self, session: SessionId) {
        self.plan.lock().lost(session);
    }
}

impl Drop for Name {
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
    fn a_slot_goes_to_whoever_has_waited_longest() {
        let sessions = Arc::new(Sessions::default());
        sessions.opened(SessionId::new(7));
        let mut held: Vec<Name> = std::iter::from_fn(|| sessions.name_now().ok()).collect();
        let [mut gone, mut first, mut second] = [(); 3].map(|()| Box::pin(sessions.name()));
        for waiting in [&mut gone, &mut first, &mut second] {
            assert!(waiting.now_or_never().is_none());
        }
        held.pop();
        drop(gone);
        assert!(sessions.name_now().is_err(), "who comes later waits");
        assert!((&mut second).now_or_never().is_none());
        assert!(first.now_or_never().flatten().is_some());
        assert!(second.now_or_never().flatten().is_some());
    }
}
