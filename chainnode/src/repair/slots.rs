//! Which of a node's replicas copy a state now, and which wait (FAULTS 31).
//!
//! A copy is asked for page by page, and a page that does not come is asked for
//! again. So a replica that has to wait is simply not heard, and needs to know
//! nothing of it.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

/// Copies under way at once: their pages share one budget, and more of them would only all be late.
const TRANSFERS_MAX: usize = 4;
/// Who asks for no page for so long has stopped, and makes room.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The copies of one node.
#[derive(Clone, Debug, Default)]
pub struct TransferSlots {
    /// Under way, each with its latest request.
    active: BTreeMap<ShardId, Mono>,
    /// Waiting, each with its latest request.
    waiting: BTreeMap<ShardId, Mono>,
}

impl TransferSlots {
    /// A replica wants a page: whether it is its turn.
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

    /// A copy is whole.
    pub fn release(&mut self, shard: ShardId) {
        self.active.remove(&shard);
    }

    /// How many wait.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_copy_and_the_others_wait_until_one_is_done_or_gone() {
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
        assert!(slots.try_acquire(ShardId::new(0), at(2)), "it goes on");
        assert!(!slots.try_acquire(ShardId::new(9), at(2)));
        slots.release(ShardId::new(0));
        assert!(slots.try_acquire(ShardId::new(9), at(2)));
        assert!(!slots.try_acquire(ShardId::new(8), at(3)));
        assert!(
            slots.try_acquire(ShardId::new(8), at(7)),
            "1, 2 and 3 have stopped"
        );
    }
}
