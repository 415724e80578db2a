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
const AT_ONCE: usize = 4;
/// Who asks for no page for so long has stopped, and makes room.
const GONE_AFTER: Duration = Duration::from_secs(5);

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
            .retain(|_, asked| now.since(*asked) < GONE_AFTER);
        self.waiting
            .retain(|_, asked| now.since(*asked) < GONE_AFTER);
        if self.active.contains_key(&shard) || self.active.len() < AT_ONCE {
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
        let mut turns = TransferSlots::default();
        let at = |s: u64| Mono::from_nanos(s * 1_000_000_000);
        let asked: Vec<bool> = (0..10)
            .map(|n| turns.try_acquire(ShardId::new(n), at(1)))
            .collect();
        assert_eq!(asked.iter().filter(|turn| **turn).count(), AT_ONCE);
        assert_eq!(turns.waiting(), 10 - AT_ONCE);
        assert!(turns.try_acquire(ShardId::new(0), at(2)), "it goes on");
        assert!(!turns.try_acquire(ShardId::new(9), at(2)));
        turns.release(ShardId::new(0));
        assert!(turns.try_acquire(ShardId::new(9), at(2)));
        assert!(!turns.try_acquire(ShardId::new(8), at(3)));
        assert!(
            turns.try_acquire(ShardId::new(8), at(7)),
            "1, 2 and 3 have stopped"
        );
    }
}
