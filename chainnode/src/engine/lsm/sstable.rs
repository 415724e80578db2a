//! Immutable sorted tables. Each is an `lsm-tree` tree in a directory of its own, filled by a
//! single ingestion; the library provides the file format, checksums, filters and block cache.
//!
//! Every value starts with a four-byte tag: 31 bits of the table's random id, and one bit that
//! marks a tombstone. The id exposes a valid block of another table in this one's file. The
//! library's own tombstones are not used, because its iterators skip them without a bound.
//!
//! The library skips a block without the wanted keys before any tag is seen. A table therefore
//! starts with padding of a random length, so that the blocks of a file that overwrites it lie at
//! other offsets and fail their checksums.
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
use parking_lot::Mutex;

use super::super::{EngineOptions, open};
use super::error::Error;
use super::keys::{KeySpan, PADDING, SAMPLE};
use super::outline::{Outline, OutlineBuilder};
use super::row_span::RowSpan;
use super::table_files::{Stamp, TableFiles};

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
pub(super) const COPIED_BYTES_MAX: usize = 1024;

/// The manifest's record of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableInfo {
    /// The table's random id, which is also the name of its directory.
    pub(super) id: u64,
    /// Size of the table's files, in bytes.
    pub(super) bytes: u64,
    /// Mean length of the table's keys, in bytes.
    pub(super) key_bytes_mean: u64,
    /// See [`TableFiles::metadata_checksum`].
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
        let files = TableFiles::new(self.table_path(info.id), false);
        let open = || {
            let stamp = files.stamp()?;
            files.check_metadata(info.metadata_checksum)?;
            check_size(&files, info)?;
            // The margin covers the tables that were written just below the limit.
            let pins = self.pinned_bytes.load(Ordering::Relaxed) < 2 * self.pinned_bytes_max;
            let (tree, pinned) = self.open_tree(&files.path, pins)?;
            check_owner(&tree, info.id)?;
            Ok((tree, pinned, stamp))
        };
        let (tree, pinned, stamp) = open().map_err(|why| in_table(&files, why))?;
        Ok(SsTable::new(info, tree, files, pinned, stamp))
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
        let padding_bytes = block_bytes + (id >> 32) % BLOCK_BYTES_MIN;
        let block_bytes = BlockSizePolicy::all(u32::try_from(block_bytes).unwrap_or(u32::MAX));
        // The cache has more and smaller shards on more CPUs, and keeps no block that exceeds a
        // shard. So a filter or index is either pinned, or split into partitions of 4 KiB.
        let pins = self.may_pin();
        let empty = config(&files.path, &self.no_cache, false)
            .data_block_size_policy(block_bytes)
            .filter_block_partitioning_policy(PartitioningPolicy::all(!pins))
            .index_block_partitioning_policy(PartitioningPolicy::all(!pins))
            .open()?;
        let mut ingestion = empty.ingestion()?;
        let mut padding = tag_of(id).to_le_bytes().to_vec();
        padding.resize(padding_bytes as usize, 0);
        ingestion.write(PADDING, padding)?;
        let mut writer = TableWriter {
            ingestion,
            files: &files,
            id,
            options,
            first: Bytes::new(),
            last: Vec::new(),
            buffer: Vec::new(),
            outline: OutlineBuilder::new(options.bytes_max),
            entries: 0,
            key_bytes: 0,
            bytes: 0,
            synced_bytes: 0,
        };
        fill(&mut writer)?;
        let keys = writer.first..key_after(&writer.last);
        let key_bytes_mean = writer.key_bytes / writer.entries.max(1);
        let entries = writer.entries;
        let outline = writer.outline.finish(&writer.last, writer.bytes);
        writer.ingestion.finish()?;
        drop(empty);
        // Opening removes the library's superseded metadata, which must not return after a crash.
        let (tree, pinned) = self.open_tree(&files.path, pins)?;
        check_entries(&tree, entries as usize + 1).map_err(|why| in_table(&files, why))?;
        open::sync(&files.path)?;
        let stamp = files.stamp()?;
        let info = TableInfo {
            id,
            bytes: files.bytes()?,
            key_bytes_mean,
            metadata_checksum: files.metadata_checksum()?,
        };
        let table = SsTable::new(info, tree, files, pinned, stamp);
        Ok((SsTable { outline, ..table }, keys))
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

