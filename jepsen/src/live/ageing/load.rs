//! The phases of an ageing run that fill no disk: `queue`, `churn` and `fill-delete`.
//!
//! Each writer owns the keys under its prefix. Writers are assigned to the two shards round-robin.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use catena_client::ScanRange;
use catena_proto::rng::Rng;
use futures::future::try_join_all;

use super::model::{Change, Ttl};
use super::store::{RETRY_PAUSE, SHORT_TTL, Store, Via, retry};
use super::verdict::{Measurement, SETTLE_TIME_MAX, drained_scan_us_max, millis};
use super::{Abort, Plan, probes};

/// The key prefix of each shard.
pub(super) const SHARDS: [&str; 2] = ["a", "z"];
/// The maximum time for which a phase writes new data, so that a slow machine still runs every
/// phase.
const PRODUCE_TIME_MAX: Duration = Duration::from_secs(40);
/// The disk size in bytes per item of the queue phase: a disk of 1 GiB gets 131,072 items.
const DISK_BYTES_PER_ITEM: u64 = 8 << 10;
/// The disk size in bytes per key of the churn phase: a disk of 1 GiB gets 32,768 churned keys and
/// as many expiring ones.
const DISK_BYTES_PER_KEY: u64 = 32 << 10;
/// The number of keys in a batch of small values.
const BATCH_KEYS: usize = 200;
/// The number of items that a queue holds before its writer starts to dequeue.
const QUEUE_DEPTH: usize = 5 * BATCH_KEYS;
/// The number of scans of the drained queues, and of control scans, from which each median is
/// taken.
const SCAN_SAMPLES: usize = 21;

/// A writer that owns the keys under one prefix during one phase.
pub(super) struct Writer<'a> {
    store: &'a Store<'a>,
    pub(super) prefix: String,
    rng: Rng,
    /// The number of the next new key.
    next_key: u64,
    began: Instant,
}

impl<'a> Writer<'a> {
    /// Returns the plan's writers, with prefixes under `name` in the given shards.
    pub(super) fn all(
        store: &'a Store<'a>,
        plan: &Plan,
        rng: &mut Rng,
        shards: &[&str],
        name: &str,
    ) -> Vec<Self> {
        let writer = |(number, shard)| Self {
            store,
            prefix: format!("{shard}/{name}/{number:03}/"),
            rng: Rng::new(rng.next_u64()),
            next_key: 0,
            began: Instant::now(),
        };
        let writers = (0..plan.writers).zip(shards.iter().cycle());
        writers.map(writer).collect()
    }

    fn has_time(&self) -> bool {
        self.began.elapsed() < PRODUCE_TIME_MAX
    }

    fn put(&self, number: u64, len: usize, ttl: Ttl) -> Change {
        let key = format!("{}{number:012}", self.prefix);
        self.store.put(key, len, ttl)
    }

    /// Returns puts of `count` new keys, in ascending order.
    fn append(&mut self, count: usize, len: usize, ttl: Ttl) -> Vec<Change> {
        let first = self.next_key;
        self.next_key += count as u64;
        let numbers = first..self.next_key;
        numbers.map(|number| self.put(number, len, ttl)).collect()
    }

    /// Returns a random batch of puts of new keys, and the total size of its values in bytes. A
    /// batch has 1 KiB to 5 MiB, and each value 1 KiB to 256 KiB.
    pub(super) fn bulk(&mut self) -> (Vec<Change>, u64) {
        let (count, len) = match self.rng.below(16) {
            0 => (160, 32 << 10),
            1..=2 => (1, 1 << 10),
            3..=5 => (2, 256 << 10),
            6..=9 => (128, 2 << 10),
            _ => (32, 30_000),
        };
        (self.append(count, len, Ttl::None), (count * len) as u64)
    }

    /// Writes new keys until their values total `bytes` or the phase's time limit is reached.
    pub(super) async fn fill(&mut self, bytes: u64) -> Result<(), Abort> {
        let mut written = 0;
        while written < bytes && self.has_time() {
            let (changes, size) = self.bulk();
            self.store.write(Via::Load, &changes).await?;
            written += size;
        }
        Ok(())
    }

    /// Reads and deletes one batch of the oldest items in the writer's queue.
    async fn dequeue(&self) -> Result<(), Abort> {
        let keys = self.store.first_keys(&self.prefix, BATCH_KEYS).await?;
        let deletes: Vec<_> = keys.into_iter().map(Change::delete).collect();
        if !deletes.is_empty() {
            self.store.write(Via::Load, &deletes).await?;
        }
        Ok(())
    }

    async fn queue(mut self, first_key: u64, items: u64) -> Result<(), Abort> {
        self.next_key = first_key;
        while self.next_key - first_key < items && self.has_time() {
            let len = 16 + self.rng.index(200);
            let puts = self.append(BATCH_KEYS, len, Ttl::None);
            self.store.write(Via::Load, &puts).await?;
            if self.next_key - first_key > QUEUE_DEPTH as u64 {
                self.dequeue().await?;
            }
        }
        for _ in 0..=QUEUE_DEPTH / BATCH_KEYS {
            self.dequeue().await?;
        }
        Ok(())
    }

