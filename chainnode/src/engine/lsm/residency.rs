//! Decides which filters and indexes are kept in memory.
//!
//! Usually all of them fit. Otherwise filters come first, because a get probes one in every run,
//! but searches only one index. Newer runs come first, because they are smaller and probed as
//! often. A part that stays in its file costs each use a read of 1 KiB, which the page cache
//! usually serves.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use catena_table::Part;

use super::super::EngineOptions;
use super::sstable::TableDir;
use super::version::Version;

/// Divisor of the row cache's size that gives the memory which tables may borrow from it.
const BORROWED_DIVISOR: u64 = 2;

/// The memory of a store's tables.
pub(super) struct Residency {
    /// The memory that is set aside for them, and the most that they take with the borrowed part.
    own_bytes: u64,
    bytes_max: u64,
    used_bytes: AtomicU64,
    sample_bytes: AtomicU64,
}

impl Residency {
    pub(super) const fn new(options: EngineOptions) -> Self {
        Self {
            own_bytes: options.cache_bytes,
            bytes_max: options.cache_bytes + options.row_cache_bytes / BORROWED_DIVISOR,
            used_bytes: AtomicU64::new(0),
            sample_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the memory that the tables take from the row cache.
    pub(super) fn borrowed_bytes(&self) -> u64 {
        let used_bytes = self.used_bytes.load(Ordering::Relaxed);
        used_bytes.saturating_sub(self.own_bytes)
    }

    /// Sets the memory of the samples, which the next update takes from that of the parts.
    pub(super) fn set_sample_bytes(&self, bytes: u64) {
        self.sample_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Frees and loads parts for a change from `old` to `new`. Calls must not overlap.
    pub(super) fn update(&self, old: &Version, new: &Version, dir: &TableDir) {
        let mut ids = BTreeSet::new();
        let newest_first = new.runs.iter().rev().flat_map(|run| &run.0);
        let tables = newest_first.map(|fragment| &*fragment.table);
        let tables = Vec::from_iter(tables.filter(|table| ids.insert(table.info.id)));
        let mut used_bytes =
            dir.compression.memory_bytes() + self.sample_bytes.load(Ordering::Relaxed);
        used_bytes += tables.iter().map(|table| table.fixed_bytes()).sum::<u64>();
        if tables.iter().any(|table| table.info.is_legacy()) {
            used_bytes += dir.legacy_cache.bytes;
        }
        let mut resident = Vec::new();
        for part in [Part::Filter, Part::Index] {
            // A snapshot can keep a removed table open for long.
            for removed in old
                .fragments()
                .filter(|old| !ids.contains(&old.table.info.id))
            {
                removed.table.set_resident(part, false);
            }
            for table in &tables {
                if used_bytes + table.part_bytes(part) <= self.bytes_max {
                    used_bytes += table.part_bytes(part);
                    resident.push((table, part));
                } else {
                    table.set_resident(part, false);
                }
            }
        }
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
        for (table, part) in resident {
            table.set_resident(part, true);
        }
    }
}
