//! The statistics that a node exports as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A listener's gauges, and its counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Open connections.
    pub connections: u64,
    /// Bytes of the memory budget in use.
    pub buffered_bytes: u64,
    /// Commands received.
    pub commands: u64,
    /// Batches committed, each for one or more commands.
    pub commits: u64,
    /// Batches whose conditions failed, so that their commands ran again.
    pub conflicts: u64,
    /// `UNAVAILABLE` replies.
    pub unavailable: u64,
    /// `UNKNOWN` replies.
    pub unknown: u64,
    /// Scripts that were stopped at a limit.
    pub scripts_aborted: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The live values of [`Stats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) connections: Counter,
    pub(crate) commands: Counter,
    pub(crate) commits: Counter,
    pub(crate) conflicts: Counter,
    pub(crate) unavailable: Counter,
    pub(crate) unknown: Counter,
    pub(crate) scripts_aborted: Counter,
}

impl Counters {
    pub(crate) fn read(&self, buffered_bytes: usize) -> Stats {
        Stats {
            buffered_bytes: buffered_bytes as u64,
            connections: self.connections.get(),
            commands: self.commands.get(),
            commits: self.commits.get(),
            conflicts: self.conflicts.get(),
            unavailable: self.unavailable.get(),
            unknown: self.unknown.get(),
            scripts_aborted: self.scripts_aborted.get(),
        }
    }
}
