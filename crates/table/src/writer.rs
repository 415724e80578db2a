//! Writes a table in one pass.

use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;

use crate::block::{CHECKSUM_BYTES, Extent, checksum};
use crate::compression::{Compression, Compressor, Dictionary, Value};
use crate::data::{self, FIRST_DICTIONARY, PLAIN, TOMBSTONE};
use crate::filter::{self, HashedKey};
use crate::index::IndexBuilder;

/// The size that a data block exceeds only for a single entry. Reading 2 KiB from the page cache
/// costs a quarter more than 1 KiB, and halves the index.
const BLOCK_BYTES: usize = 2 << 10;
/// The block size as a multiple of the length of its first key, for long keys. A block and the
/// index both repeat that key.
const BLOCK_KEYS: usize = 16;
/// The data blocks of one index leaf, which then has about ten CPU cache lines.
const LEAF_BLOCKS: usize = 64;
/// The dictionaries that a table takes over with values of other tables. Values with further ones
/// are compressed again, so that old dictionaries do not accumulate. The limit grows with the
/// store's current dictionaries, because each kind of documents has its own old ones.
const ADOPTED_DICTIONARIES_MIN: usize = 8;
const ADOPTED_PER_CURRENT_DICTIONARY: usize = 3;
/// All dictionaries of a table. This leaves room for the current ones and their successors.
const DICTIONARIES_MAX: usize = 80;
/// The unit of writes. Aligned ones let the kernel cache the file in large folios, which it finds
/// faster.
const WRITE_BYTES: usize = 256 << 10;

/// A table that is being written.
pub struct Writer<'a> {
    output: Output<'a>,
    compressor: Compressor<'a>,
    blocks: DataBlocks,
    dictionaries: Vec<Arc<Dictionary>>,
}

impl<'a> Writer<'a> {
    /// Starts a table in an empty file, which is synced after each `unsynced_bytes_max`.
    #[must_use]
    pub fn new(
        file: &'a File,
        table_id: u64,
        compression: &'a Compression,
        unsynced_bytes_max: u64,
    ) -> Self {
        let output = Output {
            file,
            table_id,
            pending: Vec::new(),
            written_bytes: 0,
            block_start: 0,
            synced_bytes: 0,
            unsynced_bytes_max,
        };
        Self {
            output,
            compressor: Compressor::new(compression),
            blocks: DataBlocks::default(),
            dictionaries: Vec::new(),
        }
    }

    /// Makes the writer compress only a sample of the plain values, to save CPU time.
    pub const fn defer_compression(&mut self) {
        self.compressor.is_deferring = true;
    }

    /// Returns the size of the values that were left plain although their sample compressed well.
    #[must_use]
    pub const fn deferred_bytes(&self) -> u64 {
        self.compressor.deferred_bytes
    }

    /// Appends an entry. A `value` of `None` is a tombstone.
    ///
    /// # Errors
    /// Those of the disk. Also fails if the key is empty, exceeds 65,535 bytes or is not above the
    /// previous one, or if the table exceeds 4 GiB.
    pub fn add(&mut self, key: &[u8], value: Option<Value<'_>>) -> io::Result<()> {
        let mut add = |kind, stored: &[u8]| self.blocks.add(&mut self.output, key, kind, stored);
        let Some(value) = value else {
            return add(TOMBSTONE, &[]);
        };
        let decoded;
        let plain = if let Some(dictionary) = value.dictionary {
            let count_max = || {
                let current = self.compressor.shared.current_dictionaries();
                ADOPTED_DICTIONARIES_MIN.max(ADOPTED_PER_CURRENT_DICTIONARY * current)
            };
            if let Some(kind) = kind_of(&mut self.dictionaries, dictionary, count_max) {
                return add(kind, value.stored);
            }
            decoded = value.decode()?;
            &decoded
        } else {
            value.stored
        };
        let was_compressed = value.dictionary.is_some();
        if let Some((stored, dictionary)) = self.compressor.compress(plain, was_compressed)?
            && let Some(kind) = kind_of(&mut self.dictionaries, &dictionary, || DICTIONARIES_MAX)
        {
            return add(kind, stored);
        }
        add(PLAIN, plain)
    }

    /// Completes and syncs the file, which needs at least one entry.
    ///
    /// # Errors
    /// Those of [`Self::add`].
    pub fn finish(mut self) -> io::Result<()> {
        let (output, blocks) = (&mut self.output, &mut self.blocks);
        if blocks.hashes.is_empty() {
            return Err(invalid_input("a table needs at least one entry"));
        }
        blocks.end_block(output)?;
        blocks.leaves.extend(blocks.leaf.take());
        let filter_start = output.block_start;
        let filter = filter::build(&blocks.hashes);
        for page in filter.as_bytes().chunks(filter::PAGE_BYTES) {
            output.write_block(page)?;
        }
        let (leaves_start, mut root) = (output.block_start, IndexBuilder::default());
        for (key, leaf) in blocks.leaves.drain(..) {
            root.add(key, output.write_block(&leaf)?);
        }
        let root = output.write_block(&root.take().unwrap_or_default().1)?;
        for dictionary in &self.dictionaries {
            let length = dictionary.bytes.len() as u32;
            output.pending.extend_from_slice(&length.to_le_bytes());
            output.pending.extend_from_slice(&dictionary.bytes);
        }
        let dictionaries = output.end_block()?;
        let footer = [filter_start, leaves_start, root.start, dictionaries.start];
        let footer = footer.map(|offset| (offset as u32).to_le_bytes());
        output.write_block(footer.as_flattened())?;
        output.write(output.pending.len())?;
        output.file.sync_all()
    }
}

