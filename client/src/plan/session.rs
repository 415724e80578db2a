//! Allocation of request IDs: one session per shard, one slot per concurrent write, and an
//! increasing number per slot.
//!
//! A slot has at most one request in flight and is released when its write ends, whatever the
//! outcome. If an abandoned attempt arrives after the slot's next request, the node rejects it as
//! superseded.

use catena_proto::ids::{RequestNo, SessionId, SlotNo};
use catena_proto::limits::SESSION_SLOTS_MAX;
use catena_proto::op::RequestId;

/// The reason why no request ID is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRequestId {
    /// There is no session. Open one.
    NoSession,
    /// All slots are in use. Wait for a write to end.
    NoSlot,
}

/// The session of one shard and the state of its slots.
#[derive(Debug, Default)]
pub struct SessionPlan {
    session: Option<SessionId>,
    /// The last request number of each slot. It outlives the session, so numbers only increase.
    last_no: Vec<RequestNo>,
    /// Released slots, reused in LIFO order so that few distinct slots are used.
    free: Vec<SlotNo>,
    /// The first slot that has never been used in this session.
    fresh: u16,
    /// The request numbers of every slot start above this one.
    base: RequestNo,
}

/// Upper bound on the random starting point of request numbers. It keeps a number within four bytes
/// in a log record.
const BASE_MAX: u64 = 1 << 27;

impl SessionPlan {
    /// Returns a plan whose request numbers start at a point chosen by `random`.
    ///
    /// A session's ID is a log position, and `catena chain recover` can roll the log back, so two
    /// clients may hold the same ID. Their request numbers then differ, and neither gets the
    /// other's result: the one with the lower numbers is superseded, and opens another session.
    #[must_use]
    pub fn with_random_base(random: u64) -> Self {
        Self {
            base: RequestNo::new(random % BASE_MAX),
            ..Self::default()
        }
    }

    /// Returns the open session, if any.
    pub const fn session(&self) -> Option<SessionId> {
        self.session
    }

    /// Allocates the ID for a new write.
    ///
    /// # Errors
    /// [`NoRequestId`] if there is no session or no free slot.
    pub fn take(&mut self) -> Result<RequestId, NoRequestId> {
        let session = self.session.ok_or(NoRequestId::NoSession)?;
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.fresh < SESSION_SLOTS_MAX => {
                let slot = SlotNo::new(self.fresh);
                self.fresh += 1;
                slot
            }
            None => return Err(NoRequestId::NoSlot),
        };
        let at = usize::from(slot.get());
        if self.last_no.len() <= at {
            self.last_no.resize(at + 1, self.base);
        }
        let no = self.last_no[at].next();
        self.last_no[at] = no;
        Ok(RequestId { session, slot, no })
    }

    /// Releases the slot of a write that has ended.
    pub fn release(&mut self, request: RequestId) {
        if self.session == Some(request.session) {
            self.free.push(request.slot);
        }
    }

    /// Records that a session was opened. If one is already open it is kept, and the new one
    /// expires when idle.
    pub fn opened(&mut self, session: SessionId) {
        if self.session.is_none() {
            self.session = Some(session);
            self.free.clear();
            self.fresh = 0;
        }
    }

    /// Records that the shard no longer knows `session`.
    pub fn lost(&mut self, session: SessionId) {
        if self.session == Some(session) {
            self.session = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slots_are_exhausted_and_reused() {
        let mut plan = SessionPlan::default();
        assert_eq!(plan.take(), Err(NoRequestId::NoSession));
        plan.opened(SessionId::new(7));
        let ids: Vec<_> = (0..SESSION_SLOTS_MAX)
            .map(|_| plan.take().expect("a slot is free"))
            .collect();
        assert_eq!(plan.take(), Err(NoRequestId::NoSlot));
        plan.release(ids[3]);
        let again = plan.take().expect("the slot was released");
        assert_eq!(again.slot, ids[3].slot);
        assert!(again.no > ids[3].no);
    }

    #[test]
    fn releasing_an_id_of_a_lost_session_frees_no_slot() {
        let mut plan = SessionPlan::default();
        plan.opened(SessionId::new(7));
        let old = plan.take().expect("fresh");
        plan.lost(SessionId::new(7));
        plan.opened(SessionId::new(9));
        plan.opened(SessionId::new(11));
        assert_eq!(plan.session(), Some(SessionId::new(9)));
        plan.release(old);
        let (a, b) = (plan.take().expect("fresh"), plan.take().expect("fresh"));
        assert_ne!(a.slot, b.slot);
        plan.lost(SessionId::new(7));
        assert_eq!(plan.session(), Some(SessionId::new(9)));
    }

    proptest! {
        #[test]
        fn ids_are_unique_and_slots_are_never_shared(steps in prop::collection::vec(0..10_u8, 1..400)) {
            let mut plan = SessionPlan::default();
            let mut next_session = 1;
            let mut held: Vec<RequestId> = Vec::new();
            let mut used = BTreeSet::new();
            let mut newest: BTreeMap<(SessionId, SlotNo), RequestNo> = BTreeMap::new();
            for step in steps {
                match step {
                    0 => {
                        plan.opened(SessionId::new(next_session));
                        next_session += 1;
                    }
                    1 => {
                        if let Some(session) = plan.session() {
                            plan.lost(session);
                        }
                    }
                    2..=4 if !held.is_empty() => plan.release(held.remove(usize::from(step) % held.len())),
                    _ => {
                        if let Ok(id) = plan.take() {
                            prop_assert!(used.insert(id));
                            prop_assert!(held.iter().all(|h| (h.session, h.slot) != (id.session, id.slot)));
                            let before = newest.insert((id.session, id.slot), id.no);
                            prop_assert!(before.is_none_or(|before| before < id.no));
                            held.push(id);
                        }
                    }
                }
            }
        }
    }
}
