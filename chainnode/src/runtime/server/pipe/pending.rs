//! The pending writes of one pipe, in a slab with generation counters.

use catena_proto::ids::ShardId;
use catena_proto::op::{Command, RequestId};
use catena_proto::time::Mono;

use super::tally::Ticket;
use crate::runtime::server::admit::Admitted;

/// The low bits of a request number hold the slot index; the high bits hold the slot's generation.
const SLOT_BITS: u32 = 32;

/// The request ID, the command and the deadline of a write.
type Retry = (Option<RequestId>, Admitted<Command>, Mono);

/// A write that waits for its reply.
pub(crate) struct PendingWrite {
    pub(crate) call: Ticket,
    pub(crate) shard: ShardId,
    /// The data for resubmitting a write that depends on its key's row, if that was read too early.
    pub(crate) retry: Option<Box<Retry>>,
}

/// Pending writes by request number. Numbers are not reused, so a reply never matches another
/// write.
#[derive(Default)]
pub(crate) struct PendingWrites {
    slots: Vec<(u32, Option<PendingWrite>)>,
    vacant: Vec<u32>,
}

impl PendingWrites {
    /// Adds a write and returns its request number.
    pub(crate) fn add(&mut self, pending: PendingWrite) -> u64 {
        let at = self.vacant.pop().unwrap_or_else(|| {
            self.slots.push((0, None));
            self.slots.len() as u32 - 1
        });
        let (generation, slot) = &mut self.slots[at as usize];
        *slot = Some(pending);
        u64::from(*generation) << SLOT_BITS | u64::from(at)
    }

    /// Removes and returns the write with this number, if it is still pending.
    pub(crate) fn remove(&mut self, number: u64) -> Option<PendingWrite> {
        let at = number as u32;
        let (generation, slot) = self.slots.get_mut(at as usize)?;
        if u64::from(*generation) != number >> SLOT_BITS {
            return None;
        }
        let pending = slot.take()?;
        *generation = generation.wrapping_add(1);
        self.vacant.push(at);
        Some(pending)
    }

    /// Returns the call of the write with this number, which must be pending.
    pub(crate) fn call(&self, number: u64) -> Option<Ticket> {
        let (_, slot) = self.slots.get(number as u32 as usize)?;
        slot.as_ref().map(|pending| pending.call)
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::call::CallId;

    use super::*;
    use crate::runtime::base::metrics::Op;

    fn pending(call: u64) -> PendingWrite {
        PendingWrite {
            call: Ticket {
                id: CallId::new(call),
                op: Op::Put,
                shard: ShardId::new(1),
                since: Mono::ZERO,
                trace: 0,
            },
            shard: ShardId::new(1),
            retry: None,
        }
    }

    #[test]
    fn reply_matches_its_write_once_and_never_a_later_write_in_the_slot() {
        let mut list = PendingWrites::default();
        let (a, b) = (list.add(pending(1)), list.add(pending(2)));
        assert_eq!(list.remove(a).map(|w| w.call.id), Some(CallId::new(1)));
        assert!(list.remove(a).is_none());
        let c = list.add(pending(3));
        assert!(list.remove(a).is_none());
        assert_eq!(list.len(), 2);
        assert_eq!(list.remove(c).map(|w| w.call.id), Some(CallId::new(3)));
        assert_eq!(list.remove(b).map(|w| w.call.id), Some(CallId::new(2)));
        assert!(list.is_empty());
        assert!(list.remove(99).is_none());
    }
}
