//! The metrics of the storage engine's flushes and compactions.

use catena_daemon::metrics::gauge_value;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::engine::EngineStats;

/// Adds the values of `stats` to the registry of one scrape.
pub(super) fn register(stats: EngineStats, registry: &mut Registry) {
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
        "Size of the tables that are still to be rewritten: those in the format of catena 0.4, from \
         level 5 on, and those that were left uncompressed under load",
        ConstGauge::new(gauge_value(stats.legacy_bytes + stats.compression_backlog_bytes)),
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
