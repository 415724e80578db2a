//! The statistics that an engine reports for the node's metrics.

use std::time::Duration;

/// An engine's shape, and its background work since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EngineStats {
    /// Size of the changes that are not flushed yet, in bytes.
    pub memtable_bytes: u64,
    /// Number of sorted runs on disk.
    pub sorted_runs: u64,
    /// Size of the tables in the format of levels 3 and 4, in bytes.
    pub legacy_bytes: u64,
    /// Size of the tables that were written under load and are still to be compressed, in bytes.
    pub compression_backlog_bytes: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Number of finished compactions.
    pub compactions: u64,
    /// Size of the tables that compactions have written, in bytes.
    pub compaction_written_bytes: u64,
    /// Time spent in the steps of compactions.
    pub compaction_time: Duration,
    /// Time for which flushes have waited because there were too many runs.
    pub write_stall_time: Duration,
    /// True while a step of a compaction runs.
    pub(crate) is_in_compaction_step: bool,
}
