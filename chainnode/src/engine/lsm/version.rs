//! A version: the set of tables that make up the state, as a stack of sorted runs.
//!
//! A run refers to key ranges of tables rather than to whole tables. Removing a range therefore
//! reads and writes no table, and a compaction can replace its inputs a range at a time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use foldhash::fast::FixedState;

use super::ROWS_PREFIX;
use super::error::Error;
use super::keys::KeySpan;
use super::sstable::{Cell, Cells, SsTable, Value};

/// A key range of one table that belongs to a run. The table's other keys are hidden.
#[derive(Clone)]
pub(super) struct Fragment {
    pub(super) table: Arc<SsTable>,
    /// The visible key range; never empty.
    pub(super) keys: KeySpan,
}

impl Fragment {
    /// Returns false if the table has no entry under `key`, which lies in the fragment's range.
    fn may_have(&self, key: &[u8]) -> bool {
        let is_row = |key: &[u8]| key.first() == Some(&ROWS_PREFIX);
        let has_only_rows = is_row(&self.keys.start) && is_row(&self.keys.end);
        has_only_rows || !is_row(key) || self.table.rows.may_have(&self.table, key)
    }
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
    /// Returns the size of the run's tables.
    pub(super) fn bytes(&self) -> u64 {
        table_bytes(self.0.iter())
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
    pub(super) fn table_for(&self, key: &[u8]) -> Option<&SsTable> {
        let position = self.0.partition_point(|part| part.keys.end <= key);
        let part = self.0.get(position)?;
        (part.keys.start <= key && part.may_have(key)).then_some(&part.table)
    }

    /// Iterates over a non-empty range. `read` opens each table when the iteration reaches it.
    pub(super) fn range<'a>(
        &'a self,
        keys: &'a KeySpan,
        reverse: bool,
        read: impl Fn(&SsTable, &KeySpan) -> Cells<'static> + 'a,
    ) -> Cells<'a> {
        let parts = self.within(keys).iter();
        let cells = move |part: &Fragment| {
            let start = (&part.keys.start).max(&keys.start).clone();
            let end = (&part.keys.end).min(&keys.end).clone();
            read(&part.table, &(start..end))
        };
        match reverse {
            true => Box::new(parts.rev().flat_map(cells)),
            false => Box::new(parts.flat_map(cells)),
        }
    }
}

/// Sorted runs, oldest first. A newer run's entry hides those of older runs.
#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) runs: Vec<SortedRun>,
}

impl Version {
    /// Returns the newest entry under a table key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let mut tables = self.runs.iter().rev().filter_map(|run| run.table_for(key));
        let newest = tables.find_map(|table| table.get(key).transpose());
        newest.transpose()
    }

    /// Iterates over the newest entries of a non-empty range, tombstones included.
    pub(super) fn range<'a>(&'a self, keys: &'a KeySpan, reverse: bool) -> Merge<'a> {
        let read = move |table: &SsTable, keys: &KeySpan| table.range(keys, reverse);
        let runs = self.runs.iter().map(|run| run.range(keys, reverse, read));
        Merge::new(runs, reverse)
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
        table_bytes(self.fragments())
    }
}

/// Returns the size of the fragments' tables. Each counts once: while a merge reuses a table, its
/// fragments lie in different runs.
pub(super) fn table_bytes<'a>(parts: impl Iterator<Item = &'a Fragment>) -> u64 {
    let mut seen = HashSet::with_hasher(FixedState::default());
    let tables = parts.map(|part| part.table.info);
    tables
        .filter(|info| seen.insert(info.id))
        .map(|info| info.bytes)
        .sum()
}

/// A merging iterator that yields the newest entry of each key of several runs.
pub(super) struct Merge<'a> {
    /// The input runs, oldest first, each with its next entry if that has been read.
    inputs: Vec<(Option<Cell>, std::iter::Fuse<Cells<'a>>)>,
    reverse: bool,
    /// Index of the input that was read last. After an error, this is the input that failed.
    pub(super) last_input: usize,
}

impl<'a> Merge<'a> {
    /// Merges runs that are given oldest first.
    pub(super) fn new(runs: impl Iterator<Item = Cells<'a>>, reverse: bool) -> Self {
        Self {
            inputs: runs.map(|run| (None, run.fuse())).collect(),
            reverse,
            last_input: 0,
        }
    }

    /// Returns the next entry.
    pub(super) fn try_next(&mut self) -> Result<Option<Cell>, Error> {
        let mut first: Option<&mut Option<Cell>> = None;
        for (position, (head, input)) in self.inputs.iter_mut().enumerate().rev() {
            self.last_input = position;
            loop {
                if head.is_none() {
                    *head = input.next().transpose()?;
                }
                let Some(cell) = head else { break };
                let order = match &first {
                    Some(Some(first)) if self.reverse => first.key[..].cmp(&cell.key[..]),
                    Some(Some(first)) => cell.key[..].cmp(&first.key[..]),
                    _ => Ordering::Less,
                };
                match order {
                    // Hidden by a newer run.
                    Ordering::Equal => *head = None,
                    Ordering::Greater => break,
                    Ordering::Less => {
                        first = Some(head);
                        break;
                    }
                }
            }
        }
        Ok(first.and_then(Option::take))
    }
}
