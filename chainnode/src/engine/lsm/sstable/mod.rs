//! An open table of either format, and the checks of its files against the manifest.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: opens the engine's files"
)]

mod compressors;
mod dir;

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use catena_table as table;
use catena_table::{Compression, HashedKey, Lookup, Part, ResidentFilter};
use parking_lot::Mutex;

use self::dir::{Fingerprint, TableFiles};
use super::cursor::TableCursor;
use super::error::Error;
use super::keys::KeySpan;
use crate::engine::migrate::table as legacy;

pub(super) use self::compressors::compression_threads;
pub(super) use self::dir::{TableDir, TableOptions};

/// Space that an entry takes beyond its key and value: lengths, index and filter bits.
const ENTRY_OVERHEAD_BYTES: u64 = 10;

/// Returns the approximate size of an entry without compression.
pub(super) const fn entry_bytes(key: &[u8], value_bytes: usize) -> u64 {
    (key.len() + value_bytes) as u64 + ENTRY_OVERHEAD_BYTES
}

/// The manifest's record of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableInfo {
    /// The table's random id, which is also its name in the directory.
    pub(super) id: u64,
    /// Size of the table's files, in bytes.
    pub(super) bytes: u64,
    pub(super) format: Format,
}

/// The format of a table, with what the manifest records for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// A file of `catena_table`, with the sum of the [`entry_bytes`] of its entries.
    /// `is_deferred` marks one that a rewrite would compress.
    Current { plain_bytes: u64, is_deferred: bool },
    /// A directory of levels 3 and 4, with its [`legacy::metadata_checksum`].
    Legacy { metadata_checksum: u64 },
}

impl TableInfo {
    /// Returns the size without compression. The compaction policy uses this size, since it knows
    /// only that of the live data.
    pub(super) const fn plain_bytes(self) -> u64 {
        match self.format {
            Format::Current { plain_bytes, .. } => plain_bytes,
            Format::Legacy { .. } => self.bytes,
        }
    }

    pub(super) const fn is_legacy(self) -> bool {
        matches!(self.format, Format::Legacy { .. })
    }

    pub(super) const fn is_deferred(self) -> bool {
        matches!(self.format, Format::Current { is_deferred, .. } if is_deferred)
    }
}

/// The number of a compaction job.
pub(super) type JobNo = u64;

/// The result of the latest check of a table's files.
#[derive(Clone, Default)]
struct Checked {
    /// The fingerprint of the files before the check.
    fingerprint: Fingerprint,
    /// The job that last had their contents checked.
    job: Option<JobNo>,
    /// The corruption that was found.
    fault: Option<String>,
}

enum Reader {
    Current(Box<table::Table>),
    Legacy(legacy::Table),
}

/// An open table.
pub(super) struct SsTable {
    pub(super) info: TableInfo,
    pub(super) outline: Outline,
    /// Declared before `files`, so that they are closed before they are removed.
    reader: Reader,
    files: TableFiles,
    /// The lock is never held during I/O.
    checked: Mutex<Checked>,
    _open_token: Arc<()>,
    _descriptor_token: Option<Arc<()>>,
}

impl SsTable {
    fn open(dir: &TableDir, info: TableInfo, files: TableFiles) -> Result<Self, Error> {
        let (path, id) = (&files.path, info.id);
        let descriptor_token = dir.take_descriptor();
        let mut fault = None;
        let mut open = || {
            let fingerprint = files.fingerprint()?;
            check_size(&files, info)?;
            let reader = match info.format {
                Format::Current { .. } => {
                    // Rows and metadata have their own checksums.
                    let (mut table, tolerated) =
                        table::Table::open_tolerantly(File::open(path)?, id, &dir.compression)?;
                    fault = tolerated;
                    if descriptor_token.is_none() {
                        table.close_file(path.clone());
                    }
                    Reader::Current(Box::new(table))
                }
                Format::Legacy { metadata_checksum } => {
                    let cache = &dir.legacy_cache;
                    Reader::Legacy(legacy::Table::open(path, id, metadata_checksum, cache)?)
                }
            };
            Ok((fingerprint, reader))
        };
        let (fingerprint, reader) = open().map_err(|why| in_table(&files, why))?;
        let checked = Checked {
            fingerprint,
            ..Checked::default()
        };
        let table = Self {
            info,
            outline: Outline::default(),
            reader,
            files,
            checked: Mutex::new(checked),
            _open_token: Arc::clone(&dir.open_token),
            _descriptor_token: descriptor_token,
        };
        if let Some(why) = fault {
            table.fail(why);
        }
        Ok(table)
    }

    /// Sets whether the files are removed when the last reader drops the table.
    pub(super) fn set_obsolete(&self, is_obsolete: bool) {
        self.files.set_obsolete(is_obsolete);
    }

