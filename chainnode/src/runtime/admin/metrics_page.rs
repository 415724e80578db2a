//! The `/metrics` endpoint. Gauges are sampled at each scrape, which keeps them off the data path.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, Response};
use catena_backup::ship::Shipper;
use catena_daemon::metrics::{gauge_value as gauge, gauge_value, register_alarms, respond, text};
use catena_proto::config::Role;
use catena_proto::ids::ShardId;
use catena_proto::report::{DISK_FULL, DISK_LOW, ReplicaRole};
use catena_proto::time::Mono;
use catena_security::Security;
use futures::future::BoxFuture;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::engine::EngineStats;
use crate::replica::{Replica, Status};
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::metrics::{Metrics, ShardLabel, StageCpu};
use crate::runtime::control::alarms::{FENCED, OverdueLock, TRANSACTION_BLOCKED, node_alarms};
use crate::runtime::standby;
use crate::runtime::state::meter::Meter;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::throttle::RepairThrottle;
use crate::space::disk::runtime::shared::SpaceState;
use crate::watch::runtime::Watches;

/// The name and help of each counter, in the order of [`Counts`].
const COUNTERS: [(&str, &str); 5] = [
    (
        "transactions_decided",
        "Transactions across shards whose outcome the node has logged as the head of their home",
    ),
    (
        "transaction_attempts_aborted",
        "Attempts of transactions that the node has aborted for a conflict or an unavailable shard",
    ),
    (
        "transaction_lock_waits",
        "Writes, prepares and requests for turns that have waited for a lock or a turn",
    ),
    (
        "turns_granted",
        "Turns on contended keys that the node has granted",
    ),
    (
        "turns_expired",
        "Turns that have run out because their holder has sent no batch in time",
    ),
];

/// The metrics registry and the sources of its gauges.
pub(crate) struct MetricsContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) security: Security,
    pub(crate) topology: Arc<Topology>,
    pub(crate) replies: Arc<ReplyRouter>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) throttle: Arc<RepairThrottle>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) backup: Option<Arc<Shipper>>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) extra_metrics: Arc<Registry>,
}

/// Adds the open alarms to the registry of one scrape.
fn sample_alarms(
    ctx: &MetricsContext,
    fenced_replicas: usize,
    blocked_heads: usize,
    registry: &mut Registry,
) {
    let alarms = node_alarms(
        &ctx.space,
        &ctx.security,
        ctx.backup.as_deref(),
        &ctx.corruption,
        &*ctx.storage.engine,
        &ctx.topology,
    );
    let alarms = alarms
        .into_iter()
        .chain(standby::alarms(&ctx.topology.mode));
    let names = alarms.map(|alarm| alarm.name);
    let names = names.chain(std::iter::repeat_n(FENCED, fenced_replicas));
    let names = names.chain(std::iter::repeat_n(TRANSACTION_BLOCKED, blocked_heads));
    register_alarms(registry, &[DISK_LOW, DISK_FULL, FENCED], names);
}

/// Copies a replica's size and request counts into its series.
fn sample_meter(metrics: &Metrics, label: &ShardLabel, meter: &Meter) {
    let bytes = meter.size.lock().as_ref().map_or(0, |size| size.bytes);
    metrics.replica_bytes.get_or_create(label).set(gauge(bytes));
    let (writes, reads) = meter.totals();
    for (family, total) in [
        (&metrics.replica_writes, writes),
        (&metrics.replica_reads, reads),
    ] {
        family
            .get_or_create(label)
            .inner()
            .fetch_max(total, Ordering::Relaxed);
    }
}

