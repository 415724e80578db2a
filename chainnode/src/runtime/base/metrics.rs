//! What a node counts, as Prometheus text.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::clock;
use crate::runtime::control::report;
use crate::runtime::state::shared::Shared;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardLabel {
    shard: u64,
}

/// The counters of a node; each is cheap enough for every batch.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    /// Time of a group sync of the log.
    pub(crate) sync_seconds: Histogram,
    /// Records in one group sync.
    pub(crate) sync_groups: Histogram,
    /// Linearizable and stale reads answered.
    pub(crate) reads: Counter,
    /// Writes answered.
    pub(crate) writes: Counter,
    refusals: Family<ReasonLabel, Counter>,
    /// Rows that were damaged or wrong and are repaired.
    pub(crate) repaired: Counter,
    /// Bytes that the search for damage has gone through.
    pub(crate) searched: Counter,
    unrepaired: Gauge,
    copies_waiting: Gauge,
    /// Bytes of the log on disk.
    pub(crate) log_bytes: Gauge,
    engine_reads_pending: Gauge,
    disk_free_bytes: Gauge,
    disk_total_bytes: Gauge,
    disk_space_level: Gauge,
    state_bytes: Gauge,
    state_live_bytes: Gauge,
    connections: Gauge,
    watches: Gauge,
    config_version: Gauge,
    config_effective_version: Gauge,
    master_connected: Gauge,
    last: Family<ShardLabel, Gauge>,
    commit: Family<ShardLabel, Gauge>,
    applied: Family<ShardLabel, Gauge>,
    epoch: Family<ShardLabel, Gauge>,
    in_sync: Family<ShardLabel, Gauge>,
    pending_bytes: Family<ShardLabel, Gauge>,
    copied_log_bytes: Family<ShardLabel, Gauge>,
    copied_state_bytes: Family<ShardLabel, Gauge>,
    /// Bytes handed to the log, for figures per operation.
    pub(crate) logged_bytes: AtomicU64,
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
            "Time of one group sync of the log",
            Unit::Seconds,
            sync_seconds.clone(),
        );
        registry.register("log_sync_groups", "Groups in one sync", sync_groups.clone());
        registry.register("reads", "Reads answered", reads.clone());
        registry.register("writes", "Writes answered", writes.clone());
        registry.register("refusals", "Requests refused, by reason", refusals.clone());
        registry.register_with_unit(
            "log",
            "Size of the log on disk",
            Unit::Bytes,
            log_bytes.clone(),
        );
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
        let (repaired, searched) = (Counter::default(), Counter::default());
        registry.register(
            "rows_repaired",
            "Rows that were damaged or wrong, and were repaired from a fellow",
            repaired.clone(),
        );
        registry.register_with_unit(
            "searched_for_damage",
            "State that was gone through in search of damage",
            Unit::Bytes,
            searched.clone(),
        );
        let unrepaired = Gauge::default();
        registry.register(
            "rows_damaged",
            "Rows that are damaged or differ from a fellow's, and could not be repaired so far",
            unrepaired.clone(),
        );
        let copies_waiting = Gauge::default();
        registry.register(
            "copies_waiting",
            "Replicas that wait for their turn to copy a state",
            copies_waiting.clone(),
        );
        let (config_version, config_effective_version) = (Gauge::default(), Gauge::default());
        let master_connected = Gauge::default();
        registry.register(
            "config_version",
            "Version of the cluster state that is accepted and persisted",
            config_version.clone(),
        );
        registry.register(
            "config_effective_version",
            "Version of the cluster state that is in force on every replica that it names",
            config_effective_version.clone(),
        );
        registry.register(
            "master_connected",
            "1 while a master's subscription is open",
            master_connected.clone(),
        );
        registry.register("connections", "Open client pipes", connections.clone());
        let watches = Gauge::default();
        registry.register(
            "watches",
            "Shards that are followed for clients' watches",
            watches.clone(),
        );
        let mut of_node = |name: &str, help: &str| {
            let gauge: Gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        let engine_reads_pending = of_node(
            "engine_reads_pending",
            "Jobs queued or running in the read pool",
        );
        let disk_free_bytes = of_node("disk_free_bytes", "Free space on the node's disk");
        let disk_total_bytes = of_node("disk_total_bytes", "Size of the node's disk");
        let disk_space_level = of_node("disk_space_level", "0 ok, 1 low, 2 full");
        let mut by_shard = |name: &str, help: &str| {
            let family = Family::<ShardLabel, Gauge>::default();
            registry.register(name, help, family.clone());
            family
        };
        let last = by_shard("replica_last_seq", "End of the replica's log");
        let commit = by_shard("replica_commit_seq", "Commit point of the replica");
        let applied = by_shard("replica_applied_seq", "Position of the replica's state");
        let epoch = by_shard("replica_epoch", "Epoch in force on the replica");
        let in_sync = by_shard("replica_in_sync", "1 if the replica is in sync (rule S2)");
        let pending_bytes = by_shard("replica_pending_bytes", "Bytes logged and not yet applied");
        let copied_log_bytes = by_shard(
            "replica_copied_log_bytes",
            "Records that the replica had missed and caught up on since the start",
        );
        let copied_state_bytes = by_shard(
            "replica_copied_state_bytes",
            "State that the replica copied since the start, because no log reached back",
        );
        Self {
            registry: Mutex::new(registry),
            sync_seconds,
            sync_groups,
            reads,
            writes,
            refusals,
            repaired,
            searched,
            unrepaired,
            copies_waiting,
            log_bytes,
            engine_reads_pending,
            disk_free_bytes,
            disk_total_bytes,
            disk_space_level,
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
            logged_bytes: AtomicU64::new(0),
        }
    }
}

