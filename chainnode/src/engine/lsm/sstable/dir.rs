//! The directory of a store's tables: writing new ones, noticing changes to their files, and
//! removing them.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: creates, inspects and removes the engine's files"
)]

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use catena_proto::config::key_after;
use catena_table as table;
use catena_table::{Compression, Value};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use xxhash_rust::xxh3::xxh3_64;

use super::compressors::Compressors;
use super::{Format, SsTable, TableInfo, entry_bytes};
use super::{Outline, OutlineBuilder};
use crate::engine::EngineOptions;
use crate::engine::lsm::error::Error;
use crate::engine::lsm::keys::{KeySpan, SAMPLE};
use crate::engine::migrate::table as legacy;

#[cfg(any(test, feature = "testing"))]
use crate::engine::migrate::test_tables;

/// Divisor of a table's target size. A table below that size also takes the byte sample's entries;
/// a larger one ends before them.
const BEFORE_SAMPLE_DIVISOR: u64 = 8;
/// Divisor of a table's size. Fewer compressible bytes than that are not worth a rewrite.
const DEFERRED_DIVISOR: u64 = 8;
/// Divisor of the limit on open files that gives the tables' share. Connections take most of the rest.
const FILES_DIVISOR: u64 = 16;

/// Parameters of a new table.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine::lsm) struct TableOptions {
    /// Target size of the table without compression, in bytes.
    pub(in crate::engine::lsm) bytes_max: u64,
    /// Bytes between two fsyncs. Each fsync of the log waits for all earlier writes to the disk.
    pub(in crate::engine::lsm) unsynced_bytes_max: u64,
    /// True to leave compression to a later rewrite.
    pub(in crate::engine::lsm) defers_compression: bool,
    /// Further threads that compress the values.
    pub(in crate::engine::lsm) compression_threads: usize,
}

/// The directory of a store's tables, and the state that they share.
pub(in crate::engine::lsm) struct TableDir {
    path: PathBuf,
    pub(in crate::engine::lsm) compression: Compression,
    pub(in crate::engine::lsm) legacy_cache: legacy::BlockCache,
    /// Each open table holds a clone.
    pub(in crate::engine::lsm) open_token: Arc<()>,
    /// Each table that keeps its file open holds a clone.
    descriptor_token: Arc<()>,
    compression_wait: Mutex<Duration>,
}

impl TableDir {
    pub(in crate::engine::lsm) fn new(path: &Path, options: EngineOptions) -> Self {
        Self {
            path: path.to_owned(),
            compression: Compression::default(),
            legacy_cache: legacy::BlockCache::new(options),
            open_token: Arc::default(),
            descriptor_token: Arc::default(),
            compression_wait: Mutex::default(),
        }
    }

    /// Returns the longest time for which a compression thread has waited for a core, among those
    /// that have ended since the last call.
    pub(in crate::engine::lsm) fn take_compression_wait(&self) -> Duration {
        std::mem::take(&mut self.compression_wait.lock())
    }

    /// Returns the number of open tables, including those that only a snapshot still uses.
    pub(in crate::engine::lsm) fn open_tables(&self) -> usize {
        Arc::strong_count(&self.open_token) - 1
    }

    /// Returns the permit for one more table to keep its file open, unless tables have their share of
    /// the process's descriptors.
    pub(super) fn take_descriptor(&self) -> Option<Arc<()>> {
        let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let has_room =
            Arc::strong_count(&self.descriptor_token) as u64 <= files_max / FILES_DIVISOR;
        has_room.then(|| Arc::clone(&self.descriptor_token))
    }

    pub(in crate::engine::lsm) fn path(&self) -> &Path {
        &self.path
    }

    fn table_path(&self, id: u64) -> PathBuf {
        self.path.join(table_name(id))
    }