/// Returns the kind of the entries that need `dictionary`. Adds it to a table's dictionaries if
/// they are fewer than `count_max`.
fn kind_of(
    dictionaries: &mut Vec<Arc<Dictionary>>,
    dictionary: &Arc<Dictionary>,
    count_max: impl FnOnce() -> usize,
) -> Option<u8> {
    let is_same = |known: &Arc<Dictionary>| Arc::ptr_eq(known, dictionary);
    let no = match dictionaries.iter().position(is_same) {
        Some(no) => no,
        None if dictionary.is_retired() || dictionaries.len() >= count_max() => return None,
        None => {
            dictionaries.push(Arc::clone(dictionary));
            dictionaries.len() - 1
        }
    };
    Some(FIRST_DICTIONARY + no as u8)
}

fn invalid_input(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

/// The data blocks so far, and what their filter and index need.
#[derive(Default)]
struct DataBlocks {
    last_key: Vec<u8>,
    /// The current block's key in the index, and the size at which it ends.
    block_key: Vec<u8>,
    block_bytes_max: usize,
    block_entries: usize,
    hashes: Vec<u64>,
    leaf: IndexBuilder,
    /// The first key and the contents of each complete leaf.
    leaves: Vec<(Vec<u8>, Vec<u8>)>,
}

impl DataBlocks {
    fn add(
        &mut self,
        output: &mut Output<'_>,
        key: &[u8],
        kind: u8,
        value: &[u8],
    ) -> io::Result<()> {
        let mut shared = data::shared_bytes(&self.last_key, key);
        if key.get(shared) <= self.last_key.get(shared) {
            return Err(invalid_input("the keys of a table are out of order"));
        }
        if key.len() > data::KEY_BYTES_MAX {
            return Err(invalid_input("a key of a table is too long"));
        }
        // Ending the block first keeps a large value out of the reads of its small neighbors.
        if output.block_bytes() + key.len() - shared + value.len() > self.block_bytes_max
            || self.block_entries == data::BLOCK_ENTRIES_MAX
        {
            self.end_block(output)?;
            self.block_key = key[..=shared].to_vec();
            self.block_bytes_max = BLOCK_BYTES.max(BLOCK_KEYS * key.len());
            (self.block_entries, shared) = (0, 0);
        }
        data::put_entry(&mut output.pending, kind, shared, key, value);
        self.block_entries += 1;
        self.hashes.push(HashedKey::new(key).hash);
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    fn end_block(&mut self, output: &mut Output<'_>) -> io::Result<()> {
        if output.block_bytes() > 0 {
            let key = std::mem::take(&mut self.block_key);
            self.leaf.add(key, output.end_block()?);
        }
        if self.leaf.len() == LEAF_BLOCKS {
            self.leaves.extend(self.leaf.take());
        }
        Ok(())
    }
}

/// The file, with the bytes that are not written yet.
struct Output<'a> {
    file: &'a File,
    table_id: u64,
    /// Complete blocks, followed by the contents of the current one.
    pending: Vec<u8>,
    written_bytes: usize,
    /// The offset of the current block in the file.
    block_start: usize,
    synced_bytes: usize,
    unsynced_bytes_max: u64,
}

impl Output<'_> {
    const fn block_bytes(&self) -> usize {
        self.written_bytes + self.pending.len() - self.block_start
    }

    fn write_block(&mut self, contents: &[u8]) -> io::Result<Extent> {
        self.pending.extend_from_slice(contents);
        self.end_block()
    }

    fn end_block(&mut self) -> io::Result<Extent> {
        let contents = &self.pending[self.block_start - self.written_bytes..];
        let extent = self.block_start..self.block_start + contents.len() + CHECKSUM_BYTES;
        if u32::try_from(extent.end).is_err() {
            return Err(invalid_input("a table cannot exceed 4 GiB"));
        }
        let checksum = checksum(self.table_id, extent.start, contents);
        self.pending.extend_from_slice(&checksum);
        self.block_start = extent.end;
        if self.pending.len() >= WRITE_BYTES {
            self.write(self.pending.len() / WRITE_BYTES * WRITE_BYTES)?;
        }
        Ok(extent)
    }

    /// Writes the first `bytes` of the pending ones.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        self.file.write_all(&self.pending[..bytes])?;
        self.written_bytes += bytes;
        self.pending.drain(..bytes);
        if (self.written_bytes - self.synced_bytes) as u64 >= self.unsynced_bytes_max {
            self.synced_bytes = self.written_bytes;
            self.file.sync_data()?;
        }
        Ok(())
    }
}
