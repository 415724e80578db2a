//! The task that keeps the node's utilization, and the request rates and the size of each replica,
//! current.
//!
//! A replica that has applied nothing is not measured again. The size of any other comes from the
//! engine's estimate, which is coarse for a small shard, so its rows are also read as often as a
//! small time budget allows.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_platform::cpu_quota::available_cores;
use catena_platform::process::Process;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::load::{SAMPLE_KEY_BYTES_MAX, SIZE_SAMPLES_MAX, SizeProfile};
use catena_proto::time::Mono;

use super::Storage;
use super::read_pool::Lane;
use crate::engine::{Engine, PageLimit};
use crate::runtime::base::clock;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::base::utilization::{Usage, Utilization};
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::meter::Size;
use crate::runtime::state::topology::{Shard, Topology, scope_of};

/// Interval between updates, which is that of the reports.
const TICK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of sizes that one tick measures. The others wait, the oldest first.
const SIZES_PER_TICK_MAX: usize = 256;
/// Maximum number of new key ranges, such as the halves of a split, that one tick reads although
/// the budget is spent.
const NEW_READS_PER_TICK_MAX: usize = 4;
/// The part of a shard that is read: about ten milliseconds of work.
const READ_LIMIT: PageLimit = PageLimit {
    rows: 32_768,
    bytes: 4 << 20,
};
/// Reads take one part in this many of one thread's time.
const READ_TIME_ONE_IN: u32 = 200;
/// The budget can be saved up, and overdrawn, by this much waiting time.
const READ_BUDGET_SPAN: Duration = Duration::from_secs(10);

/// Runs until the node stops. Rates do not wait for sizes, which may wait for the disk.
pub(crate) async fn run(
    topology: Arc<Topology>,
    metrics: Arc<Metrics>,
    storage: Arc<Storage>,
    lifecycle: Arc<Lifecycle>,
) {
    tokio::select! {
        () = lifecycle.closed() => {}
        () = update_rates(&topology, &metrics, &lifecycle) => {}
        () = update_sizes(&topology, &storage, &lifecycle) => {}
    }
}

fn shards(topology: &Topology) -> Vec<Arc<Shard>> {
    topology.shards.read().values().cloned().collect()
}

async fn update_rates(topology: &Topology, metrics: &Metrics, lifecycle: &Lifecycle) {
    let mut utilization = Utilization::default();
    while !lifecycle.is_stopping() {
        let now = clock::now();
        let usages = [&metrics.stages.usages()[..], &cpu_usages()].concat();
        let percent = utilization.read(now, &usages);
        metrics.utilization_percent.set(percent.into());
        for shard in shards(topology) {
            shard.meter.tick(now, scope_of(&shard.replica.read()));
        }
        lifecycle.sleep(clock::until_next(TICK_EVERY)).await;
    }
}

/// Returns the usage of the process's cores, and that of the async workers. A worker is also busy
/// while another process has its core. Both read only the kernel's memory.
fn cpu_usages() -> [Usage; 2] {
    let runtime = tokio::runtime::Handle::current().metrics();
    let workers = 0..runtime.num_workers();
    let cores = Usage {
        busy: Process::current().cpu_time().unwrap_or_default(),
        units: available_cores(),
    };
    let workers = Usage {
        units: workers.len() as f64,
        busy: workers
            .map(|no| runtime.worker_total_busy_duration(no))
            .sum(),
    };
    [cores, workers]
}

async fn update_sizes(topology: &Topology, storage: &Arc<Storage>, lifecycle: &Lifecycle) {
    let mut budget = ReadBudget::default();
    while !lifecycle.is_stopping() {
        let may_read = budget.allows(clock::now());
        let due = shards(topology).into_iter();
        let mut due: Vec<_> = due.filter_map(|shard| Due::of(shard, may_read)).collect();
        if !due.is_empty() {
            due.sort_by_key(|shard| shard.last.as_ref().map(|last| last.measured.0));
            due.truncate(SIZES_PER_TICK_MAX);
            let for_job = Arc::clone(storage);
            let job = move || measure_all(&*for_job.engine, due, budget);
            let measured = storage.read_pool.run_background(Lane::Admin, job);
            budget = measured.await.unwrap_or(budget);
        }
        lifecycle.sleep(clock::until_next(TICK_EVERY)).await;
    }
}

/// The rate limit of reads: the instant until which earlier reads have used up their share of time.
#[derive(Clone, Copy, Debug, Default)]
struct ReadBudget {
    used_until: Option<Mono>,
}

impl ReadBudget {
    fn allows(self, now: Mono) -> bool {
        self.used_until <= Some(now.plus(READ_BUDGET_SPAN))
    }

    fn spend(&mut self, began: Mono, now: Mono) {
        let from = self.used_until.map_or(now, |until| until.max(now));
        let until = from.plus(now.since(began) * READ_TIME_ONE_IN);
        self.used_until = Some(until.min(now.plus(2 * READ_BUDGET_SPAN)));
    }
}

/// A replica whose size may be out of date.
struct Due {
    shard: Arc<Shard>,
    range: KeyRange,
    applied: Seq,
    /// The last measurement of this range.
    last: Option<Size>,
}

