//! Limits the number of concurrent incoming state transfers on a node.
//!
//! A replica requests its state chunk by chunk and repeats a request that gets no response. The
//! runtime can therefore drop the requests of a replica without a slot, and the replica needs no
//! logic for waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

/// Number of incoming state transfers at which another waits, unless it is more urgent. They share
/// one disk, so more would only make all of them finish later.
const TRANSFERS_MAX: usize = 4;
/// A transfer that requests no chunk for this long has stopped, and loses its slot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A transfer that requests the same chunk for this long has a source that does not respond, and no
/// longer holds up others. The masters would soon count those as stuck too.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// Maximum incoming state transfers of all urgencies, including the stuck ones.
const SLOTS_MAX: usize = 4 * TRANSFERS_MAX;

/// The need of a chain for a transfer, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    Move,
    /// The chain has lost a member.
    Short,
    /// The chain refuses writes.
    BelowFloor,
}

impl Urgency {
    pub(crate) fn of(config: &ClusterConfig, shard: ShardId) -> Self {
        let chain = config.chains.get(&shard);
        if chain.is_some_and(|chain| config.floors.is_below(chain)) {
            Self::BelowFloor
        } else if config.lost_members_of(shard).is_empty() {
            Self::Move
        } else {
            Self::Short
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    urgency: Urgency,
    requested_at: Mono,
    /// The chunk of the latest request, and the time of the first request for it.
    chunk: (u64, Mono),
}

/// The state transfer slots of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransferSlots {
    active: BTreeMap<ShardId, Slot>,
    /// Transfers without a slot, and the time of their latest request.
    waiting: BTreeMap<ShardId, Mono>,
}

impl TransferSlots {
    /// Records a chunk request. Returns true if the shard holds or gets a slot. A transfer waits for
    /// neither less urgent nor stuck ones.
    pub(crate) fn request(
        &mut self,
        shard: ShardId,
        chunk_no: u64,
        urgency: Urgency,
        now: Mono,
    ) -> bool {
        self.expire(now);
        let is_ahead =
            |slot: &&Slot| slot.urgency >= urgency && now.since(slot.chunk.1) < STUCK_AFTER;
        let has_room = self.active.len() < SLOTS_MAX
            && self.active.values().filter(is_ahead).count() < TRANSFERS_MAX;
        let chunk = match self.active.get(&shard) {
            Some(slot) if slot.chunk.0 == chunk_no => slot.chunk,
            None if !has_room => {
                self.waiting.insert(shard, now);
                return false;
            }
            _ => (chunk_no, now),
        };
        self.waiting.remove(&shard);
        let slot = Slot {
            urgency,
            requested_at: now,
            chunk,
        };
        self.active.insert(shard, slot);
        true
    }

    /// Forgets the transfers that have stopped.
    pub(crate) fn expire(&mut self, now: Mono) {
        self.active
            .retain(|_, slot| now.since(slot.requested_at) < IDLE_TIMEOUT);
        self.waiting
            .retain(|_, requested| now.since(*requested) < IDLE_TIMEOUT);
    }

    /// Releases the slot of a finished transfer.
    pub(crate) fn release(&mut self, shard: ShardId) {
        self.active.remove(&shard);
    }

    /// Returns the number of transfers that wait for a slot.
    #[must_use]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl TransferSlots {
        fn try_acquire(&mut self, shard: ShardId, now: Mono) -> bool {
            // Each call counts as the request for another chunk.
            self.request(shard, now.as_nanos(), Urgency::Move, now)
        }
    }

    #[test]
    fn stuck_transfers_hold_up_no_others_and_canceled_ones_stop_waiting() {
        for (chunks_per_s, granted) in [(1, TRANSFERS_MAX), (0, SLOTS_MAX)] {
            let mut slots = TransferSlots::default();
            for second in 0..200 {
                let now = Mono::from_millis(1000 * second);
                for shard in (0..30).map(ShardId::new) {
                    slots.request(shard, chunks_per_s * second, Urgency::Short, now);
                }
            }
            assert_eq!(slots.waiting(), 30 - granted);
            slots.expire(Mono::from_millis(210_000));
            assert_eq!(slots.waiting(), 0);
        }
    }

    #[test]
    fn a_transfer_never_waits_for_a_less_urgent_one() {
        let granted = |urgencies: [Urgency; 3]| {
            let (mut slots, mut shards) = (TransferSlots::default(), (0..30).map(ShardId::new));
            urgencies.map(|urgency| {
                let ten = shards.by_ref().take(10);
                ten.filter(|shard| slots.request(*shard, 0, urgency, Mono::ZERO))
                    .count()
            })
        };
        let rising = [Urgency::Move, Urgency::Short, Urgency::BelowFloor];
        assert_eq!(granted(rising), [TRANSFERS_MAX; 3]);
        let falling = [Urgency::BelowFloor, Urgency::Short, Urgency::Move];
        assert_eq!(granted(falling), [TRANSFERS_MAX, 0, 0]);
    }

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