/// Adds the table's path to a report of corruption.
fn in_table(files: &TableFiles, error: Error) -> Error {
    match error {
        Error::Corrupt(why) => Error::Corrupt(format!("table {}: {why}", files.path.display())),
        other => other,
    }
}

fn check_size(files: &TableFiles, info: TableInfo) -> Result<(), Error> {
    let (found, expected) = (files.bytes()?, info.bytes);
    if found != expected {
        let why = format!("its files have {found} bytes instead of {expected}");
        return Err(Error::Corrupt(why));
    }
    Ok(())
}

/// Checks the number of entries that the metadata of a tree's files reports.
fn check_entries(tree: &AnyTree, expected: usize) -> Result<(), Error> {
    let found = tree.approximate_len();
    if found != expected {
        let why = format!("it has {found} entries instead of {expected}");
        return Err(Error::Corrupt(why));
    }
    Ok(())
}

/// Refuses the file of another table, whose filter would hide keys without any read of a tag. If
/// the first and last block are unreadable, that is left to reads, which lose only their rows.
fn check_owner(tree: &AnyTree, id: u64) -> Result<(), Error> {
    let readable = |entry: Option<_>| entry.and_then(|entry| Guard::value(entry).ok());
    let first = readable(tree.first_key_value(SeqNo::MAX, None));
    let any = first.or_else(|| readable(tree.last_key_value(SeqNo::MAX, None)));
    any.map_or(Ok(()), |raw| check_tag(id, raw).map(drop))
}

/// A table that is being written.
pub(super) struct TableWriter<'a> {
    ingestion: AnyIngestion<'a>,
    files: &'a TableFiles,
    id: u64,
    options: TableOptions,
    first: Bytes,
    last: Vec<u8>,
    buffer: Vec<u8>,
    outline: OutlineBuilder,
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
        self.outline.add(key, value.is_none(), self.bytes);
        self.entries += 1;
        self.key_bytes += key.len() as u64;
        self.bytes += entry_bytes(key, value);
        if self.bytes - self.synced_bytes >= self.options.unsynced_bytes_max {
            self.synced_bytes = self.bytes;
            // Only latency depends on this: the library syncs the table when it is complete.
            self.files.sync_data()?;
        }
        Ok(())
    }

    /// Returns the size of the entries so far.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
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

/// The number of a compaction job.
pub(super) type JobNo = u64;

/// The result of the latest check of a table's files.
#[derive(Clone, Default)]
struct Checked {
    /// The stamp of the files before the check.
    stamp: Stamp,
    /// The job that last had their contents checked.
    job: Option<JobNo>,
    /// The corruption that was found.
    fault: Option<String>,
}

/// An open table.
pub(super) struct SsTable {
    pub(super) info: TableInfo,
    pub(super) outline: Outline,
    pub(super) rows: RowSpan,
    /// The table's `lsm-tree` tree. Declared before `files`, so that it is closed before they are
    /// removed.
    tree: AnyTree,
    files: TableFiles,
    _pinned: Pinned,
    /// The lock is never held during I/O.
    checked: Mutex<Checked>,
    /// True once the file has been that of another table. Reads are then refused, since they could
    /// miss keys. After any other fault a read is either right or fails by itself.
    is_foreign: AtomicBool,
}

impl SsTable {
    fn new(info: TableInfo, tree: AnyTree, files: TableFiles, pin: Pinned, stamp: Stamp) -> Self {
        let checked = Checked {
            stamp,
            ..Checked::default()
        };
        Self {
            info,
            outline: Outline::default(),
            rows: RowSpan::default(),
            tree,
            files,
            _pinned: pin,
            checked: Mutex::new(checked),
            is_foreign: AtomicBool::new(false),
        }
    }

