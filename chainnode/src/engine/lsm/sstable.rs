//! Immutable sorted tables. Each is an `lsm-tree` tree in a directory of its own, filled by a
//! single ingestion; the library provides the file format, checksums, filters and block cache.
//!
//! Every value starts with a four-byte tag: 31 bits of the table's random id, and one bit that
//! marks a tombstone. The id exposes a valid block of another table in this one's file. The
//! library's own tombstones are not used, because its iterators skip them without a bound.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: creates, syncs and removes the engine's files"
)]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use catena_proto::config::key_after;
use lsm_tree::config::{BlockSizePolicy, PartitioningPolicy, PinningPolicy};
use lsm_tree::{AbstractTree, AnyIngestion, AnyTree, Cache, Config, Guard};
use lsm_tree::{SeqNo, SequenceNumberCounter, Slice};
use xxhash_rust::xxh3::xxh3_64;

use super::super::{EngineOptions, open};
use super::error::Error;
use super::keys::{KeySpan, SAMPLE};

const TAG_BYTES: usize = 4;
const TOMBSTONE: u32 = 1;
/// Space that an entry takes beyond its key and value: tag, lengths and filter bits.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 10;
/// Minimum size of a data block, in bytes. An uncached point read loads one block.
const BLOCK_BYTES_MIN: u64 = 4 << 10;
/// Minimum size of a data block, as a multiple of the mean key length. The index repeats one key of
/// each block, so long keys need larger blocks.
const BLOCK_KEYS_MIN: u64 = 16;
/// Divisor of a table's target size. A table below that size also takes the byte sample's entries;
/// a larger one ends before them.
const BEFORE_SAMPLE_DIVISOR: u64 = 8;
/// Divisor of the block cache's size that gives its memory for pinned (unpartitioned) filters and
/// indexes, which save a point read two cache lookups for each run.
const PINNED_DIVISOR: u64 = 8;
/// Divisor of the row cache's size that gives the memory which further ones may borrow from it.
/// Beyond that, tables get partitioned filters and indexes, which live in the block cache.
const BORROWED_DIVISOR: u64 = 3;
/// Largest value, in bytes, that a read copies out of its block. Up to this size a copy costs no
/// more than a reference to the block.
const COPIED_BYTES_MAX: usize = 1024;

/// The manifest's record of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableInfo {
    /// The table's random id, which is also the name of its directory.
    pub(super) id: u64,
    /// Size of the table's files, in bytes.
    pub(super) bytes: u64,
    /// Mean length of the table's keys, in bytes.
    pub(super) key_bytes_mean: u64,
    /// See [`metadata_checksum`].
    pub(super) metadata_checksum: u64,
}

/// Parameters of a new table.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableOptions {
    /// Target size of the table, in bytes.
    pub(super) bytes_max: u64,
    /// Expected mean length of the keys.
    pub(super) key_bytes_mean: u64,
    /// Bytes between two fsyncs. Each fsync of the log waits for all earlier writes to the disk.
    pub(super) unsynced_bytes_max: u64,
}

/// The directory of a store's tables, and the block cache that they share.
pub(super) struct TableDir {
    path: PathBuf,
    cache: Arc<Cache>,
    /// A block cache of size zero, used by flushes and compactions so that they do not evict
    /// the blocks that reads need.
    no_cache: Arc<Cache>,
    /// Memory of the open tables' filters and indexes outside the cache, and its limit.
    pinned_bytes: Arc<AtomicU64>,
    pinned_bytes_max: u64,
    /// The part of that memory which comes from the block cache.
    own_pinned_bytes: u64,
}

impl TableDir {
    pub(super) fn new(path: &Path, options: EngineOptions) -> Self {
        let own_pinned_bytes = options.cache_bytes / PINNED_DIVISOR;
        let cache_bytes = options.cache_bytes - own_pinned_bytes;
        Self {
            path: path.to_owned(),
            cache: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            no_cache: Arc::new(Cache::with_capacity_bytes(0)),
            pinned_bytes: Arc::default(),
            pinned_bytes_max: own_pinned_bytes + options.row_cache_bytes / BORROWED_DIVISOR,
            own_pinned_bytes,
        }
    }

