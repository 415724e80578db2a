//! Throttles the state transfers from one node. `pacer` protects the clients. This module tells it
//! what the transfers need: they must outrun their shards' writes, or a follower would never catch
//! up. See `docs/internals/data-path.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::pacer::{Need, Pacer};

/// The lowest transfer rate, as a multiple of the rate of writes to the shards being transferred.
const WRITE_RATE_FACTOR: u64 = 2;
/// The window over which write rates are measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// A shard's transfer counts as finished after this long without a read.
const TRANSFER_IDLE_AFTER: Duration = Duration::from_secs(5);

/// A number of rows or records, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    /// Number of rows or records.
    pub rows: u64,
    /// Total size of the rows or records, in bytes.
    pub bytes: u64,
}

impl Volume {
    /// Returns the volume of the records `first..=last`, which take `bytes`.
    #[must_use]
    pub(crate) const fn of_records(first: Seq, last: Seq, bytes: usize) -> Self {
        let (positions, bytes) = (last.since(first) + 1, bytes as u64);
        // A skip is a single record, however many positions it covers.
        let rows = if positions > bytes { 1 } else { positions };
        Self { rows, bytes }
    }
}

/// A shard that is being transferred, and the rate of its writes.
#[derive(Clone, Copy, Debug, Default)]
struct ShardTransfer {
    read_at: Mono,
    is_urgent: bool,
    window_start: Mono,
    window_bytes: u64,
    bytes_per_s: u64,
}

impl ShardTransfer {
    fn on_written(&mut self, now: Mono, bytes: u64) {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
        let span = now.since(self.window_start);
        if span >= RATE_WINDOW {
            let ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
            self.bytes_per_s = self.window_bytes.saturating_mul(1000) / ms;
            (self.window_start, self.window_bytes) = (now, 0);
        }
    }
}

/// Limits a node's state transfers by what they cost its clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransferThrottle {
    writes: u64,
    transfers: BTreeMap<ShardId, ShardTransfer>,
    pacer: Pacer,
}

impl TransferThrottle {
    /// Records groups that were appended to the log.
    pub(crate) fn record_writes(
        &mut self,
        now: Mono,
        groups: impl Iterator<Item = (ShardId, Volume)>,
    ) {
        for (shard, volume) in groups {
            self.writes = self.writes.saturating_add(volume.rows);
            if let Some(transfer) = self.transfers.get_mut(&shard) {
                transfer.on_written(now, volume.bytes);
            }
        }
    }

    /// Begins or ends a pause if that is due. The node has served `client_reads` so far.
    pub(crate) fn before_read(&mut self, now: Mono, client_reads: u64) {
        let need = Need {
            is_urgent: self.transfers.values().any(|transfer| transfer.is_urgent),
            is_history: self.transfers.keys().eq([&ShardId::ZERO]),
            bytes_per_s: self.min_bytes_per_s(now),
        };
        self.pacer.advance(now, [self.writes, client_reads], need);
    }

    /// Records a read for a transfer, which `is_urgent` if its chain is short. Shard zero stands for
    /// history.
    pub(crate) fn after_read(&mut self, now: Mono, shard: ShardId, bytes: u64, is_urgent: bool) {
        (self.transfers).retain(|_, transfer| now.since(transfer.read_at) < TRANSFER_IDLE_AFTER);
        let transfer = self.transfers.entry(shard).or_insert(ShardTransfer {
            window_start: now,
            ..ShardTransfer::default()
        });
        (transfer.read_at, transfer.is_urgent) = (now, is_urgent);
        self.pacer.on_sent(bytes);
    }

    /// Returns the delay before a transfer may read again.
    #[must_use]
    pub(crate) fn wait(&self, now: Mono) -> Duration {
        self.pacer.wait(now)
    }

    /// Returns the lowest rate, in bytes per second, at which the transfers still catch up.
    #[must_use]
    pub(crate) fn min_bytes_per_s(&self, now: Mono) -> u64 {
        let transfers = self.transfers.values();
        let written =
            transfers.filter(|transfer| now.since(transfer.window_start) < 2 * RATE_WINDOW);
        let sum = written.fold(0_u64, |sum, transfer| {
            sum.saturating_add(transfer.bytes_per_s)
        });
        sum.saturating_mul(WRITE_RATE_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ShardId = ShardId::new(1);
    const TICK: Duration = Duration::from_millis(5);

    impl TransferThrottle {
        /// Records a read for a transfer of `shard`, which may delay the next read.
        fn record_transfer(&mut self, now: Mono, shard: ShardId, volume: Volume) {
            self.after_read(now, shard, volume.bytes, false);
            self.before_read(now, 0);
        }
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
    fn a_skip_counts_as_one_record() {
        let rows = |last, bytes| Volume::of_records(Seq::new(1), Seq::new(last), bytes).rows;
        assert_eq!((rows(20, 600), rows(2_000_000_000_000, 12)), (20, 1));
    }
}