    /// Returns the ids of all tables on disk, including those that no manifest names.
    pub(in crate::engine::lsm) fn list(&self) -> io::Result<Vec<u64>> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let name = name.to_str().filter(|name| name.len() == 16);
            ids.extend(name.and_then(|name| u64::from_str_radix(name, 16).ok()));
        }
        Ok(ids)
    }

    /// Removes a table that is not open.
    pub(in crate::engine::lsm) fn remove(&self, id: u64) -> io::Result<()> {
        remove_table(&self.table_path(id))
    }

    /// Gives a table a second name in the directory `other`.
    pub(in crate::engine::lsm) fn link(&self, id: u64, other: &Path) -> io::Result<()> {
        link_table(&self.table_path(id), &other.join(table_name(id)))
    }

    /// Opens a table of the manifest.
    pub(in crate::engine::lsm) fn open(&self, info: TableInfo) -> Result<SsTable, Error> {
        SsTable::open(self, info, TableFiles::new(self.table_path(info.id), false))
    }

    /// Writes a durable table with the entries that `fill` adds, at least one, and returns it with
    /// the range of its keys. Dropping the table removes it, until [`SsTable::set_obsolete`] clears
    /// that flag.
    pub(in crate::engine::lsm) fn write(
        &self,
        options: TableOptions,
        fill: impl FnOnce(&mut TableWriter<'_>) -> Result<(), Error>,
    ) -> Result<(SsTable, KeySpan), Error> {
        let id = getrandom::u64().map_err(|why| Error::Disk(io::Error::other(why.to_string())))?;
        let files = TableFiles::new(self.table_path(id), true);
        let (keys, outline, format) = std::thread::scope(|scope| {
            let (count, wait) = (options.compression_threads, &self.compression_wait);
            let compressors = Compressors::start(scope, count, &self.compression, wait);
            self.write_file(&files.path, id, options, compressors, fill)
        })?;
        #[cfg(any(test, feature = "testing"))]
        let format = if test_tables::are_used_in(&self.path) {
            let metadata_checksum = test_tables::replace(&files.path, id)?;
            Format::Legacy { metadata_checksum }
        } else {
            format
        };
        let bytes = files.bytes()?;
        let mut table = SsTable::open(self, TableInfo { id, bytes, format }, files)?;
        if let Some(why) = table.fault() {
            return Err(Error::Corrupt(why));
        }
        table.outline = outline;
        Ok((table, keys))
    }

    fn write_file(
        &self,
        path: &Path,
        id: u64,
        options: TableOptions,
        compressors: Compressors,
        fill: impl FnOnce(&mut TableWriter<'_>) -> Result<(), Error>,
    ) -> Result<(KeySpan, Outline, Format), Error> {
        let file = File::create_new(path)?;
        let mut writer = TableWriter {
            table: table::Writer::new(&file, id, &self.compression, options.unsynced_bytes_max),
            compressors,
            bytes_max: options.bytes_max,
            first: Bytes::new(),
            last: Vec::new(),
            outline: OutlineBuilder::new(options.bytes_max),
            bytes: 0,
        };
        if options.defers_compression {
            writer.table.defer_compression();
        }
        fill(&mut writer)?;
        writer.compressors.finish(&mut writer.table)?;
        let format = Format::Current {
            plain_bytes: writer.bytes,
            is_deferred: writer.table.deferred_bytes() > writer.bytes / DEFERRED_DIVISOR,
        };
        writer.table.finish()?;
        let outline = writer.outline.finish(&writer.last, writer.bytes);
        Ok((writer.first..key_after(&writer.last), outline, format))
    }
}

fn table_name(id: u64) -> String {
    format!("{id:016x}")
}

/// A table that is being written.
pub(in crate::engine::lsm) struct TableWriter<'a> {
    table: table::Writer<'a>,
    compressors: Compressors,
    bytes_max: u64,
    first: Bytes,
    last: Vec<u8>,
    outline: OutlineBuilder,
    bytes: u64,
}