    /// Adds the table's path to a report of corruption.
    pub(super) fn error(&self, error: io::Error) -> Error {
        in_table(&self.files, error)
    }

    /// Like [`Self::error`], and remembers corruption as the table's [fault](Self::fault).
    pub(super) fn fail(&self, error: io::Error) -> Error {
        let error = self.error(error);
        if let Error::Corrupt(why) = &error {
            tracing::error!(why, "a table is corrupt");
            self.checked.lock().fault = Some(why.clone());
        }
        error
    }

    /// See [`table::Table::try_filter`].
    pub(super) fn try_filter(&self) -> Option<ResidentFilter<'_>> {
        match &self.reader {
            Reader::Current(table) => table.try_filter(),
            Reader::Legacy(_) => None,
        }
    }

    /// Returns the entry under `key`.
    pub(super) fn get(&self, key: HashedKey<'_>) -> Result<Lookup, Error> {
        let found = match &self.reader {
            Reader::Current(table) => table.get(key),
            Reader::Legacy(table) => table.get(key.bytes),
        };
        found.map_err(|why| self.error(why))
    }

    /// Returns a cursor over a non-empty range. The entries that a compaction `job` reads are known
    /// to be complete only if [`SsTable::check`] passes afterwards.
    pub(super) fn cursor(
        &self,
        keys: KeySpan,
        reverse: bool,
        job: Option<JobNo>,
    ) -> Result<TableCursor<'_>, Error> {
        let cursor = match &self.reader {
            Reader::Current(table) => {
                let cursor = table::Cursor::new(table, keys.start, Some(keys.end), reverse);
                return Ok(TableCursor::Current(cursor));
            }
            Reader::Legacy(table) if job.is_some() => {
                self.check(job)?;
                table.cursor_uncached(&keys)
            }
            Reader::Legacy(table) => table.cursor(&keys, reverse),
        };
        Ok(TableCursor::Legacy(cursor.map_err(|why| self.error(why))?))
    }

    /// Visits each key of a non-empty range with the stored size of its value, and `None` for each
    /// corrupt block. Fails with corruption if the visits may not show where keys are missing.
    pub(super) fn list_keys(
        &self,
        keys: &KeySpan,
        mut visit: impl FnMut(Option<(&[u8], usize)>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        // No table has more blocks, so this stops only a reader that repeats its error.
        let (mut result, mut skips_left) = (Ok(()), self.info.bytes / ENTRY_OVERHEAD_BYTES);
        let mut step = |entry: io::Result<(&[u8], usize)>| match entry.map_err(Error::from) {
            Ok(entry) => visit(Some(entry)),
            Err(Error::Corrupt(_)) if skips_left > 0 => {
                skips_left -= 1;
                visit(None)
            }
            Err(why) => {
                result = Err(why);
                ControlFlow::Break(())
            }
        };
        match &self.reader {
            Reader::Legacy(table) => table.list_keys(keys, step)?,
            Reader::Current(table) => {
                let (start, end) = (keys.start.clone(), Some(keys.end.clone()));
                let mut cursor = table::Cursor::new(table, start, end, false);
                while let moved @ (Ok(true) | Err(_)) = cursor.advance() {
                    let value_bytes = || cursor.value().map_or(0, table::Value::stored_bytes);
                    if step(moved.map(|_| (cursor.key(), value_bytes()))).is_break() {
                        break;
                    }
                }
            }
        }
        result
    }

    /// Returns the memory that the table needs with no resident part.
    pub(super) fn fixed_bytes(&self) -> u64 {
        let reader_bytes = match &self.reader {
            Reader::Current(table) => table.fixed_bytes(),
            Reader::Legacy(table) => table.pinned_bytes(),
        };
        reader_bytes + self.outline.memory_bytes()
    }

    /// Returns the memory of a part while it is resident.
    pub(super) fn part_bytes(&self, part: Part) -> u64 {
        match &self.reader {
            Reader::Current(table) => table.part_bytes(part),
            Reader::Legacy(_) => 0,
        }
    }

    /// Loads a part into memory, or frees it. After a failure, reads use the file.
    pub(super) fn set_resident(&self, part: Part, is_resident: bool) {
        if let Reader::Current(table) = &self.reader
            && !(is_resident && self.fault().is_some())
            && let Err(why) = table.set_resident(part, is_resident)
        {
            self.fail(why);
        }
    }

    /// Returns the corruption that the latest check found, without I/O.
    pub(super) fn fault(&self) -> Option<String> {
        self.checked.lock().fault.clone()
    }

    /// Checks the files against the manifest. Reads all of them if they have changed since the last
    /// check; otherwise only lists them. A legacy table is also read once for each `job`, because a
    /// cursor can miss a misplaced block in it.
    pub(super) fn check(&self, job: Option<JobNo>) -> Result<(), Error> {
        let job = job.filter(|_| self.info.is_legacy());
        let (fingerprint, last) = (self.files.fingerprint(), self.checked.lock().clone());
        let fingerprint = match fingerprint.map_err(Error::from) {
            Err(Error::Corrupt(_)) => Fingerprint::default(),
            fingerprint => fingerprint?,
        };
        if fingerprint == last.fingerprint && (job.is_none() || job == last.job) {
            return last.fault.map_or(Ok(()), |why| Err(Error::Corrupt(why)));
        }
        let result = self.verify().map_err(|why| self.error(why));
        let fault = match &result {
            Ok(()) => None,
            Err(Error::Corrupt(why)) => Some(why.clone()),
            Err(_) => return result,
        };
        if let Some(why) = fault.as_ref().filter(|_| last.fault.is_none()) {
            tracing::error!(why, "a table does not match the manifest");
        }
        *self.checked.lock() = Checked {
            fingerprint,
            job,
            fault,
        };
        result
    }

    /// Opens the table's files by name, as a restart would, and verifies them.
    fn verify(&self) -> io::Result<()> {
        match &self.reader {
            Reader::Current(_) => {
                let file = File::open(&self.files.path)?;
                table::Table::open(file, self.info.id, &Compression::default())?.verify()?;
            }
            Reader::Legacy(table) => table.verify()?,
        }
        check_size(&self.files, self.info)
    }
}