impl Due {
    fn of(shard: Arc<Shard>, may_read: bool) -> Option<Self> {
        let replica = shard.replica.read();
        let (mut size, applied) = (shard.meter.size.lock(), replica.applied());
        let range = scope_of(&replica).map(|scope| scope.range);
        // The rows of a replica that is not synced change without its applied position.
        size.take_if(|size| Some(&size.range) != range);
        let is_current = size.as_ref().is_some_and(|size| {
            if may_read {
                size.read.is_some_and(|(_, at)| at == applied)
            } else {
                size.measured.1 == applied
            }
        });
        let (range, last) = (range.filter(|_| !is_current)?.clone(), size.clone());
        drop((size, replica));
        Some(Self {
            shard,
            range,
            applied,
            last,
        })
    }
}

fn measure_all(engine: &dyn Engine, mut due: Vec<Due>, mut budget: ReadBudget) -> ReadBudget {
    due.sort_by_key(|shard| shard.last.as_ref().map(|last| last.read.map(|(at, _)| at)));
    for (no, due) in due.into_iter().enumerate() {
        let began = clock::now();
        let may_read = budget.allows(began) || due.last.is_none() && no < NEW_READS_PER_TICK_MAX;
        let size = measure(engine, due.range, (began, due.applied), due.last, may_read);
        *due.shard.meter.size.lock() = Some(size);
        if may_read {
            budget.spend(began, clock::now());
        }
    }
    budget
}

fn measure(
    engine: &dyn Engine,
    range: KeyRange,
    measured: (Mono, Seq),
    last: Option<Size>,
    may_read: bool,
) -> Size {
    let estimate = engine.estimate_size(&range);
    if may_read {
        // The scrub and the clients' reads report corruption and disk errors.
        let profile = engine.measure_size(&range, READ_LIMIT);
        let profile = profile.as_ref().unwrap_or(&estimate);
        return Size {
            bytes: profile.bytes,
            samples: samples(profile, &range),
            measured,
            read: Some(measured),
            correction_bytes: profile.bytes.wrapping_sub(estimate.bytes).cast_signed(),
            range,
        };
    }
    let (read, correction_bytes) = last
        .as_ref()
        .map_or((None, 0), |last| (last.read, last.correction_bytes));
    let is_coarse = estimate.samples.len() < SIZE_SAMPLES_MAX;
    let kept = last.filter(|_| is_coarse).map(|last| last.samples);
    Size {
        bytes: estimate.bytes.saturating_add_signed(correction_bytes),
        samples: kept.unwrap_or_else(|| samples(&estimate, &range)),
        measured,
        read,
        correction_bytes,
        range,
    }
}

/// Returns the size samples for a report, without those that truncation moves out of the range.
fn samples(profile: &SizeProfile, range: &KeyRange) -> Vec<Bytes> {
    let keys = profile.quantiles(SIZE_SAMPLES_MAX);
    let keys = keys.map(|key| &key[..key.len().min(SAMPLE_KEY_BYTES_MAX)]);
    let inside = keys.filter(|key| **key > range.start[..]);
    inside.map(Bytes::copy_from_slice).collect()
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ShardId;

    use super::*;
    use crate::engine::{Batch, EngineKind, EngineOptions, RowChange, StoredRow, open};

    #[test]
    fn without_a_read_the_last_exact_size_moves_with_the_estimate() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = open::open(EngineKind::Memory, dir.path(), EngineOptions::default());
        let engine = engine.expect("an engine");
        let put = |key: &'static str, row_bytes: usize| {
            let row = StoredRow {
                value: vec![0; row_bytes - key.len() - 24].into(),
                version: Seq::new(1),
                expires: None,
            };
            let (key, seq, row) = (key.into(), row.version, Some(row));
            let batch = Batch {
                rows: vec![RowChange { key, row, seq }],
                ..Batch::default()
            };
            engine.apply(ShardId::new(1), batch).expect("a batch");
        };
        let at = (Mono::default(), Seq::ZERO);
        let size = |last, may_read| measure(&*engine, KeyRange::all(), at, last, may_read);
        put("a", 100);
        put("b", 100);
        let read = size(None, true);
        assert_eq!(read.bytes, 200);
        put("c", 1_000_000);
        let moved = size(Some(read), false);
        assert_eq!(moved.bytes, 1_000_200);
        assert_eq!(moved.samples, ["b"; SIZE_SAMPLES_MAX]);
    }

    #[test]
    fn reads_keep_to_their_share_and_a_slow_one_delays_the_next_by_a_bounded_time() {
        let reads_in_1000_s = |read_ms| {
            let (mut budget, mut reads) = (ReadBudget::default(), 0);
            for now in (0..1000).map(|s| Mono::from_millis(s * 1000)) {
                while budget.allows(now) {
                    budget.spend(now, now.plus(Duration::from_millis(read_ms)));
                    reads += 1;
                }
            }
            reads
        };
        assert!((490..=510).contains(&reads_in_1000_s(10)));
        assert!((90..=100).contains(&reads_in_1000_s(500)));
    }
}