    /// Returns the memory that pinned filters and indexes take from the row cache.
    pub(super) fn borrowed_bytes(&self) -> u64 {
        let pinned = self.pinned_bytes.load(Ordering::Relaxed);
        pinned.saturating_sub(self.own_pinned_bytes)
    }

    fn may_pin(&self) -> bool {
        self.pinned_bytes.load(Ordering::Relaxed) < self.pinned_bytes_max
    }

    /// Opens a table's tree for reads, and accounts for the memory of its pinned filter and index.
    fn open_tree(&self, path: &Path, pins: bool) -> Result<(AnyTree, Pinned), Error> {
        let tree = config(path, &self.cache, pins).open()?;
        let bytes = (tree.pinned_filter_size() + tree.pinned_block_index_size()) as u64;
        self.pinned_bytes.fetch_add(bytes, Ordering::Relaxed);
        let total = Arc::clone(&self.pinned_bytes);
        Ok((tree, Pinned { bytes, total }))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn table_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("{id:016x}"))
    }

    /// Returns the ids of all tables on disk, including those that no manifest names.
    pub(super) fn list(&self) -> io::Result<Vec<u64>> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let name = name.to_str().filter(|name| name.len() == 16);
            ids.extend(name.and_then(|name| u64::from_str_radix(name, 16).ok()));
        }
        Ok(ids)
    }

    /// Removes a table that is not open.
    pub(super) fn remove(&self, id: u64) -> io::Result<()> {
        fs::remove_dir_all(self.table_path(id))
    }

    /// Opens a table of the manifest.
    pub(super) fn open(&self, info: TableInfo) -> Result<SsTable, Error> {
        let path = self.table_path(info.id);
        let corrupt = |why: &str| Error::Corrupt(format!("table {}: {why}", path.display()));
        let named = |error| match error {
            Error::Corrupt(why) => corrupt(&why),
            other => other,
        };
        if metadata_checksum(&path).map_err(|why| named(why.into()))? != info.metadata_checksum {
            return Err(corrupt("its metadata does not match the checksum"));
        }
        // The margin covers the tables that were written just below the limit.
        let pins = self.pinned_bytes.load(Ordering::Relaxed) < 2 * self.pinned_bytes_max;
        let (tree, _pinned) = self.open_tree(&path, pins).map_err(named)?;
        // A foreign file's filter would hide keys without any read of a tag. An unreadable first
        // block is left to reads, which lose only that block's rows.
        if let Some(Ok(first)) = tree.first_key_value(SeqNo::MAX, None).map(Guard::value) {
            check_tag(info.id, first).map_err(named)?;
        }
        let files = TableFiles::new(path, false);
        Ok(SsTable {
            info,
            tree,
            files,
            _pinned,
        })
    }

    /// Writes a durable table with the entries that `fill` adds, at least one, and returns it with
    /// the range of its keys. Dropping the table removes it, until [`SsTable::set_obsolete`] clears
    /// that flag.
    pub(super) fn write(
        &self,
        options: TableOptions,
        fill: impl FnOnce(&mut TableWriter<'_>) -> Result<(), Error>,
    ) -> Result<(SsTable, KeySpan), Error> {
        let id = getrandom::u64().map_err(|why| Error::Disk(io::Error::other(why.to_string())))?;
        let files = TableFiles::new(self.table_path(id), true);
        let block_bytes = (options.key_bytes_mean * BLOCK_KEYS_MIN).max(BLOCK_BYTES_MIN);
        let block_bytes = BlockSizePolicy::all(u32::try_from(block_bytes).unwrap_or(u32::MAX));
        // The cache has more and smaller shards on more CPUs, and keeps no block that exceeds a
        // shard. So a filter or index is either pinned, or split into partitions of 4 KiB.
        let pins = self.may_pin();
        let empty = config(&files.path, &self.no_cache, false)
            .data_block_size_policy(block_bytes)
            .filter_block_partitioning_policy(PartitioningPolicy::all(!pins))
            .index_block_partitioning_policy(PartitioningPolicy::all(!pins))
            .open()?;
        let mut writer = TableWriter {
            ingestion: empty.ingestion()?,
            path: &files.path,
            id,
            options,
            first: Bytes::new(),
            last: Vec::new(),
            buffer: Vec::new(),
            entries: 0,
            key_bytes: 0,
            bytes: 0,
            synced_bytes: 0,
        };
        fill(&mut writer)?;
        let keys = writer.first..key_after(&writer.last);
        let key_bytes_mean = writer.key_bytes / writer.entries.max(1);
        writer.ingestion.finish()?;
        drop(empty);
        // Opening removes the library's superseded metadata, which must not return after a crash.
        let (tree, _pinned) = self.open_tree(&files.path, pins)?;
        open::sync(&files.path)?;
        let bytes = files_in(&files.path)?.iter().map(|(len, _)| len).sum();
        let info = TableInfo {
            id,
            bytes,
            key_bytes_mean,
            metadata_checksum: metadata_checksum(&files.path)?,
        };
        Ok((
            SsTable {
                info,
                tree,
                files,
                _pinned,
            },
            keys,
        ))
    }
}

