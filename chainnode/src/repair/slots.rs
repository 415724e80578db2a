//! Limits the number of concurrent incoming state transfers on a node.
//!
//! A replica requests its state chunk by chunk and repeats a request that gets no response. The
//! runtime can therefore drop the requests of a replica without a slot, and the replica needs no
//! logic for waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

/// Maximum concurrent incoming state transfers. They share one rate limit, so more would only make
/// all of them finish later.
const TRANSFERS_MAX: usize = 4;
/// A transfer that requests no chunk for this long has stopped, and loses its slot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state transfer slots of one node.
#[derive(Clone, Debug, Default)]
pub struct TransferSlots {
    /// Transfers with a slot, and the time of their latest request.
    active: BTreeMap<ShardId, Mono>,
    /// Transfers without a slot, and the time of their latest request.
    waiting: BTreeMap<ShardId, Mono>,
}

impl TransferSlots {
    /// Records a chunk request. Returns true if the shard holds or gets a slot.
    pub fn try_acquire(&mut self, shard: ShardId, now: Mono) -> bool {
        self.active
            .retain(|_, requested| now.since(*requested) < IDLE_TIMEOUT);
        self.waiting
            .retain(|_, requested| now.since(*requested) < IDLE_TIMEOUT);
        if self.active.contains_key(&shard) || self.active.len() < TRANSFERS_MAX {
            self.waiting.remove(&shard);
            self.active.insert(shard, now);
            return true;
        }
        self.waiting.insert(shard, now);
        false
    }

    /// Releases the slot of a finished transfer.
    pub fn release(&mut self, shard: ShardId) {
        self.active.remove(&shard);
    }

    /// Returns the number of transfers that wait for a slot.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_wait_until_a_slot_is_released_or_times_out() {
        let mut slots = TransferSlots::default();
        let at = |s: u64| Mono::from_nanos(s * 1_000_000_000);
        let results: Vec<bool> = (0..10)
            .map(|n| slots.try_acquire(ShardId::new(n), at(1)))
            .collect();
        assert_eq!(
            results.iter().filter(|granted| **granted).count(),
            TRANSFERS_MAX
        );
        assert_eq!(slots.waiting(), 10 - TRANSFERS_MAX);
        assert!(
            slots.try_acquire(ShardId::new(0), at(2)),
            "an active transfer keeps its slot"
        );
        assert!(!slots.try_acquire(ShardId::new(9), at(2)));
        slots.release(ShardId::new(0));
        assert!(slots.try_acquire(ShardId::new(9), at(2)));
        assert!(!slots.try_acquire(ShardId::new(8), at(3)));
        assert!(
            slots.try_acquire(ShardId::new(8), at(7)),
            "1, 2 and 3 have timed out"
        );
    }
}
