//! Throttles state transfers while clients write, so that writes lose at most a third of their
//! throughput.
//!
//! A put costs every member of its chain a round trip, a log entry, an fsync and a row write. A
//! transferred row costs two nodes a message and one of them a row write. Limiting transfers to a
//! multiple of the write rate therefore limits them to a fraction of the writes' own cost, on any
//! hardware.
//!
//! The limit must exceed the write rate, or a follower would never catch up. See
//! `docs/internals/storage.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::RateLimiter;

/// The fixed cost of a row or record, in bytes. The throttle counts it in addition to the size of
/// key and value.
const ROW_COST_BYTES: u64 = 512;
/// The allowed transfer rate, as a multiple of the rate of writes to the shards being transferred.
const WRITE_RATE_FACTOR: u64 = 2;
/// Divisor of the node's total write rate that gives a transfer rate that is always allowed, so
/// that shards without writes are transferred too.
const TOTAL_RATE_DIVISOR: u64 = 2;
/// The transfer cost per second, in bytes, that is always allowed, because a few clients do not
/// need the whole node.
const COST_PER_S_MIN: u64 = 8 << 20;
/// The longest gap between two writes at which the node counts as busy. Transfers are throttled
/// only while it is busy.
const BUSY_GAP: Duration = Duration::from_millis(10);
/// Time for which the node counts as busy after two writes within [`BUSY_GAP`].
const BUSY_FOR: Duration = Duration::from_millis(200);
/// The window over which write rates are measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// A shard's transfer counts as finished after this long without a read.
const TRANSFER_IDLE_AFTER: Duration = Duration::from_secs(5);

/// A number of rows or records, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Number of rows or records.
    pub rows: u64,
    /// Total size of the rows or records, in bytes.
    pub bytes: u64,
}

impl Volume {
    /// Returns the volume of the records `first..=last`, which take `bytes`.
    #[must_use]
    pub const fn of_records(first: Seq, last: Seq, bytes: usize) -> Self {
        let (positions, bytes) = (last.since(first) + 1, bytes as u64);
        // A skip is a single record, however many positions it covers.
        let rows = if positions > bytes { 1 } else { positions };
        Self { rows, bytes }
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

/// An estimate of the write rate.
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

    /// Returns the latest rate, or zero if it is stale.
    fn per_second(&self, now: Mono) -> Volume {
        if now.since(self.since) < 2 * RATE_WINDOW {
            self.per_second
        } else {
            Volume::default()
        }
    }
}

/// A shard that is being transferred.
#[derive(Clone, Copy, Debug)]
struct ShardTransfer {
    last: Mono,
    written: Rate,
}

/// Limits a node's state transfers relative to its write rate.
#[derive(Clone, Debug, Default)]
pub struct TransferThrottle {
    last: Mono,
    busy_until: Mono,
    written: Rate,
    transfers: BTreeMap<ShardId, ShardTransfer>,
    limiter: RateLimiter,
}

impl TransferThrottle {
    /// Records groups that were appended to the log.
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

    /// Records a read for a transfer of `shard`, which delays the next read.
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

    /// Returns the delay before a transfer may read again.
    #[must_use]
    pub fn wait(&self, now: Mono) -> Duration {
        self.limiter.wait(now)
    }

    /// Returns the lowest rate, in bytes per second, at which the transfers still catch up.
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

    /// Returns the cost per second that transfers may use while clients write.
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

    /// Returns the rows per second transferred in chunks of `page` rows, given each shard's writes
    /// per second.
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
    fn a_transfer_is_limited_to_twice_the_write_rate() {
        for written in [20_000, 50_000, 100_000] {
            let copied = copied(5_000, &[(ONE, written)]);
            assert!(
                (written * 18 / 10..=written * 22 / 10).contains(&copied),
                "{copied} rows/s transferred at {written} writes/s"
            );
        }
    }

    #[test]
    fn an_idle_shard_is_transferred_at_half_the_total_write_rate() {
        let copied = copied(5_000, &[(TWO, 100_000)]);
        assert!((45_000..=60_000).contains(&copied), "{copied}");
    }

    #[test]
    fn few_writes_leave_a_minimum_rate_and_no_writes_set_no_limit() {
        let minimum = COST_PER_S_MIN / ROW_COST_BYTES;
        let few = copied(1_000, &[(ONE, 200)]);
        assert!(
            (minimum * 9 / 10..=minimum * 12 / 10).contains(&few),
            "{few}"
        );
        assert_eq!(copied(1_000, &[]), 200_000, "one chunk per tick");
    }

    #[test]
    fn the_minimum_rate_counts_bytes_and_ends_with_the_writes() {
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
    fn large_rows_cost_their_size_and_small_rows_a_fixed_overhead() {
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

    #[test]
    fn a_skip_counts_as_one_record() {
        let rows = |last, bytes| Volume::of_records(Seq::new(1), Seq::new(last), bytes).rows;
        assert_eq!((rows(20, 600), rows(2_000_000_000_000, 12)), (20, 1));
    }
}