/// Samples the gauges and returns all metrics as text.
fn render(ctx: &MetricsContext, counters: &mut TransactionCounters) -> String {
    let metrics = &ctx.metrics;
    let pending = ctx.storage.read_pool.pending();
    metrics.engine_reads_pending.set(gauge(pending));
    let shards: Vec<_> = ctx.topology.shards.read().values().cloned().collect();
    let mut totals = ReplicaTotals::default();
    let mut transactions = TransactionTotals::default();
    let (config, mut blocked_heads) = (ctx.topology.config(), 0);
    for shard in shards {
        let label = ShardLabel {
            shard: shard.id.get(),
        };
        let replica = shard.replica.read();
        if replica.is_deleted() {
            metrics.forget(&label);
            continue;
        }
        let status = replica.status(clock::now());
        totals.add(&status);
        transactions.add(shard.id, &replica, clock::now());
        blocked_heads += usize::from(OverdueLock::of(&replica, &config).is_some());
        metrics
            .last
            .get_or_create(&label)
            .set(gauge(status.last.get()));
        metrics
            .commit
            .get_or_create(&label)
            .set(gauge(status.commit.get()));
        metrics
            .applied
            .get_or_create(&label)
            .set(gauge(status.applied.get()));
        let epoch = replica.chain().map_or(0, |c| c.epoch.get());
        metrics.epoch.get_or_create(&label).set(gauge(epoch));
        metrics
            .in_sync
            .get_or_create(&label)
            .set(i64::from(status.in_sync));
        metrics
            .pending_bytes
            .get_or_create(&label)
            .set(gauge(status.pending_bytes));
        let copied = status.copied;
        metrics
            .copied_log_bytes
            .get_or_create(&label)
            .set(gauge(copied.log_bytes));
        metrics
            .copied_state_bytes
            .get_or_create(&label)
            .set(gauge(copied.state_bytes));
        sample_meter(metrics, &label, &shard.meter);
    }
    metrics
        .connections
        .set(gauge(ctx.replies.connection_count()));
    let usage = ctx.storage.engine.disk_usage();
    metrics.state_bytes.set(gauge(usage.disk_bytes));
    metrics.state_live_bytes.set(gauge(usage.live_bytes));
    metrics.watches.set(gauge(ctx.watches.count()));
    let space = ctx.space.measured();
    metrics.disk_free_bytes.set(gauge(space.free_bytes));
    metrics.disk_total_bytes.set(gauge(space.total_bytes));
    metrics.disk_space_level.set(space.level as i64);
    let (corruption, engine) = (&ctx.corruption, &*ctx.storage.engine);
    let repairs = corruption.ranges.of_members(engine, &ctx.topology);
    let ranges = repairs.iter().map(|(_, repair)| repair.ranges.len());
    let open = corruption.unrepaired_keys().len() + ranges.sum::<usize>();
    metrics.unrepaired.set(gauge(open));
    let waiting = ctx.throttle.transfers_waiting.load(Ordering::Relaxed);
    metrics.transfers_waiting.set(gauge(waiting));
    let version = ctx.topology.config().position.version;
    metrics.config_version.set(gauge(version.get()));
    let effective = ctx.topology.effective_position(ctx.identity.node).version;
    metrics.config_effective_version.set(gauge(effective.get()));
    let connected = ctx.signals.master_connected.load(Ordering::Relaxed);
    metrics.master_connected.set(i64::from(connected));
    let mut registry = Registry::with_prefix("catena");
    totals.register(&mut registry);
    transactions.register(counters, &mut registry);
    sample_alarms(ctx, totals.fenced, blocked_heads, &mut registry);
    if let Some(progress) = standby::status(&ctx.topology.mode) {
        let help =
            "Age of the primary's state that this standby has, or of its load of a full copy";
        let lag = Duration::from_millis(progress.lag_ms).as_secs_f64();
        registry.register("standby_lag_seconds", help, ConstGauge::new(lag));
    }
    let stats = ctx.storage.engine.stats();
    register_engine_metrics(stats, &mut registry);
    register_threads(&metrics.cpu, stats, &mut registry);
    metrics.encode() + &text(&registry) + &text(&ctx.extra_metrics)
}

/// The page, for another port than the HTTP port. It does not keep the node from stopping.
#[derive(Clone, Debug)]
pub struct MetricsPage(Weak<Scrapes>);

struct Scrapes {
    ctx: MetricsContext,
    /// Locked for a whole scrape, so that an older sample never follows a newer one.
    counters: Arc<Mutex<TransactionCounters>>,
}

impl MetricsPage {
    /// Returns the response to a request with these headers. It renders on a thread of its own.
    pub fn respond(&self, headers: HeaderMap) -> BoxFuture<'static, Response<tonic::body::Body>> {
        let scrapes = self.0.upgrade();
        Box::pin(async move {
            let mut page = String::new();
            if let Some(scrapes) = scrapes {
                let mut counters = Arc::clone(&scrapes.counters).lock_owned().await;
                let rendering = spawn_blocking(move || render(&scrapes.ctx, &mut counters));
                page = rendering.await.unwrap_or_default();
            }
            respond(&headers, page).await.map(tonic::body::Body::new)
        })
    }
}