impl Metrics {
    pub(crate) fn refused(&self, reason: &'static str) {
        self.refusals.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Drops every series of a deleted replica.
    fn forget(&self, label: &ShardLabel) {
        for family in [
            &self.last,
            &self.commit,
            &self.applied,
            &self.epoch,
            &self.in_sync,
            &self.pending_bytes,
            &self.copied_log_bytes,
            &self.copied_state_bytes,
        ] {
            family.remove(label);
        }
    }

    pub(crate) fn logged(&self, bytes: u64) {
        self.logged_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// The node's metrics in the Prometheus text format.
pub(crate) fn render(shared: &Shared) -> String {
    let metrics = &shared.metrics;
    let pending = shared.read_pool.pending() as u64;
    metrics.engine_reads_pending.set(gauge(pending));
    let shards: Vec<_> = shared.shards.read().values().cloned().collect();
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
            .set(gauge(status.pending_bytes as u64));
        let copied = status.copied;
        metrics
            .copied_log_bytes
            .get_or_create(&label)
            .set(gauge(copied.log_bytes));
        metrics
            .copied_state_bytes
            .get_or_create(&label)
            .set(gauge(copied.state_bytes));
    }
    metrics
        .connections
        .set(gauge(shared.connection_count() as u64));
    let usage = shared.engine.disk_usage();
    metrics.state_bytes.set(gauge(usage.disk_bytes));
    metrics.state_live_bytes.set(gauge(usage.live_bytes));
    metrics.watches.set(gauge(shared.watches.count() as u64));
    let space = shared.disk_space();
    metrics.disk_free_bytes.set(gauge(space.free_bytes));
    metrics.disk_total_bytes.set(gauge(space.total_bytes));
    metrics.disk_space_level.set(space.level as i64);
    let open = shared.repairs.open().len();
    metrics.unrepaired.set(gauge(open as u64));
    let waiting = shared.repairs.copies_waiting.load(Ordering::Relaxed);
    metrics.copies_waiting.set(gauge(waiting as u64));
    let version = shared.config().position.version;
    metrics.config_version.set(gauge(version.get()));
    let effective = report::effective(shared).version;
    metrics.config_effective_version.set(gauge(effective.get()));
    let connected = shared.master_connected.load(Ordering::Relaxed);
    metrics.master_connected.set(i64::from(connected));
    let mut text = String::new();
    // Writing into a string does not fail.
    let _ = encode(&mut text, &metrics.registry.lock());
    text
}