fn config(path: &Path, cache: &Arc<Cache>, pins: bool) -> Config {
    let counter = SequenceNumberCounter::default;
    Config::new(path, counter(), counter())
        .use_cache(Arc::clone(cache))
        // A shared descriptor cache would keep removed files open, and their space in use.
        .use_descriptor_table(None)
        .filter_block_pinning_policy(PinningPolicy::all(pins))
        .index_block_pinning_policy(PinningPolicy::all(pins))
}

/// A table's share of [`TableDir::pinned_bytes`].
struct Pinned {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Returns a checksum of the files at the top of a table's directory, whatever their format.
///
/// The library does not verify its metadata: with a flipped bit it opens an empty tree or aborts.
fn metadata_checksum(path: &Path) -> io::Result<u64> {
    let mut sum = 0_u64;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            sum = sum.wrapping_add(xxh3_64(&fs::read(entry.path())?));
        }
    }
    Ok(sum)
}

/// Returns the length and path of all files under `dir`.
fn files_in(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata()? {
            found if found.is_dir() => files.extend(files_in(&entry.path())?),
            found => files.push((found.len(), entry.path())),
        }
    }
    Ok(files)
}

/// A table that is being written.
pub(super) struct TableWriter<'a> {
    ingestion: AnyIngestion<'a>,
    path: &'a Path,
    id: u64,
    options: TableOptions,
    first: Bytes,
    last: Vec<u8>,
    buffer: Vec<u8>,
    entries: u64,
    key_bytes: u64,
    bytes: u64,
    synced_bytes: u64,
}

impl TableWriter<'_> {
    /// Appends an entry; a `value` of `None` is a tombstone. Keys must ascend.
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        if key <= &self.last[..] {
            return Err(out_of_order());
        }
        if self.entries == 0 {
            self.first = Bytes::copy_from_slice(key);
        }
        key.clone_into(&mut self.last);
        let tag = tag_of(self.id) | if value.is_none() { TOMBSTONE } else { 0 };
        self.buffer.clear();
        self.buffer.extend_from_slice(&tag.to_le_bytes());
        self.buffer.extend_from_slice(value.unwrap_or_default());
        self.ingestion.write(key, &self.buffer[..])?;
        self.entries += 1;
        self.key_bytes += key.len() as u64;
        self.bytes += entry_bytes(key, value);
        if self.bytes - self.synced_bytes >= self.options.unsynced_bytes_max {
            self.synced_bytes = self.bytes;
            // Only latency depends on this: the library syncs the table when it is complete.
            if let Some((_, largest)) = files_in(self.path)?.into_iter().max() {
                fs::File::open(largest)?.sync_data()?;
            }
        }
        Ok(())
    }

    /// Returns true if the next key, which starts with `prefix`, should go into this table.
    ///
    /// A large table ends before the byte sample's entries. Those few entries sort last, and would
    /// keep the whole table on disk until the end of a compaction.
    pub(super) fn has_room_for(&self, prefix: u8) -> bool {
        let starts_sample = prefix == SAMPLE && self.last.first() != Some(&SAMPLE);
        let part = if starts_sample {
            BEFORE_SAMPLE_DIVISOR
        } else {
            1
        };
        self.entries == 0 || self.bytes < self.options.bytes_max / part
    }
}

/// Returns the approximate size of an entry in a table.
pub(super) fn entry_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len)) as u64 + ENTRY_OVERHEAD_BYTES
}