/// Returns the route of `/metrics`, and its page.
pub(crate) fn route(ctx: MetricsContext) -> (Router, MetricsPage) {
    let counters = Arc::default();
    let scrapes = Arc::new(Scrapes { ctx, counters });
    let page = MetricsPage(Arc::downgrade(&scrapes));
    let scrape = move |headers: HeaderMap| async move {
        let page = render(&scrapes.ctx, &mut *scrapes.counters.lock().await);
        respond(&headers, page).await
    };
    let routes = Router::new().route("/metrics", axum::routing::get(scrape));
    (routes, page)
}

/// Adds the CPU time of the serial stages, and the number of workers, to the registry of one scrape.
fn register_threads(cpu: &StageCpu, engine: EngineStats, registry: &mut Registry) {
    let stages = Family::<_, Counter<f64>>::default();
    for (stage, thread, time) in [
        ("driver", "driver", cpu.driver.total()),
        ("log", "log", cpu.log.total()),
        ("apply", "apply", cpu.apply.total()),
        ("flush", "apply", engine.flush_cpu_time),
        ("compaction", "compaction", engine.compaction_cpu_time),
    ] {
        let labels = [("stage", stage), ("thread", thread)];
        stages.get_or_create(&labels).inc_by(time.as_secs_f64());
    }
    let help = "CPU time of each stage of a write. The stages of one thread share at most one core";
    registry.register("stage_cpu_seconds", help, stages);
    let workers = gauge(Handle::current().metrics().num_workers());
    let help = "Threads that serve connections and run the driver";
    registry.register("workers", help, ConstGauge::new(workers));
}

/// Adds the values of `stats` to the registry of one scrape.
pub(super) fn register_engine_metrics(stats: EngineStats, registry: &mut Registry) {
    registry.register(
        "memtable_bytes",
        "Size of the applied changes that are not flushed to the state on disk yet",
        ConstGauge::new(gauge_value(stats.memtable_bytes)),
    );
    registry.register(
        "state_sorted_runs",
        "Sorted runs in the state; a read from disk may search each one",
        ConstGauge::new(gauge_value(stats.sorted_runs)),
    );
    registry.register(
        "state_rewrite_backlog_bytes",
        "Size of the tables that are still to be rewritten: those in the format of catena 0.4, and \
         those that were left uncompressed under load",
        ConstGauge::new(gauge_value(
            stats.legacy_bytes + stats.compression_backlog_bytes,
        )),
    );
    registry.register(
        "memtable_flushes",
        "Flushes of the memtable",
        ConstCounter::new(stats.flushes),
    );
    registry.register(
        "compactions",
        "Compactions that have finished, including manual ones",
        ConstCounter::new(stats.compactions),
    );
    registry.register(
        "compaction_written_bytes",
        "Size of the tables that compactions have written",
        ConstCounter::new(stats.compaction_written_bytes),
    );
    registry.register(
        "compaction_seconds",
        "Time spent in compaction",
        ConstCounter::new(stats.compaction_time.as_secs_f64()),
    );
    registry.register(
        "write_stall_seconds",
        "Time for which flushes have waited for compaction",
        ConstCounter::new(stats.write_stall_time.as_secs_f64()),
    );
}

/// The totals of one scrape.
#[derive(Debug, Default)]
pub(super) struct ReplicaTotals {
    pub(super) fenced: usize,
    members: usize,
    not_serving: usize,
    sessions: usize,
    shard_sessions_max: usize,
}

impl ReplicaTotals {
    pub(super) fn add(&mut self, status: &Status) {
        self.fenced += usize::from(status.fenced.is_some());
        let ReplicaRole::Member(role) = status.standing else {
            return;
        };
        self.members += 1;
        self.not_serving += usize::from(!status.serving_reads);
        // Every member has the sessions. Only the head counts them, so that nodes can be summed.
        if matches!(role, Role::Head | Role::Solo) {
            self.sessions += status.sessions;
            self.shard_sessions_max = self.shard_sessions_max.max(status.sessions);
        }
    }