impl TableWriter<'_> {
    /// Appends an entry; a `value` of `None` is a tombstone. Keys must ascend.
    pub(in crate::engine::lsm) fn add(
        &mut self,
        key: &[u8],
        value: Option<Value<'_>>,
    ) -> Result<(), Error> {
        if key <= &self.last[..] {
            let why = "the keys of a table are out of order";
            return Err(Error::Corrupt(why.into()));
        }
        if self.bytes == 0 {
            self.first = Bytes::copy_from_slice(key);
        }
        key.clone_into(&mut self.last);
        self.compressors.add(&mut self.table, key, value)?;
        self.outline.add(key, value.is_none(), self.bytes);
        self.bytes += entry_bytes(key, value.map_or(0, Value::plain_bytes));
        Ok(())
    }

    /// Returns the size of the entries so far, without compression.
    pub(in crate::engine::lsm) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns true if the next key, which starts with `prefix`, should go into this table.
    ///
    /// A large table ends before the byte sample's entries. Those few entries sort last, and would
    /// keep the whole table on disk until the end of a compaction.
    pub(in crate::engine::lsm) fn has_room_for(&self, prefix: u8) -> bool {
        let starts_sample = prefix == SAMPLE && self.last.first() != Some(&SAMPLE);
        let part = if starts_sample {
            BEFORE_SAMPLE_DIVISOR
        } else {
            1
        };
        self.bytes == 0 || self.bytes < self.bytes_max / part
    }
}

/// A table's path, removed on drop if the table is obsolete.
///
/// A table is one file, or a directory in the legacy format. An open table reads through its
/// descriptor, and so does not notice a lost file by itself.
pub(super) struct TableFiles {
    pub(super) path: PathBuf,
    is_obsolete: AtomicBool,
}

/// A hash of the names, inodes, lengths and modification times of a table's files. It changes when
/// a file is removed, replaced or written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl TableFiles {
    pub(super) const fn new(path: PathBuf, is_obsolete: bool) -> Self {
        let is_obsolete = AtomicBool::new(is_obsolete);
        Self { path, is_obsolete }
    }

    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.is_obsolete.store(is_obsolete, Ordering::SeqCst);
    }

    /// Returns the total size of the files, in bytes.
    pub(super) fn bytes(&self) -> io::Result<u64> {
        let files = files_at(&self.path)?;
        Ok(files.iter().map(|(_, file)| file.len()).sum())
    }

    /// Returns the current fingerprint; the default one if the table is missing.
    pub(super) fn fingerprint(&self) -> io::Result<Fingerprint> {
        let files = match files_at(&self.path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files?,
        };
        let hashes = files.iter().map(|(path, file)| {
            let name = xxh3_64(path.as_os_str().as_encoded_bytes());
            let (seconds, nanoseconds) = (file.mtime() as u64, file.mtime_nsec() as u64);
            let numbers = [name, file.ino(), file.len(), seconds, nanoseconds];
            xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
        });
        Ok(Fingerprint(hashes.fold(0, u64::wrapping_add)))
    }
}

impl Drop for TableFiles {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut()
            && let Err(why) = remove_table(&self.path)
            && why.kind() != io::ErrorKind::NotFound
        {
            let path = self.path.display();
            tracing::warn!(%why, %path, "cannot remove an obsolete table; the next start retries");
        }
    }
}

pub(super) fn remove_table(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

/// Links the files of a table, or copies them on a file system without hard links.
pub(super) fn link_table(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from)?.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            link_table(&from.join(&name), &to.join(&name))?;
        }
    } else if fs::hard_link(from, to).is_ok() {
        return Ok(());
    } else {
        io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
    }
    File::open(to)?.sync_all()
}

/// Returns the file at `path`, or all files under it.
fn files_at(path: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let found = fs::symlink_metadata(path)?;
    if !found.is_dir() {
        return Ok(vec![(path.to_owned(), found)]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        files.extend(files_at(&entry?.path())?);
    }
    Ok(files)
}