/// A table's directory, removed on drop if it is obsolete.
struct TableFiles {
    path: PathBuf,
    is_obsolete: AtomicBool,
}

impl TableFiles {
    const fn new(path: PathBuf, is_obsolete: bool) -> Self {
        let is_obsolete = AtomicBool::new(is_obsolete);
        Self { path, is_obsolete }
    }
}

impl Drop for TableFiles {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut()
            && let Err(why) = fs::remove_dir_all(&self.path)
            && why.kind() != io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%why, %path, "cannot remove an obsolete table; the next start retries");
        }
    }
}

/// An open table.
pub(super) struct SsTable {
    pub(super) info: TableInfo,
    /// The table's `lsm-tree` tree. Declared before `files`, so that it is closed before they are
    /// removed.
    tree: AnyTree,
    files: TableFiles,
    _pinned: Pinned,
}

impl SsTable {
    /// Sets whether the files are removed when the last reader drops the table.
    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.files.is_obsolete.store(is_obsolete, Ordering::SeqCst);
    }

    /// Returns the entry under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let found = self.tree.get(key, SeqNo::MAX)?;
        found.map(|raw| check_tag(self.info.id, raw)).transpose()
    }

    /// Iterates over the entries of a non-empty range, through the block cache.
    pub(super) fn range(&self, keys: &KeySpan, reverse: bool) -> Cells<'static> {
        cells(&self.tree, self.info.id, keys, reverse)
    }

    /// Iterates over the entries of a non-empty range, bypassing the block cache.
    pub(super) fn range_uncached(&self, dir: &TableDir, keys: &KeySpan) -> Cells<'static> {
        match config(&self.files.path, &dir.no_cache, false).open() {
            Ok(tree) => cells(&tree, self.info.id, keys, false),
            Err(why) => Box::new(std::iter::once(Err(why.into()))),
        }
    }
}

/// Entries in key order, ascending or descending.
pub(super) type Cells<'a> = Box<dyn Iterator<Item = Result<Cell, Error>> + 'a>;

fn cells(tree: &AnyTree, id: u64, keys: &KeySpan, reverse: bool) -> Cells<'static> {
    let mut found = tree.range(&keys.start[..]..&keys.end[..], SeqNo::MAX, None);
    let mut previous: Option<Slice> = None;
    let mut check = move |(key, raw): (Slice, Slice)| {
        // A block in the wrong place of its own table has the right tag.
        match previous.replace(key.clone()) {
            Some(previous) if (previous[..] < key[..]) == reverse => Err(out_of_order()),
            _ => check_tag(id, raw).map(|value| Cell { key, value }),
        }
    };
    Box::new(std::iter::from_fn(move || {
        let next = match reverse {
            true => found.next_back(),
            false => found.next(),
        };
        Some(next?.into_inner().map_err(Error::from).and_then(&mut check))
    }))
}

fn out_of_order() -> Error {
    Error::Corrupt("the keys of a table are out of order".into())
}

const fn tag_of(id: u64) -> u32 {
    id as u32 & !TOMBSTONE
}

fn check_tag(id: u64, raw: Slice) -> Result<Value, Error> {
    match raw.first_chunk().map(|tag| u32::from_le_bytes(*tag)) {
        Some(tag) if tag & !TOMBSTONE == tag_of(id) => Ok(Value(raw)),
        _ => Err(Error::Corrupt("a block belongs to another table".into())),
    }
}

/// An entry of a table.
pub(super) struct Cell {
    /// The table key.
    pub(super) key: Slice,
    pub(super) value: Value,
}

/// A value or a tombstone, with a verified tag.
pub(super) struct Value(Slice);

impl Value {
    /// Returns the value, or `None` for a tombstone.
    pub(super) fn get(&self) -> Option<&[u8]> {
        (u32::from(self.0[0]) & TOMBSTONE == 0).then(|| &self.0[TAG_BYTES..])
    }

    /// Like [`Value::get`]; a large value shares the memory of its block.
    pub(super) fn into_bytes(self) -> Option<Bytes> {
        let value = self.get()?;
        Some(match value.len() {
            0..=COPIED_BYTES_MAX => Bytes::copy_from_slice(value),
            _ => Bytes::from_owner(self.0).slice(TAG_BYTES..),
        })
    }
}