    /// Adds the totals to the registry of one scrape.
    pub(super) fn register(&self, registry: &mut Registry) {
        let gauges = [
            (
                "replicas",
                "Chains of which the node is a member",
                self.members,
            ),
            (
                "replicas_not_serving",
                "Chains of which the node is a member and would refuse a linearizable read",
                self.not_serving,
            ),
            (
                "sessions",
                "Open sessions in the shards of which the node is the head",
                self.sessions,
            ),
            (
                "shard_sessions_max",
                "Most open sessions in one shard of which the node is the head",
                self.shard_sessions_max,
            ),
        ];
        for (name, help, value) in gauges {
            registry.register(name, help, ConstGauge::new(gauge_value(value)));
        }
    }
}

type Counts = [u64; COUNTERS.len()];

/// The counters between scrapes. A plain sum would decrease when a replica is deleted.
#[derive(Debug, Default)]
pub(super) struct TransactionCounters {
    last_seen: BTreeMap<ShardId, Counts>,
    totals: Counts,
}

impl TransactionCounters {
    fn advance(&mut self, current: BTreeMap<ShardId, Counts>) {
        for (shard, counts) in &current {
            let before = self.last_seen.get(shard).copied().unwrap_or_default();
            for ((total, count), before) in self.totals.iter_mut().zip(counts).zip(before) {
                // A lower count is that of a new replica of the shard.
                *total += count.checked_sub(before).unwrap_or(*count);
            }
        }
        self.last_seen = current;
    }
}

/// The totals of one scrape.
#[derive(Debug, Default)]
pub(super) struct TransactionTotals {
    counts: BTreeMap<ShardId, Counts>,
    prepares: usize,
    decisions: usize,
    open_bytes: usize,
    waiters: usize,
    oldest_lock: Duration,
}

impl TransactionTotals {
    pub(super) fn add(&mut self, shard: ShardId, replica: &Replica, now: Mono) {
        let status = replica.transaction_status(now);
        let counts = status.counts;
        let counts = [
            counts.decided,
            counts.aborted_attempts,
            counts.lock_waits,
            counts.turns,
            counts.expired_turns,
        ];
        self.counts.insert(shard, counts);
        // Every member has the open records. Only the head counts them, so that nodes can be summed.
        if replica.is_head() {
            self.prepares += status.prepares;
            self.decisions += status.decisions;
            self.open_bytes += status.open_bytes;
            self.waiters += status.waiters;
            let age = status.oldest_lock.map(|(age, _)| age);
            self.oldest_lock = self.oldest_lock.max(age.unwrap_or_default());
        }
    }

    /// Adds the totals to the registry of one scrape.
    pub(super) fn register(self, counters: &mut TransactionCounters, registry: &mut Registry) {
        counters.advance(self.counts);
        for ((name, help), total) in COUNTERS.into_iter().zip(counters.totals) {
            registry.register(name, help, ConstCounter::new(total));
        }
        for (name, help, value) in [
            (
                "transaction_open_prepares",
                "Prepares that hold locks in the shards of which the node is the head",
                self.prepares,
            ),
            (
                "transaction_open_decisions",
                "Decisions that wait for acknowledgments in the shards of which the node is the head",
                self.decisions,
            ),
            (
                "transaction_open_bytes",
                "Size of the open prepares and decisions in the shards of which the node is the head",
                self.open_bytes,
            ),
            (
                "transaction_waiters",
                "Requests that wait for a lock, a turn or their rows, and the turns that are held",
                self.waiters,
            ),
        ] {
            registry.register(name, help, ConstGauge::new(gauge_value(value)));
        }
        registry.register(
            "transaction_oldest_lock_seconds",
            "Age of the oldest lock in the shards of which the node is the head",
            ConstGauge::new(self.oldest_lock.as_secs_f64()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_keep_the_counts_of_deleted_and_replaced_replicas() {
        let mut counters = TransactionCounters::default();
        let mut scrape = |replicas: &[(u64, u64)]| {
            let counts =
                |&(shard, count): &(u64, u64)| (ShardId::new(shard), [count; COUNTERS.len()]);
            counters.advance(replicas.iter().map(counts).collect());
            counters.totals[0]
        };
        assert_eq!(scrape(&[(1, 5), (2, 7)]), 12);
        assert_eq!(scrape(&[(1, 6)]), 13);
        assert_eq!(scrape(&[(1, 2), (2, 1)]), 16);
    }
}
