//! How fast copies go beside clients that write, so that these lose no more than a third (FAULTS 31).
//!
//! What a put costs, every member of its chain pays: a way there and back, an entry in
//! the log, a sync, a row. For a copied row two nodes pay a way, and one of them the row.
//! So copies are held to a multiple of what clients write. Then they cost no more than a
//! part of what the writes themselves cost, whatever the machine is. Where four nodes
//! shared two cores and a disk, which is the worst case, puts were at 71 to 90 %
//! (`docs/decisions/036-copies-throttle-writes.md`).
//!
//! It cannot be less than what is written: who follows a chain more slowly never
//! catches up.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::RateLimiter;

/// A row, or a record, costs as much as so many bytes.
const ROW_COST_BYTES: u64 = 512;
/// So many times what is written to the shards that are copied...
const WRITE_RATE_FACTOR: u64 = 2;
/// ...or this part of all that is written here, if that is more: shards that nobody writes to are copied as well...
const TOTAL_RATE_DIVISOR: u64 = 2;
/// ...or this much a second: a few clients do not need all of a node.
const COST_PER_S_MIN: u64 = 8 << 20;
/// Writes that follow each other as closely as this keep a node busy...
const BUSY_GAP: Duration = Duration::from_millis(10);
/// ...and it counts as busy for so long after them.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// What is written is counted over this time.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// A shard of which nothing was copied for so long is not copied any more.
const TRANSFER_IDLE_AFTER: Duration = Duration::from_secs(5);

/// Rows, or records, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// How many.
    pub rows: u64,
    /// Of keys and values.
    pub bytes: u64,
}

impl Volume {
    /// Records from one position up to another.
    #[must_use]
    pub const fn of_records(first: Seq, last: Seq, bytes: usize) -> Self {
        Self {
            rows: last.get().saturating_sub(first.get()) + 1,
            bytes: bytes as u64,
        }
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            rows: self.rows.saturating_add(other.rows),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    const fn cost(self) -> u64 {
        self.rows
            .saturating_mul(ROW_COST_BYTES)
            .saturating_add(self.bytes)
    }
}

/// What is written a second.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    since: Mono,
    counted: Volume,
    per_second: Volume,
}

impl Rate {
    fn add(&mut self, now: Mono, volume: Volume) {
        self.counted = self.counted.plus(volume);
        let span = now.since(self.since);
        if span >= RATE_WINDOW {
            let ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
            let per_second = |count: u64| count.saturating_mul(1000) / ms;
            self.per_second = Volume {
                rows: per_second(self.counted.rows),
                bytes: per_second(self.counted.bytes),
            };
            (self.since, self.counted) = (now, Volume::default());
        }
    }

    /// The latest count, unless it is long ago.
    fn per_second(&self, now: Mono) -> Volume {
        if now.since(self.since) < 2 * RATE_WINDOW {
            self.per_second
        } else {
            Volume::default()
        }
    }
}

/// A shard that is copied.
#[derive(Clone, Copy, Debug)]
struct ShardTransfer {
    last: Mono,
    written: Rate,
}

/// What is written on a node, and what copies it makes beside that.
#[derive(Clone, Debug, Default)]
pub struct TransferThrottle {
    last: Mono,
    busy_until: Mono,
    written: Rate,
    transfers: BTreeMap<ShardId, ShardTransfer>,
    limiter: RateLimiter,
}

impl TransferThrottle {
    /// Records were logged.
    pub fn record_writes(&mut self, now: Mono, groups: impl Iterator<Item = (ShardId, Volume)>) {
        let mut all = Volume::default();
        for (shard, volume) in groups {
            all = all.plus(volume);
            if let Some(copied) = self.transfers.get_mut(&shard) {
                copied.written.add(now, volume);
            }
        }
        if all == Volume::default() {
            return;
        }
        if now.since(self.last) <= BUSY_GAP {
            self.busy_until = now.plus(BUSY_FOR);
        }
        self.last = now;
        self.written.add(now, all);
    }

    /// So much of a shard was read for a copy: whoever comes next waits for it.
    pub fn record_transfer(&mut self, now: Mono, shard: ShardId, volume: Volume) {
        self.transfers
            .retain(|_, copied| now.since(copied.last) < TRANSFER_IDLE_AFTER);
        let copied = self.transfers.entry(shard).or_insert(ShardTransfer {
            last: now,
            written: Rate {
                since: now,
                ..Rate::default()
            },
        });
        copied.last = now;
        if now < self.busy_until {
            self.limiter.take(now, volume.cost(), self.rate(now));
        }
    }