    /// Sets whether the files are removed when the last reader drops the table.
    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.files.set_obsolete(is_obsolete);
    }

    /// Returns the entry under `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        if self.is_foreign.load(Ordering::Relaxed) {
            return Err(foreign_block());
        }
        let found = self.tree.get(key, SeqNo::MAX)?;
        found.map(|raw| check_tag(self.info.id, raw)).transpose()
    }

    /// Iterates over the entries of a non-empty range, through the block cache.
    pub(super) fn range(&self, keys: &KeySpan, reverse: bool) -> Cells<'static> {
        if self.is_foreign.load(Ordering::Relaxed) {
            return Box::new(std::iter::once(Err(foreign_block())));
        }
        cells(&self.tree, self.info.id, keys, reverse)
    }

    /// Iterates over the entries of a non-empty range for a compaction, bypassing the block cache.
    /// The entries are known to be complete only if [`SsTable::check`] passes afterwards.
    pub(super) fn range_uncached(
        &self,
        dir: &TableDir,
        job: JobNo,
        keys: &KeySpan,
    ) -> Cells<'static> {
        let reopen = || self.reopen(dir).map_err(|why| in_table(&self.files, why));
        match self.check(dir, Some(job)).and_then(|()| reopen()) {
            Ok(tree) => cells(&tree, self.info.id, keys, false),
            Err(why) => Box::new(std::iter::once(Err(why))),
        }
    }

    /// Returns the corruption that the latest check found, without I/O.
    pub(super) fn fault(&self) -> Option<String> {
        self.checked.lock().fault.clone()
    }

    /// Checks the files against the manifest. Reads all of them if they have changed since the last
    /// check, and once for each `job`; otherwise only lists them.
    pub(super) fn check(&self, dir: &TableDir, job: Option<JobNo>) -> Result<(), Error> {
        let (stamp, last) = (self.files.stamp(), self.checked.lock().clone());
        let stamp = match stamp.map_err(Error::from) {
            Err(Error::Corrupt(_)) => Stamp::default(),
            stamp => stamp?,
        };
        if stamp == last.stamp && (job.is_none() || job == last.job) {
            return last.fault.map_or(Ok(()), |why| Err(Error::Corrupt(why)));
        }
        let result = self.check_contents(dir);
        let result = result.map_err(|why| in_table(&self.files, why));
        let fault = match &result {
            Ok(()) => None,
            Err(Error::Corrupt(why)) => Some(why.clone()),
            Err(_) => return result,
        };
        if let Some(why) = fault.as_ref().filter(|_| last.fault.is_none()) {
            tracing::error!(why, "a table does not match the manifest");
        }
        *self.checked.lock() = Checked { stamp, job, fault };
        result
    }

    fn check_contents(&self, dir: &TableDir) -> Result<(), Error> {
        let list = self.files.check_metadata(self.info.metadata_checksum)?;
        if list.first_mismatch()?.is_none() {
            return check_size(&self.files, self.info);
        }
        // The library records a wrong checksum after a short write, as on a disk that was full for
        // a moment. The entries therefore decide.
        let tree = config(&self.files.path, &dir.no_cache, false).open()?;
        let is_own = check_owner(&tree, self.info.id);
        is_own.inspect_err(|_| self.is_foreign.store(true, Ordering::Relaxed))?;
        check_size(&self.files, self.info)?;
        let all = Bytes::new()..Bytes::from_static(&[u8::MAX]);
        let mut entries = cells(&tree, self.info.id, &all, false);
        let count = entries.try_fold(0, |count, cell| cell.map(|_| count + 1))?;
        check_entries(&self.tree, count)
    }

    /// Opens the checked files a second time, without a block cache.
    fn reopen(&self, dir: &TableDir) -> Result<AnyTree, Error> {
        let tree = config(&self.files.path, &dir.no_cache, false).open()?;
        check_entries(&tree, self.tree.approximate_len())?;
        Ok(tree)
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
        _ => Err(foreign_block()),
    }
}

fn foreign_block() -> Error {
    Error::Corrupt("a block belongs to another table".into())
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
