//! The load generator: workers in a closed or an open loop, against any [`Connection`].
//!
//! In a closed loop, each worker starts an operation when its previous one completes. In an open
//! loop, operations start at a fixed rate and latency counts from the *intended* start, so that a
//! stall is not hidden by coordinated omission.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_proto::rng::mix;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::task::{JoinError, JoinSet};

use crate::connection::Connection;
use crate::inserts::Inserts;
use crate::keys::Keys;
use crate::meter::{Meter, OperationError, Totals, Window};
use crate::operations::{Operation, Operations, moved};
use crate::process_stats::{CpuSample, CpuUsage};
use crate::schedule::Schedule;
use crate::workload::Workload;

/// The number of concurrent writes of small values during [`preload`].
pub const PRELOAD_WORKERS: usize = 256;
/// The size of its values in flight. More would only queue up, until their writes time out.
const PRELOAD_BYTES_MAX: usize = 16 << 20;
/// The counter of [`Workload::Orders`].
const TOTAL: &str = "bench/total";
/// Redraw interval of the progress bar.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The parameters of one measurement.
#[derive(Clone, Debug)]
pub struct Load {
    /// The kind of operations to generate.
    pub workload: Workload,
    /// The keys to choose from, and their popularity distribution.
    pub keys: Keys,
    /// The value of every write, unless the keys [have their own](Keys::with_values).
    pub value: Bytes,
    /// The number of workers, each with at most one operation in flight.
    pub workers: usize,
    /// Operations per second, at least 1, for an open loop; `None` for a closed loop.
    pub rate: Option<u64>,
    /// The seed from which each worker's sequence of keys is derived.
    pub seed: u64,
    /// Time under load before the measurement, in which connections, sessions and caches are set
    /// up.
    pub warm_up: Duration,
    /// The length of the measurement.
    pub duration: Duration,
    /// The rule for operations that straddle the start or end of the measurement.
    pub window: Window,
    /// A closed-loop worker's pause after an error, so that it does not spin on a failing cluster.
    pub error_backoff: Duration,
    /// The TTL of the keys of [`Workload::Expiring`].
    pub ttl: Duration,
}

/// The result of [`measure`].
#[derive(Clone, Debug)]
pub struct Measurement {
    /// The operation counts and latencies within the measurement window.
    pub totals: Totals,
    /// The actual length of the measurement.
    pub elapsed: Duration,
    /// The CPU time used during the measurement.
    pub cpu: CpuUsage,
    /// The successful operations in each second of the measurement.
    pub timeline: Vec<u64>,
    /// The number of inserted keys that became readable, including those of the warm-up.
    pub inserted: u64,
}

/// Runs `load`, with its workers spread round-robin over `connections`.
///
/// `server_pids` are the local processes whose CPU time is measured. Shows a progress bar if stderr
/// is a terminal.
///
/// # Errors
/// A worker panicked.
pub async fn measure<C: Connection>(
    connections: &[C],
    load: &Load,
    server_pids: &[u32],
) -> Result<Measurement, JoinError> {
    let meter = Arc::new(Meter::new(Instant::now(), load.window));
    let schedule = load.rate.map(|rate| Schedule::start(rate, meter.clone()));
    let shared = Arc::new(load.clone());
    let inserts = Arc::new(Inserts::after(load.keys.count()));
    let mut workers = JoinSet::new();
    for (index, connection) in (0..load.workers as u64).zip(connections.iter().cycle()) {
        let seed = mix(mix(load.seed).wrapping_add(index));
        let worker = Worker {
            connection: connection.clone(),
            load: shared.clone(),
            meter: meter.clone(),
            inserts: inserts.clone(),
            operations: Operations::new(load.workload, &load.keys, seed),
        };
        match &schedule {
            None => workers.spawn(worker.closed_loop()),
            Some(schedule) => workers.spawn(worker.open_loop(schedule.clone())),
        };
    }
    tokio::time::sleep(load.warm_up).await;

    let cpu_before = CpuSample::now(server_pids);
    let started = Instant::now();
    meter.begin(started);
    let ((), timeline) = tokio::join!(
        show_progress(started, load.duration, || meter.succeeded()),
        count_each_second(started, load.duration, &meter),
    );
    let ended = Instant::now();
    meter.end(ended);
    let cpu = CpuSample::now(server_pids).since(&cpu_before);

    if load.window == Window::Completed {
        // Operations in flight no longer count, and may take long.
        workers.abort_all();
    }
    while let Some(result) = workers.join_next().await {
        if let Err(error) = result
            && error.is_panic()
        {
            return Err(error);
        }
    }
    Ok(Measurement {
        totals: meter.totals(),
        elapsed: ended - started,
        cpu,
        timeline,
        inserted: inserts.readable() - load.keys.count(),
    })
}

async fn count_each_second(started: Instant, duration: Duration, meter: &Meter) -> Vec<u64> {
    let (mut counts, mut before) = (Vec::new(), 0);
    for second in 1..=duration.as_secs() {
        tokio::time::sleep_until((started + Duration::from_secs(second)).into()).await;
        let total = meter.succeeded();
        counts.push(total - before);
        before = total;
    }
    counts
}

struct Worker<C> {
    connection: C,
    load: Arc<Load>,
    meter: Arc<Meter>,
    inserts: Arc<Inserts>,
    operations: Operations,
}

