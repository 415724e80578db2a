//! The registry of a node's Prometheus metrics. They are listed in `docs/reference/metrics.md`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::call::CallBody;
use catena_proto::errors::{Detail, Reason, Refusal};
use catena_proto::op::{Command, WriteOp};
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};
use catena_security::Security;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::utilization::Stages;
use crate::engine::CpuTime;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

/// The label of per-replica series.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ShardLabel {
    pub(crate) shard: u64,
}

/// The CPU time of the serial stages outside the engine.
#[derive(Debug, Default)]
pub(crate) struct StageCpu {
    pub(crate) driver: CpuTime,
    pub(crate) log: CpuTime,
    pub(crate) apply: CpuTime,
}

/// The metrics of a node. Each update is cheap enough for every batch.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    /// Duration of one fsync of the log.
    pub(crate) sync_seconds: Histogram,
    /// Number of record groups made durable by one fsync of the log.
    pub(crate) sync_groups: Histogram,
    /// Linearizable and stale reads served.
    pub(crate) reads: Counter,
    /// Writes completed.
    pub(crate) writes: Counter,
    fair_share_delays: Counter,
    refusals: Family<ReasonLabel, Counter>,
    pub(crate) requests: Arc<RequestMetrics>,
    /// Clients' reads of one key that were served from memory.
    pub(crate) cache_hits: Counter,
    /// Clients' reads of one key that were served by the read pool.
    pub(crate) cache_misses: Counter,
    /// Corrupt or diverged rows that were repaired.
    pub(crate) repaired: Counter,
    /// Bytes that the scrub has checked.
    pub(crate) scrubbed_bytes: Counter,
    pub(crate) unrepaired: Gauge,
    pub(crate) transfers_waiting: Gauge,
    /// Bytes of the log on disk.
    pub(crate) log_bytes: Gauge,
    pub(crate) history_bytes: Gauge,
    pub(crate) engine_reads_pending: Gauge,
    pub(crate) disk_free_bytes: Gauge,
    pub(crate) disk_total_bytes: Gauge,
    pub(crate) disk_space_level: Gauge,
    pub(crate) utilization_percent: Gauge,
    pub(crate) stages: Stages,
    pub(crate) cpu: StageCpu,
    pub(crate) state_bytes: Gauge,
    pub(crate) state_live_bytes: Gauge,
    pub(crate) connections: Gauge,
    pub(crate) watches: Gauge,
    pub(crate) config_version: Gauge,
    pub(crate) config_effective_version: Gauge,
    pub(crate) master_connected: Gauge,
    pub(crate) last: Family<ShardLabel, Gauge>,
    pub(crate) commit: Family<ShardLabel, Gauge>,
    pub(crate) applied: Family<ShardLabel, Gauge>,
    pub(crate) epoch: Family<ShardLabel, Gauge>,
    pub(crate) in_sync: Family<ShardLabel, Gauge>,
    pub(crate) pending_bytes: Family<ShardLabel, Gauge>,
    pub(crate) copied_log_bytes: Family<ShardLabel, Gauge>,
    pub(crate) copied_state_bytes: Family<ShardLabel, Gauge>,
    pub(crate) replica_bytes: Family<ShardLabel, Gauge>,
    pub(crate) replica_writes: Family<ShardLabel, Counter>,
    pub(crate) replica_reads: Family<ShardLabel, Counter>,
    /// Bytes appended to the log.
    pub(crate) logged_bytes: AtomicU64,
    /// Request latencies and failures for the reports to the masters; not part of `/metrics`.
    pub(crate) stats: StatsRecorder,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("catena");
        catena_daemon::stderr::register_metrics(&mut registry);
        let sync_seconds = Histogram::new(exponential_buckets(50e-6, 2.0, 16));
        let sync_groups = Histogram::new(exponential_buckets(1.0, 2.0, 12));
        let (reads, writes) = (Counter::default(), Counter::default());
        let refusals = Family::<ReasonLabel, Counter>::default();
        let (log_bytes, connections) = (Gauge::default(), Gauge::default());
        registry.register_with_unit(
            "log_sync",
            "Duration of one fsync of the log",
            Unit::Seconds,
            sync_seconds.clone(),
        );
        registry.register(
            "log_sync_groups",
            "Record groups per fsync of the log",
            sync_groups.clone(),
        );
        registry.register("reads", "Reads served", reads.clone());
        registry.register("writes", "Writes completed", writes.clone());
        registry.register("refusals", "Requests refused, by reason", refusals.clone());
        let fair_share_delays = Counter::default();
        registry.register(
            "fair_share_delays",
            "Requests that had to wait for their client's share of the node",
            fair_share_delays.clone(),
        );
        let requests = Arc::<RequestMetrics>::default();
        registry.register_collector(Box::new(Arc::clone(&requests)));
        let (cache_hits, cache_misses) = (Counter::default(), Counter::default());
        registry.register(
            "cache_hits",
            "Reads of one key that were served from the row cache or from recent writes in memory",
            cache_hits.clone(),
        );
        registry.register(
            "cache_misses",
            "Reads of one key that searched the state's tables, in the page cache or on disk",
            cache_misses.clone(),
        );
        registry.register_with_unit(
            "log",
            "Size of the log on disk",
            Unit::Bytes,
            log_bytes.clone(),
        );
        let history_bytes = Gauge::default();
        registry.register_with_unit("history", "Size of the records from before the node joined its chains, which it keeps for watches", Unit::Bytes, history_bytes.clone());
        let (state_bytes, state_live_bytes) = (Gauge::default(), Gauge::default());
        registry.register_with_unit(
            "state",
            "Size of the state on disk",
            Unit::Bytes,
            state_bytes.clone(),
        );
        registry.register_with_unit(
            "state_live",
            "Estimated size of the state after a full compaction",
            Unit::Bytes,
            state_live_bytes.clone(),
        );
        let (repaired, scrubbed_bytes) = (Counter::default(), Counter::default());
        registry.register(
            "rows_repaired",
            "Corrupt or diverged rows that were repaired from a peer",
            repaired.clone(),
        );
        registry.register_with_unit(
            "searched_for_damage",
            "State checked by the scrub",
            Unit::Bytes,
            scrubbed_bytes.clone(),
        );
        let unrepaired = Gauge::default();
        registry.register(
            "rows_damaged",
            "Corrupt or diverged rows that have not been repaired yet",
            unrepaired.clone(),
        );
        let transfers_waiting = Gauge::default();
        registry.register(
            "copies_waiting",
            "Replicas waiting to start a state transfer",
            transfers_waiting.clone(),
        );
        let (config_version, config_effective_version) = (Gauge::default(), Gauge::default());
        let master_connected = Gauge::default();
        registry.register(
            "config_version",
            "Version of the newest cluster config that the node has accepted and persisted",
            config_version.clone(),
        );
        registry.register(
            "config_effective_version",
            "Version of the newest cluster config that is in force on all of the node's replicas",
            config_effective_version.clone(),
        );
        registry.register(
            "master_connected",
            "1 while the node has an open subscription to a master",
            master_connected.clone(),
        );
        registry.register("connections", "Open client pipes", connections.clone());
        let watches = Gauge::default();
        registry.register(
            "watches",
            "Active watches, counted once per shard",
            watches.clone(),
        );
        let mut node_gauge = |name: &str, help: &str| {
            let gauge: Gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let engine_reads_pending = node_gauge(
            "engine_reads_pending",
            "Jobs queued or running in the read pool",
        );
        let disk_free_bytes = node_gauge("disk_free_bytes", "Free space on the node's disk");
        let disk_total_bytes = node_gauge("disk_total_bytes", "Size of the node's disk");
        let disk_space_level = node_gauge("disk_space_level", "0 ok, 1 low, 2 full");
        let utilization_percent = node_gauge(
            "utilization_percent",
            "Use of the node's fullest resource: its CPU, its worker threads, or a stage of a write",
        );
        let mut shard_gauge = |name: &str, help: &str| {
            let family = Family::<ShardLabel, Gauge>::default();
            registry.register(name, help, family.clone());
            family
        };
        let last = shard_gauge(
            "replica_last_seq",
            "Last sequence number in the replica's log",
        );
        let commit = shard_gauge("replica_commit_seq", "Commit point of the replica");
        let applied = shard_gauge(
            "replica_applied_seq",
            "Last sequence number applied to the replica's state",
        );
        let epoch = shard_gauge("replica_epoch", "Epoch in force on the replica");
        let in_sync = shard_gauge("replica_in_sync", "1 if the replica is in sync (rule S2)");
        let pending_bytes =
            shard_gauge("replica_pending_bytes", "Bytes logged and not yet applied");
        let copied_log_bytes = shard_gauge(
            "replica_copied_log_bytes",
            "Bytes of log records received for catch-up since the node started",
        );
        let copied_state_bytes = shard_gauge(
            "replica_copied_state_bytes",
            "Bytes received by state transfer since the node started",
        );
        let replica_bytes = shard_gauge(
            "replica_size_bytes",
            "Size of the replica's rows, estimated for a large shard; 0 unless it is a synced member",
        );
        let [replica_writes, replica_reads] = [
            ("replica_writes", "Write requests that the replica received"),
            ("replica_reads", "Clients' reads of the replica"),
        ]
        .map(|(name, help)| {
            let family = Family::<ShardLabel, Counter>::default();
            registry.register(name, help, family.clone());
            family
        });
        Self {
            registry: Mutex::new(registry),
            sync_seconds,
            sync_groups,
            reads,
            writes,
            fair_share_delays,
            refusals,
            requests,
            cache_hits,
            cache_misses,
            repaired,
            scrubbed_bytes,
            unrepaired,
            transfers_waiting,
            log_bytes,
            history_bytes,
            engine_reads_pending,
            disk_free_bytes,
            disk_total_bytes,
            disk_space_level,
            utilization_percent,
            stages: Stages::default(),
            cpu: StageCpu::default(),
            state_bytes,
            state_live_bytes,
            connections,
            watches,
            config_version,
            config_effective_version,
            master_connected,
            last,
            commit,
            applied,
            epoch,
            in_sync,
            pending_bytes,
            copied_log_bytes,
            copied_state_bytes,
            replica_bytes,
            replica_writes,
            replica_reads,
            logged_bytes: AtomicU64::new(0),
            stats: StatsRecorder::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn record_delayed(&self, count: u64) {
        self.fair_share_delays.inc_by(count);
    }

    pub(crate) fn record_refusal(&self, reason: &'static str) {
        self.refusals.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Drops every series of a deleted replica.
    pub(crate) fn forget(&self, label: &ShardLabel) {
        for family in [
            &self.last,
            &self.commit,
            &self.applied,
            &self.epoch,
            &self.in_sync,
            &self.pending_bytes,
            &self.copied_log_bytes,
            &self.copied_state_bytes,
            &self.replica_bytes,
        ] {
            family.remove(label);
        }
        self.replica_writes.remove(label);
        self.replica_reads.remove(label);
    }

    /// Returns all series as text.
    pub(crate) fn encode(&self) -> String {
        catena_daemon::metrics::text(&self.registry.lock())
    }

    /// Adds metrics that are computed at each scrape.
    pub(crate) fn register_collector(
        &self,
        metrics: Box<dyn prometheus_client::collector::Collector>,
    ) {
        self.registry.lock().register_collector(metrics);
    }

    /// Adds the metrics about TLS and access checks.
    pub(crate) fn register_security(&self, security: &Security) {
        security.metrics().register(&mut self.registry.lock());
    }

    pub(crate) fn record_logged(&self, bytes: u64) {
        self.logged_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

// Request latencies and failures. Reports carry them to the masters, which judge rollouts by them.

/// A latency histogram for one kind of request.
#[derive(Debug, Default)]
struct LatencyCounts([AtomicU64; LATENCY_BUCKETS]);

impl LatencyCounts {
    fn add(&self, count: u64, took: Duration) {
        self.0[Latencies::bucket(took)].fetch_add(count, Ordering::Relaxed);
    }

    fn read(&self) -> Latencies {
        let read = |at: usize| self.0[at].load(Ordering::Relaxed);
        Latencies::new(std::array::from_fn(read))
    }
}

/// Request statistics since the node started. Each update is cheap enough for every batch.
#[derive(Debug, Default)]
pub(crate) struct StatsRecorder {
    failed: AtomicU64,
    reads: LatencyCounts,
    writes: LatencyCounts,
}

impl StatsRecorder {
    /// Records `count` linearizable reads that each took `took`.
    pub(crate) fn record_reads(&self, count: u64, took: Duration) {
        self.reads.add(count, took);
    }

    /// Records `count` writes that each took `took`.
    pub(crate) fn record_writes(&self, count: u64, took: Duration) {
        self.writes.add(count, took);
    }

    /// Counts a refusal as a failure if the node is at fault, and not the request or its route.
    pub(crate) fn record_refusal(&self, refusal: &Refusal) {
        let is_node_fault = matches!(
            refusal.reason,
            Reason::NotReady
                | Reason::Overloaded
                | Reason::Deadline
                | Reason::Interrupted
                | Reason::ReadOnly
                | Reason::Internal
        );
        if is_node_fault && !refusal.has_detail(&Detail::NotPrimary) {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn snapshot(&self) -> RequestStats {
        RequestStats {
            failed: self.failed.load(Ordering::Relaxed),
            reads: self.reads.read(),
            writes: self.writes.read(),
        }
    }
}

catena_proto::named! {
    /// The label `op`: a method of `Kv`, or the same operation on a pipe.
    pub(crate) enum Op {
        /// A linearizable or stale read of one key.
        Get = "get",
        /// A read of several keys.
        GetMany = "get_many",
        /// A put.
        Put = "put",
        /// A delete of one key.
        Delete = "delete",
        /// A delete of the first keys of a range.
        DeleteRange = "delete_range",
        /// A compare-and-swap.
        CompareAndSwap = "compare_and_swap",
        /// An increment.
        Increment = "increment",
        /// An append.
        Append = "append",
        /// An atomic batch.
        Batch = "batch",
        /// A scan, until its last page.
        Scan = "scan",
        /// A watch, until its first message.
        Watch = "watch",
        /// The opening of a session.
        OpenSession = "open_session",
        /// The closing of a session.
        CloseSession = "close_session",
        /// A request for routes.
        Routes = "routes",
        /// A call of the service `Restore`.
        Restore = "restore",
        /// A request for a turn, until its grant.
        Turn = "turn",
        /// A pipe as a whole, or a request on it that cannot be parsed. It has only errors.
        Pipe = "pipe",
    }
}

impl Op {
    pub(crate) const COUNT: usize = Self::ALL.len();

    /// Returns the operation of a call on a pipe.
    pub(crate) const fn of(call: &CallBody) -> Self {
        match call {
            CallBody::Get { .. } => Self::Get,
            CallBody::Scan(_) => Self::Scan,
            CallBody::Command { command, .. } => Self::of_command(command),
        }
    }

    pub(crate) const fn of_command(command: &Command) -> Self {
        match command {
            Command::Write { op, .. } => match op {
                WriteOp::Put { .. } => Self::Put,
                WriteOp::Delete => Self::Delete,
                WriteOp::Cas { .. } => Self::CompareAndSwap,
                WriteOp::Incr { .. } => Self::Increment,
                WriteOp::Append { .. } => Self::Append,
            },
            Command::Batch(_) | Command::Transaction(_) => Self::Batch,
            Command::OpenSession => Self::OpenSession,
            Command::CloseSession(_) => Self::CloseSession,
            Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_) => {
                Self::Restore
            }
            Command::Turn(_) => Self::Turn,
        }
    }
}

/// The label `reason` of a request whose client disconnected or gave up before the response.
const CANCELLED: &str = "CANCELLED";

/// The counters of one operation. The alignment keeps operations out of each other's cache lines.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Counters {
    /// The sum of all latencies, in microseconds. Nanoseconds would overflow within weeks.
    micros: AtomicU64,
    buckets: [AtomicU64; LATENCY_BUCKETS],
    errors: [AtomicU64; Reason::ALL.len()],
    cancelled: AtomicU64,
}

/// The latency and the errors of the requests that clients have sent to this node, by operation.
///
/// All counters are atomics in fixed arrays, so recording takes no lock, allocation or lookup.
#[derive(Debug, Default)]
pub(crate) struct RequestMetrics([Counters; Op::COUNT]);

impl RequestMetrics {
    /// Records `count` successful requests that each took `took`.
    pub(crate) fn record_successes(&self, op: Op, count: u64, took: Duration) {
        let counters = &self.0[op as usize];
        counters.buckets[Latencies::bucket(took)].fetch_add(count, Relaxed);
        let micros = took.as_nanos() * u128::from(count) / 1000;
        counters.micros.fetch_add(micros as u64, Relaxed);
    }

    pub(crate) fn record_error(&self, op: Op, reason: Reason) {
        self.0[op as usize].errors[reason as usize].fetch_add(1, Relaxed);
    }

    /// Records `count` requests that ended without a response.
    pub(crate) fn record_cancelled(&self, op: Op, count: u64) {
        self.0[op as usize].cancelled.fetch_add(count, Relaxed);
    }

    fn encode_latencies(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time from the arrival of a successful request to its response.";
        let (name, kind) = ("request_duration_seconds", MetricType::Histogram);
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for op in Op::ALL.iter().filter(|op| **op != Op::Pipe) {
            let counters = &self.0[*op as usize];
            let mut buckets: [(f64, u64); LATENCY_BUCKETS] = std::array::from_fn(|at| {
                let bound = Latencies::upper_bound(at).as_micros() as f64 / 1e6;
                (bound, counters.buckets[at].load(Relaxed))
            });
            buckets[LATENCY_BUCKETS - 1].0 = f64::INFINITY;
            let count = buckets.iter().map(|(_, count)| count).sum();
            let sum = counters.micros.load(Relaxed) as f64 / 1e6;
            let labels = [("op", op.name())];
            let mut series = family.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }

    /// Encodes the pairs of operation and reason that have occurred; most never do.
    fn encode_errors(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Requests that failed, or whose client did not wait for the response.";
        let (name, kind) = ("request_errors", MetricType::Counter);
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for (op, counters) in Op::ALL.iter().zip(&self.0) {
            let reasons = Reason::ALL.iter().map(|reason| reason.as_str());
            let errors = reasons.zip(&counters.errors);
            for (reason, count) in errors.chain([(CANCELLED, &counters.cancelled)]) {
                let count = count.load(Relaxed);
                // One series of each operation always exists, so that a sum by `op` starts at zero.
                if count > 0 || reason == CANCELLED {
                    let labels = [("op", op.name()), ("reason", reason)];
                    ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_latencies(&mut encoder)?;
        self.encode_errors(&mut encoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_summed_and_fall_into_cumulative_buckets() {
        let requests = RequestMetrics::default();
        requests.record_successes(Op::Put, 3, Duration::from_micros(1000));
        requests.record_successes(Op::Put, 1, Duration::from_secs(20));
        requests.record_error(Op::Get, Reason::TlsRequired);
        let mut registry = Registry::default();
        registry.register_collector(Box::new(requests));
        let text = catena_daemon::metrics::text(&registry);
        for sample in [
            r#"_sum{op="put"} 20.003"#,
            r#"_count{op="put"} 4"#,
            r#"_count{op="get"} 0"#,
            r#"_bucket{le="0.000512",op="put"} 0"#,
            r#"_bucket{le="0.001024",op="put"} 3"#,
            r#"_bucket{le="16.777216",op="put"} 3"#,
            r#"_bucket{le="+Inf",op="put"} 4"#,
            r#"_errors_total{op="get",reason="TLS_REQUIRED"} 1"#,
        ] {
            let is_present = text.lines().any(|line| line.ends_with(sample));
            assert!(is_present, "{sample} is not in {text}");
        }
    }
}
