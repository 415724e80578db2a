//! Reads the entries of a key range in either direction, without an allocation for each.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use crate::block::{Extent, corrupt};
use crate::compression::Value;
use crate::data;
use crate::index::Index;
use crate::reader::Table;

/// The first read of a cursor takes one block, since many scans are short. Each further one takes
/// this many times more, up to the maximum.
const READ_FACTOR: usize = 3;
const READ_BYTES_MAX: usize = 128 << 10;

/// An entry of the current block.
struct Entry {
    kind: u8,
    /// The positions in [`Cursor::keys`] and [`Cursor::chunk`].
    key: Range<usize>,
    value: Range<usize>,
}

/// A position in a key range of a table.
pub struct Cursor<'a> {
    table: &'a Table,
    start: Bytes,
    end: Option<Bytes>,
    reverse: bool,
    /// The numbers of the leaves, of the current leaf's blocks, and of the current block's entries
    /// that are still ahead. The leaves are `None` before the first step.
    leaves: Option<Range<usize>>,
    blocks: Range<usize>,
    ahead: Range<usize>,
    leaf: Vec<u8>,
    /// Consecutive blocks, not verified yet, and their place in the file.
    chunk: Vec<u8>,
    chunk_extent: Extent,
    keys: Vec<u8>,
    entries: Vec<Entry>,
    current: usize,
}

impl<'a> Cursor<'a> {
    /// Creates a cursor before the first entry of `start..end`, or after its last if `reverse`.
    #[must_use]
    pub fn new(table: &'a Table, start: Bytes, end: Option<Bytes>, reverse: bool) -> Self {
        Self {
            table,
            start,
            end,
            reverse,
            leaves: None,
            blocks: 0..0,
            ahead: 0..0,
            leaf: Vec::new(),
            chunk: Vec::new(),
            chunk_extent: 0..0,
            keys: Vec::new(),
            entries: Vec::new(),
            current: 0,
        }
    }

    /// Returns the current key. The last call of [`Self::advance`] must have returned true.
    #[inline]
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.keys[self.entries[self.current].key.clone()]
    }

    /// Returns the current value, or `None` for a tombstone.
    #[inline]
    #[must_use]
    pub fn value(&self) -> Option<Value<'_>> {
        let Entry { kind, value, .. } = &self.entries[self.current];
        self.table.value(*kind, &self.chunk[value.clone()])
    }

    /// Moves to the next entry. Returns false at the end of the range.
    ///
    /// # Errors
    /// Those of the disk, and corruption. The cursor then has no current entry, and the next call
    /// continues after the data block or index leaf that has failed.
    #[inline]
    pub fn advance(&mut self) -> io::Result<bool> {
        loop {
            if let Some(no) = next(&mut self.ahead, self.reverse) {
                self.current = no;
                return Ok(true);
            }
            let Some(block) = self.next_block()? else {
                return Ok(false);
            };
            self.read_block(&block)?;
        }
    }

    /// Returns the children of an index block that can have keys of the range.
    fn children(&self, index: &Index<'_>) -> Range<usize> {
        let end = self.end.as_ref();
        index.find(&self.start)..end.map_or(index.len(), |end| index.find(end) + 1)
    }

    fn next_block(&mut self) -> io::Result<Option<Extent>> {
        loop {
            if let Some(no) = next(&mut self.blocks, self.reverse) {
                return Ok(Some(Index::parse(&self.leaf)?.child(no)));
            }
            let root = self.table.root()?;
            let mut leaves = self.leaves.take().unwrap_or_else(|| self.children(&root));
            let no = next(&mut leaves, self.reverse);
            self.leaves = Some(leaves);
            let Some(no) = no else { return Ok(None) };
            self.leaf = self
                .table
                .with_leaf(&root.child(no), &mut vec![], <[u8]>::to_vec)?;
            self.blocks = self.children(&Index::parse(&self.leaf)?);
        }
    }

    fn read_block(&mut self, block: &Extent) -> io::Result<()> {
        let (file, data_end) = (&self.table.file, self.table.footer.filter.start);
        if block.is_empty() || block.end > data_end {
            return Err(corrupt("the index names an invalid block"));
        }
        if block.start < self.chunk_extent.start || block.end > self.chunk_extent.end {
            let bytes = (READ_FACTOR * self.chunk_extent.len()).min(READ_BYTES_MAX);
            let bytes = bytes.max(block.len());
            self.chunk_extent = if self.reverse {
                block.end.saturating_sub(bytes)..block.end
            } else {
                block.start..data_end.min(block.start + bytes)
            };
            file.read_raw(&self.chunk_extent, &mut self.chunk)?;
        }
        let base = block.start - self.chunk_extent.start;
        let contents = file.verify(block.start, &self.chunk[base..base + block.len()])?;
        self.keys.clear();
        self.entries.clear();
        let (mut offset, mut key) = (0, 0..0);
        while offset < contents.len() {
            let entry = data::Entry::at(contents, offset)?;
            self.table.check_kind(entry.kind)?;
            if entry.shared > key.len()
                || entry.shared + entry.suffix.len() > data::KEY_BYTES_MAX
                || self.entries.len() == data::BLOCK_ENTRIES_MAX
            {
                return Err(data::invalid_entry());
            }
            self.keys
                .extend_from_within(key.start..key.start + entry.shared);
            self.keys.extend_from_slice(entry.suffix);
            (offset, key) = (entry.value.end, key.end..self.keys.len());
            self.entries.push(Entry {
                kind: entry.kind,
                key: key.clone(),
                value: base + entry.value.start..base + entry.value.end,
            });
        }
        let before = |bound: &[u8]| {
            self.entries
                .partition_point(|entry| &self.keys[entry.key.clone()] < bound)
        };
        self.ahead = before(&self.start)..self.end.as_deref().map_or(self.entries.len(), before);
        Ok(())
    }
}

fn next(numbers: &mut Range<usize>, reverse: bool) -> Option<usize> {
    if reverse {
        numbers.next_back()
    } else {
        numbers.next()
    }
}
