//! Cursors over a table, a run and several runs. Each lends its current entry until its next step,
//! so an entry that is skipped or copied into another table is neither allocated nor decompressed.

use std::io;

use catena_table::{
    Value, {self as table},
};

use super::error::Error;
use super::keys::{KeySpan, SAMPLE};
use super::sstable::{JobNo, SsTable};
use super::version::{Fragment, SortedRun};
use crate::engine::migrate::table as legacy;

/// A position in a table.
#[allow(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one"
)]
pub(super) enum TableCursor<'a> {
    Current(table::Cursor<'a>),
    Legacy(legacy::Cursor),
}

impl TableCursor<'_> {
    fn advance(&mut self) -> io::Result<bool> {
        match self {
            Self::Current(cursor) => cursor.advance(),
            Self::Legacy(cursor) => cursor.advance(),
        }
    }

    /// Returns the current table key.
    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Current(cursor) => cursor.key(),
            Self::Legacy(cursor) => cursor.key(),
        }
    }

    /// Returns the current value, or `None` for a tombstone.
    #[inline]
    pub(super) fn value(&self) -> Option<Value<'_>> {
        match self {
            Self::Current(cursor) => cursor.value(),
            Self::Legacy(cursor) => cursor.value().map(Value::from),
        }
    }
}

/// A position in a run. It opens each table when it gets there.
struct RunCursor<'a> {
    ahead: std::slice::Iter<'a, Fragment>,
    current: Option<(&'a SsTable, TableCursor<'a>)>,
    /// True if only the byte sample is read from the current table.
    reads_sample: bool,
}

impl RunCursor<'_> {
    fn advance(&mut self, keys: &KeySpan, reverse: bool, job: Option<JobNo>) -> Result<(), Error> {
        loop {
            if let Some((table, cursor)) = &mut self.current {
                match cursor.advance() {
                    Ok(true) => return Ok(()),
                    Ok(false) => {}
                    // An estimate must stop neither a start nor the compaction that replaces it.
                    Err(why) if self.reads_sample => match table.error(why) {
                        Error::Corrupt(why) => tracing::warn!(why, "skipped a corrupt size sample"),
                        other => return Err(other),
                    },
                    // No client would report what a compaction finds.
                    Err(why) if job.is_some() => return Err(table.fail(why)),
                    Err(why) => return Err(table.error(why)),
                }
            }
            self.current = None;
            let next = if reverse {
                self.ahead.next_back()
            } else {
                self.ahead.next()
            };
            let Some(part) = next else { return Ok(()) };
            let start = (&part.keys.start).max(&keys.start).clone();
            let end = (&part.keys.end).min(&keys.end).clone();
            self.reads_sample = is_sample(&start);
            let job = job.filter(|_| !self.reads_sample);
            self.current = Some((&part.table, part.table.cursor(start..end, reverse, job)?));
        }
    }

    fn entry(&self) -> Option<&TableCursor<'_>> {
        self.current.as_ref().map(|(_, cursor)| cursor)
    }
}

/// Returns true if a range that begins at `start` holds only the byte sample. That is an estimate,
/// and not worth the check of a whole table, of which a wipe may have left nothing else.
pub(super) fn is_sample(start: &[u8]) -> bool {
    start.first() == Some(&SAMPLE)
}

/// A cursor over the newest entry of each key of several runs, tombstones included.
pub(super) struct Merge<'a> {
    /// The runs, oldest first.
    inputs: Vec<RunCursor<'a>>,
    keys: &'a KeySpan,
    reverse: bool,
    /// The compaction that reads, if any.
    pub(super) job: Option<JobNo>,
    /// The inputs that wait at an entry, the next one last. Their keys differ.
    waiting: Vec<usize>,
    /// The inputs whose entry has been returned or hidden, or that have not begun.
    consumed: Vec<usize>,
    /// Index of the input with the current entry.
    current: Option<usize>,
    /// Index of the input that was read last. After an error, this is the input that failed.
    pub(super) last_input: usize,
}

impl<'a> Merge<'a> {
    /// Creates a cursor before the first entry of a non-empty range. `runs` are given oldest first.
    pub(super) fn new(runs: &'a [SortedRun], keys: &'a KeySpan, reverse: bool) -> Self {
        let input = |run: &'a SortedRun| RunCursor {
            ahead: run.within(keys).iter(),
            current: None,
            reads_sample: false,
        };
        Self {
            inputs: runs.iter().map(input).collect(),
            keys,
            reverse,
            job: None,
            waiting: Vec::with_capacity(runs.len()),
            consumed: (0..runs.len()).collect(),
            current: None,
            last_input: 0,
        }
    }

    /// Returns the current entry; `None` before the first step and at the end.
    #[inline]
    pub(super) fn entry(&self) -> Option<&TableCursor<'_>> {
        self.inputs[self.current?].entry()
    }

    /// Moves to the next entry, and returns it.
    pub(super) fn advance(&mut self) -> Result<Option<&TableCursor<'_>>, Error> {
        self.consumed.extend(self.current.take());
        while let Some(&position) = self.consumed.last() {
            self.last_input = position;
            self.inputs[position].advance(self.keys, self.reverse, self.job)?;
            self.consumed.pop();
            match self.place_of(position) {
                None => {}
                Some(Err(place)) => self.waiting.insert(place, position),
                // The newer run hides the other's entry.
                Some(Ok(place)) => {
                    let other = self.waiting[place];
                    self.waiting[place] = position.max(other);
                    self.consumed.push(position.min(other));
                }
            }
        }
        self.current = self.waiting.pop();
        Ok(self.entry())
    }

    /// Searches `waiting` for the key of an input. Returns `None` if that has ended.
    fn place_of(&self, position: usize) -> Option<Result<usize, usize>> {
        let key_of = |position: usize| self.inputs[position].entry().map(TableCursor::key);
        let key = Some(key_of(position)?);
        Some(self.waiting.binary_search_by(|other| {
            let order = key.cmp(&key_of(*other));
            if self.reverse { order.reverse() } else { order }
        }))
    }
}