    /// How long a copy has to wait before it goes on.
    #[must_use]
    pub fn wait(&self, now: Mono) -> Duration {
        self.limiter.wait(now)
    }

    /// Bytes a second that copies need at least, or they would never be whole.
    #[must_use]
    pub fn min_bytes_per_s(&self, now: Mono) -> u64 {
        self.written_to_transferred_shards(now)
            .bytes
            .saturating_mul(WRITE_RATE_FACTOR)
    }

    fn written_to_transferred_shards(&self, now: Mono) -> Volume {
        let copied = self.transfers.values();
        let written = copied.map(|copied| copied.written.per_second(now));
        written.fold(Volume::default(), Volume::plus)
    }

    /// What copies may cost a second while clients write.
    fn rate(&self, now: Mono) -> u64 {
        let enough = self
            .written_to_transferred_shards(now)
            .cost()
            .saturating_mul(WRITE_RATE_FACTOR);
        let share_of_total = self.written.per_second(now).cost() / TOTAL_RATE_DIVISOR;
        enough.max(share_of_total).max(COST_PER_S_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ShardId = ShardId::new(1);
    const TWO: ShardId = ShardId::new(2);
    const TICK: Duration = Duration::from_millis(5);

    const fn rows(rows: u64) -> Volume {
        Volume { rows, bytes: 0 }
    }

    /// Rows that are copied a second of a shard, in pages of so many, while so many a second are written to each.
    fn copied(page: u64, written: &[(ShardId, u64)]) -> u64 {
        const SECONDS: u64 = 20;
        let (mut throttle, mut now, mut copied) =
            (TransferThrottle::default(), Mono::from_millis(1), 0);
        for _ in 0..SECONDS * 200 {
            now = now.plus(TICK);
            let groups = written.iter().filter(|(_, rate)| *rate > 0);
            throttle.record_writes(now, groups.map(|(shard, rate)| (*shard, rows(rate / 200))));
            if throttle.wait(now).is_zero() {
                throttle.record_transfer(now, ONE, rows(page));
                copied += page;
            }
        }
        copied / SECONDS
    }

    #[test]
    fn a_copy_is_held_to_twice_what_is_written_and_so_catches_up() {
        for written in [20_000, 50_000, 100_000] {
            let copied = copied(5_000, &[(ONE, written)]);
            assert!(
                (written * 18 / 10..=written * 22 / 10).contains(&copied),
                "{copied} rows a second beside {written}"
            );
        }
    }

    #[test]
    fn what_nobody_writes_to_is_copied_at_half_the_pace_of_what_is_written_elsewhere() {
        let copied = copied(5_000, &[(TWO, 100_000)]);
        assert!((45_000..=60_000).contains(&copied), "{copied}");
    }

    #[test]
    fn few_writes_leave_copies_a_least_pace_and_none_do_not_hold_them_up() {
        let minimum = COST_PER_S_MIN / ROW_COST_BYTES;
        let few = copied(1_000, &[(ONE, 200)]);
        assert!(
            (minimum * 9 / 10..=minimum * 12 / 10).contains(&few),
            "{few}"
        );
        assert_eq!(copied(1_000, &[]), 200_000, "a page a tick");
    }

    #[test]
    fn what_is_needed_counts_bytes_and_ends_with_the_writes() {
        let (mut throttle, mut now) = (TransferThrottle::default(), Mono::from_millis(1));
        throttle.record_transfer(now, ONE, Volume::default());
        let written = Volume {
            rows: 1,
            bytes: 1000,
        };
        for _ in 0..500 {
            now = now.plus(TICK);
            throttle.record_writes(now, [(ONE, written)].into_iter());
        }
        assert_eq!(throttle.min_bytes_per_s(now), 2 * 200 * 1000);
        assert_eq!(throttle.min_bytes_per_s(now.plus(2 * RATE_WINDOW)), 0);
    }

    #[test]
    fn large_rows_cost_their_bytes_and_small_ones_more_than_that() {
        let large = Volume {
            rows: 1,
            bytes: 1 << 20,
        };
        assert_eq!(large.cost() / (1 << 20), 1);
        let small = Volume {
            rows: 1000,
            bytes: 100,
        };
        assert!(small.cost() > 1000 * ROW_COST_BYTES);
    }
}