impl<C: Connection> Worker<C> {
    async fn closed_loop(mut self) {
        let mut started = Instant::now();
        while !self.meter.has_ended() {
            let result = self.operation().await;
            let completed = Instant::now();
            self.meter.record(started, completed, &result);
            started = completed;
            if result.is_err() {
                tokio::time::sleep(self.load.error_backoff).await;
                started = Instant::now();
            }
        }
    }

    async fn open_loop(mut self, schedule: Arc<Schedule>) {
        while let Some(intended) = schedule.next().await {
            let result = self.operation().await;
            self.meter.record(intended, Instant::now(), &result);
            // A cluster that cannot keep up leaves a backlog of starts, which is dropped.
            if self.meter.has_ended() {
                return;
            }
        }
    }

    async fn operation(&mut self) -> Result<(), OperationError> {
        let (connection, Load { keys, value, .. }) = (&mut self.connection, &*self.load);
        let value = |index| keys.value(index, value);
        let result = match self.operations.next(&self.inserts) {
            Operation::Read(index) => connection.get(keys.key(index)).await,
            Operation::Update(index) => connection.put(keys.key(index), value(index)).await,
            Operation::Insert(index) => {
                let result = connection.insert(keys.key(index), value(index)).await;
                self.inserts.end(index, result.is_ok());
                result
            }
            // Boxed, or every other operation's future would be as large as this one.
            Operation::Scan { from, rows } => Box::pin(connection.scan(keys.key(from), rows)).await,
            Operation::ReadModifyWrite(index) => match connection.get(keys.key(index)).await {
                Ok(()) => connection.put(keys.key(index), value(index)).await,
                Err(error) => Err(error),
            },
            Operation::InsertExpiring(index) => {
                let (key, ttl) = (keys.key(index), self.load.ttl);
                let result = Box::pin(connection.put_with_ttl(key, value(index), ttl)).await;
                self.inserts.end(index, result.is_ok());
                result
            }
            Operation::UpdateAndCount(index) => {
                Box::pin(connection.put_and_count(keys.key(index), value(index), TOTAL.into()))
                    .await
            }
            Operation::UpdateMoving(index) => {
                let index = moved(index, keys.count(), self.meter.age());
                connection.put(keys.key(index), value(index)).await
            }
        };
        result.map_err(|error| OperationError {
            is_unknown: C::is_unknown(&error),
            message: error.to_string(),
        })
    }
}

/// Writes every key once, so that reads find a value.
///
/// # Errors
/// The outer error if a worker panicked; the inner one for the first write that failed.
pub async fn preload<C: Connection>(
    connections: &[C],
    keys: &Keys,
    value: &Bytes,
) -> Result<Result<(), C::Error>, JoinError> {
    let bar = progress_bar(keys.count(), "{bar:30} {pos}/{len} keys preloaded");
    let next = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    let count = (PRELOAD_BYTES_MAX / value.len().max(1)).clamp(1, PRELOAD_WORKERS);
    for mut connection in connections.iter().cycle().take(count).cloned() {
        let (keys, value, next, bar) = (keys.clone(), value.clone(), next.clone(), bar.clone());
        workers.spawn(async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= keys.count() {
                    return Ok::<(), C::Error>(());
                }
                let index = keys.preloaded(index);
                connection
                    .put(keys.key(index), keys.value(index, &value))
                    .await?;
                bar.inc(1);
            }
        });
    }
    while let Some(result) = workers.join_next().await {
        if let Err(error) = result? {
            return Ok(Err(error));
        }
    }
    Ok(Ok(()))
}

/// Shows the elapsed time and the throughput until `duration` has passed since `started`.
pub async fn show_progress(started: Instant, duration: Duration, count: impl Fn() -> u64) {
    let bar = progress_bar(duration.as_secs(), "{bar:30} {pos}/{len} s  {msg}");
    loop {
        let elapsed = started.elapsed();
        let Some(left) = duration.checked_sub(elapsed) else {
            break;
        };
        let rate = count() as f64 / elapsed.as_secs_f64().max(0.001);
        bar.set_position(elapsed.as_secs());
        bar.set_message(format!("{rate:.0} ops/s"));
        tokio::time::sleep(left.min(REDRAW_INTERVAL)).await;
    }
}

/// Returns a progress bar that is drawn only if stderr is a terminal, and cleared when dropped.
fn progress_bar(length: u64, template: &str) -> ProgressBar {
    let bar = ProgressBar::new(length).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Distribution;

    /// Refuses writes while too many bytes are in flight.
    #[derive(Clone, Default)]
    struct Bounded(Arc<AtomicU64>);

    impl Connection for Bounded {
        type Error = &'static str;

        async fn put(&mut self, _: Bytes, value: Bytes) -> Result<(), Self::Error> {
            let bytes = value.len() as u64;
            if self.0.fetch_add(bytes, Ordering::Relaxed) > 32 << 20 {
                return Err("overloaded");
            }
            tokio::task::yield_now().await;
            self.0.fetch_sub(bytes, Ordering::Relaxed);
            Ok(())
        }

        async fn get(&mut self, _: Bytes) -> Result<(), Self::Error> {
            Err("not a write")
        }

        async fn scan(&mut self, _: Bytes, _: u64) -> Result<(), Self::Error> {
            Err("not a write")
        }
    }

    #[tokio::test]
    async fn a_preload_of_large_values_does_not_overload_the_store() {
        let keys = Keys::new(300, false, Distribution::Uniform);
        let value = Bytes::from(vec![7; 1 << 20]);
        let result = preload(&[Bounded::default()], &keys, &value).await;
        assert_eq!(result.expect("no panic"), Ok(()));
    }
}
