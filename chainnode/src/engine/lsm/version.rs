//! A version: the set of tables that make up the state, as a stack of sorted runs.
//!
//! A run refers to key ranges of tables rather than to whole tables. Removing a range therefore
//! reads and writes no table, and a compaction can replace its inputs a range at a time.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use catena_table::{HashedKey, Lookup};
use foldhash::fast::FixedState;

use super::error::Error;
use super::keys::KeySpan;
use super::sstable::{SsTable, TableInfo};

/// The runs whose filters a get probes at once. A version seldom has more.
const PROBED_TOGETHER: usize = 12;

/// A key range of one table that belongs to a run. The table's other keys are hidden.
#[derive(Clone)]
pub(super) struct Fragment {
    pub(super) table: Arc<SsTable>,
    /// The visible key range; never empty.
    pub(super) keys: KeySpan,
}

impl From<(SsTable, KeySpan)> for Fragment {
    fn from((table, keys): (SsTable, KeySpan)) -> Self {
        let table = Arc::new(table);
        Self { table, keys }
    }
}

/// A sorted run: disjoint table fragments in key order.
#[derive(Clone, Default)]
pub(super) struct SortedRun(pub(super) Vec<Fragment>);

impl SortedRun {
    /// Returns the size of the run's tables without compression.
    pub(super) fn plain_bytes(&self) -> u64 {
        infos(self.0.iter()).map(TableInfo::plain_bytes).sum()
    }

    /// Returns the fragments that overlap a non-empty range.
    pub(super) fn within(&self, keys: &KeySpan) -> &[Fragment] {
        &self.0[self.overlapping(keys)]
    }

    /// Returns the positions of the fragments that overlap a non-empty range.
    fn overlapping(&self, keys: &KeySpan) -> std::ops::Range<usize> {
        let first = self.0.partition_point(|part| part.keys.end <= keys.start);
        first..self.0.partition_point(|part| part.keys.start < keys.end)
    }

    /// Replaces the contents of a non-empty range with `new`, which lie inside it in key order.
    pub(super) fn replace(&mut self, keys: &KeySpan, new: Vec<Fragment>) {
        let positions = self.overlapping(keys);
        let old = &self.0[positions.clone()];
        let rest = |part: &Fragment, keys: KeySpan| {
            let table = Arc::clone(&part.table);
            (!keys.is_empty()).then_some(Fragment { table, keys })
        };
        let before = old.first();
        let before = before.and_then(|p| rest(p, p.keys.start.clone()..keys.start.clone()));
        let after = old.last();
        let after = after.and_then(|p| rest(p, keys.end.clone()..p.keys.end.clone()));
        self.0
            .splice(positions, before.into_iter().chain(new).chain(after));
    }

    /// Returns the only table that may have an entry under `key`.
    fn table_for(&self, key: &[u8]) -> Option<&SsTable> {
        let position = self.0.partition_point(|part| part.keys.end <= key);
        let part = self.0.get(position)?;
        (part.keys.start <= key).then_some(&part.table)
    }
}

/// Sorted runs, oldest first. A newer run's entry hides those of older runs.
#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) runs: Vec<SortedRun>,
}

impl Version {
    /// Returns the newest value under a table key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let hashed = HashedKey::new(key);
        for runs in self.runs.rchunks(PROBED_TOGETHER) {
            let mut tables = [None; PROBED_TOGETHER];
            for (table, run) in tables.iter_mut().zip(runs.iter().rev()) {
                *table = run.table_for(key);
            }
            // Each probe misses the CPU's caches. Without a lock between them, those misses
            // overlap.
            let filters = tables.map(|table| table?.try_filter());
            for (table, filter) in tables.iter_mut().zip(&filters) {
                table.take_if(|_| filter.as_ref().is_some_and(|own| own.excludes(hashed)));
            }
            drop(filters);
            for table in tables.into_iter().flatten() {
                match table.get(hashed)? {
                    Lookup::Absent => {}
                    Lookup::Tombstone => return Ok(None),
                    Lookup::Value(value) => return Ok(Some(value)),
                }
            }
        }
        Ok(None)
    }

    /// Returns true if the filters in memory prove that no table has `key`. It never waits.
    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        let hashed = HashedKey::new(key);
        // The oldest run is the largest, and the most likely to end the search.
        let mut tables = self.runs.iter().filter_map(|run| run.table_for(key));
        tables.all(|table| {
            table
                .try_filter()
                .is_some_and(|filter| filter.excludes(hashed))
        })
    }

    /// Iterates over the fragments of all runs.
    pub(super) fn fragments(&self) -> impl Iterator<Item = &Fragment> {
        self.runs.iter().flat_map(|run| &run.0)
    }

    /// Returns the tables by id.
    pub(super) fn tables(&self) -> BTreeMap<u64, &SsTable> {
        let parts = self.fragments();
        parts.map(|p| (p.table.info.id, &*p.table)).collect()
    }

    /// Returns the size of all tables.
    pub(super) fn bytes(&self) -> u64 {
        infos(self.fragments()).map(|info| info.bytes).sum()
    }

    /// Returns the size of all tables without compression.
    pub(super) fn plain_bytes(&self) -> u64 {
        infos(self.fragments()).map(TableInfo::plain_bytes).sum()
    }

    /// Returns the size of the tables in the legacy format.
    pub(super) fn legacy_bytes(&self) -> u64 {
        let legacy = infos(self.fragments()).filter(|info| info.is_legacy());
        legacy.map(|info| info.bytes).sum()
    }

    /// Returns the size of the tables whose compression is deferred.
    pub(super) fn deferred_bytes(&self) -> u64 {
        let deferred = infos(self.fragments()).filter(|info| info.is_deferred());
        deferred.map(|info| info.bytes).sum()
    }
}

/// Iterates over the fragments' tables. Each comes once: while a merge reuses a table, its
/// fragments lie in different runs.
pub(super) fn infos<'a>(
    parts: impl Iterator<Item = &'a Fragment>,
) -> impl Iterator<Item = TableInfo> {
    let mut seen = HashSet::with_hasher(FixedState::default());
    let tables = parts.map(|part| part.table.info);
    tables.filter(move |info| seen.insert(info.id))
}
