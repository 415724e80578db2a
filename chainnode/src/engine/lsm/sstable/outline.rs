//! The outline of a table: a few of its keys with their offsets, which show how its bytes are
//! spread over the key space.
//!
//! Outlines live in memory only and never decide what a read returns. A table without one, as after
//! a restart, is rewritten by its next merge.

use bytes::Bytes;

use crate::engine::lsm::keys::KeySpan;

/// Marks in a table of the target size. An estimate is off by at most two of their intervals.
const MARKS_PER_TABLE: u64 = 64;
/// A table gets no outline if more than one in this many entries is a tombstone. It is then always
/// rewritten, which is the only way to drop them.
const ENTRIES_PER_TOMBSTONE_MIN: u64 = 64;

/// Ascending keys of a table, each with the bytes of the entries before it. The last mark is the
/// last key, with the bytes of all entries.
#[derive(Debug, Default)]
pub(in crate::engine::lsm) struct Outline(Vec<(Bytes, u64)>);

impl Outline {
    /// Returns the size of all entries.
    pub(in crate::engine::lsm) fn bytes(&self) -> u64 {
        self.0.last().map_or(0, |(_, bytes)| *bytes)
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let marks = self.0.iter();
        marks
            .map(|mark| (size_of_val(mark) + mark.0.len()) as u64)
            .sum()
    }

    /// Returns a key that every range with most of the entries contains.
    pub(in crate::engine::lsm) fn middle(&self) -> Option<&Bytes> {
        let at = self
            .0
            .partition_point(|(_, before)| 2 * before <= self.bytes());
        Some(&self.0.get(at.checked_sub(1)?)?.0)
    }

    /// Returns a lower bound of the size of the entries in a range.
    pub(in crate::engine::lsm) fn bytes_within(&self, keys: &KeySpan) -> u64 {
        self.intervals(keys).map(|(_, bytes)| bytes).sum()
    }

    /// Iterates over the intervals between the marks in a range: the end key and size of each.
    pub(in crate::engine::lsm) fn intervals<'a>(
        &'a self,
        keys: &KeySpan,
    ) -> impl Iterator<Item = (&'a Bytes, u64)> + use<'a> {
        let before = |end| self.0.partition_point(|(key, _)| key < end);
        let marks = self.0.get(before(&keys.start)..before(&keys.end));
        let pairs = marks.unwrap_or_default().windows(2);
        pairs.map(|pair| (&pair[1].0, pair[1].1 - pair[0].1))
    }
}

/// Collects the [`Outline`] of a table that is being written.
pub(in crate::engine::lsm) struct OutlineBuilder {
    marks: Vec<(Bytes, u64)>,
    interval_bytes: u64,
    entries: u64,
    tombstones: u64,
}

impl OutlineBuilder {
    pub(in crate::engine::lsm) const fn new(table_bytes: u64) -> Self {
        Self {
            marks: Vec::new(),
            interval_bytes: table_bytes / MARKS_PER_TABLE,
            entries: 0,
            tombstones: 0,
        }
    }

    /// Notes the next entry, which follows `before_bytes` of others.
    pub(in crate::engine::lsm) fn add(
        &mut self,
        key: &[u8],
        is_tombstone: bool,
        before_bytes: u64,
    ) {
        let is_due = |(_, marked): &(Bytes, u64)| before_bytes - marked >= self.interval_bytes;
        if self.marks.last().is_none_or(is_due) {
            self.marks.push((Bytes::copy_from_slice(key), before_bytes));
        }
        self.entries += 1;
        self.tombstones += u64::from(is_tombstone);
    }

    pub(in crate::engine::lsm) fn finish(mut self, last_key: &[u8], bytes: u64) -> Outline {
        if self.tombstones * ENTRIES_PER_TOMBSTONE_MIN > self.entries {
            return Outline::default();
        }
        self.marks.push((Bytes::copy_from_slice(last_key), bytes));
        self.marks.shrink_to_fit();
        Outline(self.marks)
    }
}