    /// Changes each of `keys` keys four times on average, then writes as many expiring keys.
    async fn churn(mut self, keys: u64) -> Result<(), Abort> {
        let mut changed = 0;
        while changed < 4 * keys && self.has_time() {
            let count = [1, 1, 10, BATCH_KEYS][self.rng.index(4)];
            let numbers: BTreeSet<u64> = (0..count).map(|_| self.rng.below(keys)).collect();
            let changes: Vec<_> = numbers.into_iter().map(|n| self.any_change(n)).collect();
            self.store.write(Via::Load, &changes).await?;
            changed += changes.len() as u64;
        }
        self.next_key = keys;
        while self.next_key < 2 * keys {
            let puts = self.append(BATCH_KEYS, 100, Ttl::Short);
            self.store.write(Via::Load, &puts).await?;
        }
        Ok(())
    }

    fn any_change(&mut self, number: u64) -> Change {
        let len_max = if self.rng.one_in(32) {
            16 << 10
        } else {
            1 << 10
        };
        let len = 16 + self.rng.index(len_max);
        match self.rng.below(8) {
            0..=1 => Change::delete(self.put(number, len, Ttl::None).key),
            2..=3 => self.put(number, len, Ttl::Short),
            4 => self.put(number, len, Ttl::Long),
            _ => self.put(number, len, Ttl::None),
        }
    }
}

/// Fills and drains one queue per writer. Keys ascend over all cycles, so tombstones accumulate.
pub(super) async fn queue(
    store: &Store<'_>,
    plan: &Plan,
    rng: &mut Rng,
    cycle: u64,
) -> Result<Measurement, Abort> {
    let items = plan.disk_bytes / DISK_BYTES_PER_ITEM / plan.writers;
    let first_key = cycle * (items + BATCH_KEYS as u64);
    let writers = Writer::all(store, plan, rng, &SHARDS, "queue").into_iter();
    try_join_all(writers.map(|writer| writer.queue(first_key, items))).await?;
    Ok(Measurement::None)
}

/// Measures the latency of scans over the drained queues, repeating until it is within its bound or
/// `SETTLE_TIME_MAX` has passed. No other load may run meanwhile, or slow scans of the queues would
/// delay the control scans too.
pub(super) async fn measure_drained_queues(store: &Store<'_>) -> Result<Measurement, Abort> {
    let drained = Instant::now();
    loop {
        let (drained_us, control_us) = compare_scans(store).await?;
        if drained_us <= drained_scan_us_max(control_us) || drained.elapsed() > SETTLE_TIME_MAX {
            return Ok(Measurement::Queue {
                drained_us,
                control_us,
            });
        }
        tokio::time::sleep(10 * RETRY_PAUSE).await;
    }
}

/// Returns the median latencies, in microseconds, of a one-row scan over the queues and of a
/// control scan over keys without tombstones. The two alternate, so that other work on the machine
/// slows both alike.
async fn compare_scans(store: &Store<'_>) -> Result<(u64, u64), Abort> {
    let prefixes = [probes::QUEUES, probes::CONSTANT_KEYS[0]];
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..SCAN_SAMPLES {
        for (prefix, times) in prefixes.into_iter().zip(&mut times) {
            let scan = store.scan(Via::Load, ScanRange::prefix(prefix).limited(1));
            times.push(probes::time_us(scan).await?);
        }
    }
    let [drained, control] = times.map(|mut times| *times.select_nth_unstable(SCAN_SAMPLES / 2).1);
    Ok((drained, control))
}

/// Overwrites and deletes a set of keys that persists across cycles, then waits until every key
/// with a short TTL has expired.
pub(super) async fn churn(
    store: &Store<'_>,
    plan: &Plan,
    rng: &mut Rng,
) -> Result<Measurement, Abort> {
    let keys = plan.disk_bytes / DISK_BYTES_PER_KEY / plan.writers;
    let writers = Writer::all(store, plan, rng, &SHARDS, "churn").into_iter();
    try_join_all(writers.map(|writer| writer.churn(keys))).await?;

    tokio::time::sleep(SHORT_TTL).await;
    let due = Instant::now();
    for shard in SHARDS {
        let expired = async || {
            let range = ScanRange::prefix(format!("{shard}/churn/")).keys_only();
            let mut scan = store.client(Via::Load).scan(range);
            while let Some(row) = scan.next().await.map_err(|why| why.to_string())? {
                if row.ttl.is_some_and(|left| left <= 2 * SHORT_TTL) {
                    return Err(format!("{} still exists", row.key.escape_ascii()));
                }
            }
            Ok(())
        };
        retry("waiting for TTLs to end", expired).await?;
    }
    store.model.borrow_mut().on_expired();
    let expiry_delay_ms = millis(due.elapsed());
    Ok(Measurement::Churn { expiry_delay_ms })
}

/// Fills a quarter of the disk, then deletes all but every 16th key. The remaining keys are spread
/// over all files, so space is reclaimed only if compaction rewrites those files. The next cycle
/// deletes them.
pub(super) async fn fill_delete(
    store: &Store<'_>,
    plan: &Plan,
    rng: &mut Rng,
) -> Result<Measurement, Abort> {
    let writers = Writer::all(store, plan, rng, &SHARDS, "fill").into_iter();
    let runs = writers.map(async |mut writer| {
        store.delete_prefix(&writer.prefix, |_| false).await?;
        writer.fill(plan.disk_bytes / 4 / plan.writers).await?;
        store.delete_prefix(&writer.prefix, |n| n % 16 == 0).await
    });
    try_join_all(runs).await?;
    Ok(Measurement::None)
}