fn in_table(files: &TableFiles, error: io::Error) -> Error {
    match error.into() {
        Error::Corrupt(why) => Error::Corrupt(format!("table {}: {why}", files.path.display())),
        other => other,
    }
}

fn check_size(files: &TableFiles, info: TableInfo) -> io::Result<()> {
    let (found, expected) = (files.bytes()?, info.bytes);
    if found != expected {
        let why = format!("it has {found} bytes instead of {expected}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

/// Marks in a table of the target size. An estimate is off by at most two of their intervals.
const MARKS_PER_TABLE: u64 = 64;
/// A table gets no outline if more than one in this many entries is a tombstone. It is then always
/// rewritten, which is the only way to drop them.
const ENTRIES_PER_TOMBSTONE_MIN: u64 = 64;

/// A few ascending keys of a table, each with the bytes of the entries before it, which show how
/// its bytes are spread over the key space. The last mark is the last key, with the bytes of all
/// entries.
///
/// Outlines live in memory only and never decide what a read returns. A table without one, as after
/// a restart, is rewritten by its next merge.
#[derive(Debug, Default)]
pub(super) struct Outline(Vec<(Bytes, u64)>);

impl Outline {
    /// Returns the size of all entries.
    pub(super) fn bytes(&self) -> u64 {
        self.0.last().map_or(0, |(_, bytes)| *bytes)
    }

    fn memory_bytes(&self) -> u64 {
        let marks = self.0.iter();
        marks
            .map(|mark| (size_of_val(mark) + mark.0.len()) as u64)
            .sum()
    }

    /// Returns a key that every range with most of the entries contains.
    pub(super) fn middle(&self) -> Option<&Bytes> {
        let at = self
            .0
            .partition_point(|(_, before)| 2 * before <= self.bytes());
        Some(&self.0.get(at.checked_sub(1)?)?.0)
    }

    /// Returns a lower bound of the size of the entries in a range.
    pub(super) fn bytes_within(&self, keys: &KeySpan) -> u64 {
        self.intervals(keys).map(|(_, bytes)| bytes).sum()
    }

    /// Iterates over the intervals between the marks in a range: the end key and size of each.
    pub(super) fn intervals<'a>(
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
pub(super) struct OutlineBuilder {
    marks: Vec<(Bytes, u64)>,
    interval_bytes: u64,
    entries: u64,
    tombstones: u64,
}

impl OutlineBuilder {
    pub(super) const fn new(table_bytes: u64) -> Self {
        Self {
            marks: Vec::new(),
            interval_bytes: table_bytes / MARKS_PER_TABLE,
            entries: 0,
            tombstones: 0,
        }
    }

    /// Notes the next entry, which follows `before_bytes` of others.
    pub(super) fn add(&mut self, key: &[u8], is_tombstone: bool, before_bytes: u64) {
        let is_due = |(_, marked): &(Bytes, u64)| before_bytes - marked >= self.interval_bytes;
        if self.marks.last().is_none_or(is_due) {
            self.marks.push((Bytes::copy_from_slice(key), before_bytes));
        }
        self.entries += 1;
        self.tombstones += u64::from(is_tombstone);
    }

    pub(super) fn finish(mut self, last_key: &[u8], bytes: u64) -> Outline {
        if self.tombstones * ENTRIES_PER_TOMBSTONE_MIN > self.entries {
            return Outline::default();
        }
        self.marks.push((Bytes::copy_from_slice(last_key), bytes));
        self.marks.shrink_to_fit();
        Outline(self.marks)
    }
}
