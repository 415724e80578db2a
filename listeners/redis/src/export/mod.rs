//! Turns the rows of a snapshot into the commands that make the same keys in a Redis, for
//! `catena export --format redis`. It needs no cluster.
//!
//! A collection is read as any command reads it, a part at a time, so this module knows no stored
//! form. Those reads jump between rows, which is why the caller saves the snapshot first.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use catena_composite::{Header, Seal};
use catena_proto::ids::Seq;
use catena_proto::range::KeyRange;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use crate::collection::{Direction, Kind, Page, Reader, Scanned, Storage, Stored, View};
use crate::commands::recreate::{Command, Cursor, Step, command, step};
use crate::eval::{Buffer, Context, Expiry, ReadTime, Row, Rows, Void};
use crate::keyspace::{Database, database_of, key_of};
use crate::limits::{GROUP_BYTES_MAX, REPLY_BYTES_MAX};
use crate::reply::{Protocol, Reply};

/// Maximum number of elements in a step, and so in a command.
const STEP_ELEMENTS_MAX: u64 = 1024;
/// The size of its reads at which a step begins again with fewer elements.
const STEP_BYTES_MAX: usize = 16 << 20;

/// The rows of one snapshot, numbered in key order.
pub trait SavedRows: Sync {
    /// Returns the number of rows.
    fn count(&self) -> u64;
    /// Returns the key of a row.
    ///
    /// # Errors
    /// The row cannot be read.
    fn key(&self, number: u64) -> io::Result<Bytes>;
    /// Returns the value of a row, and the Unix time in milliseconds at which it expires.
    ///
    /// # Errors
    /// The row cannot be read.
    fn value(&self, number: u64) -> io::Result<(Bytes, Option<u64>)>;
}

/// The reason why the commands are incomplete.
#[derive(Debug)]
pub enum ExportError {
    /// A row could not be read, or a command not be written.
    Io(io::Error),
    /// The collection in this row has other rows than its header states.
    Incomplete(Bytes),
    /// The smallest step of the collection in this row exceeds the limits of a command.
    TooLarge(Bytes),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Writes the commands for the rows of one cluster.
#[derive(Debug, Default)]
pub struct Exporter {
    seal: Seal,
    /// The database of the last `SELECT`.
    selected: Option<Database>,
    commands: u64,
}

impl Exporter {
    /// Creates an exporter for the cluster with this seal.
    #[must_use]
    pub fn new(seal: Seal) -> Self {
        Self {
            seal,
            ..Self::default()
        }
    }

    /// Returns the number of commands so far.
    #[must_use]
    pub const fn commands(&self) -> u64 {
        self.commands
    }

    /// Writes the commands that replace the key in the row `number`. Returns false, and writes
    /// nothing, if that row is not a Redis key.
    ///
    /// # Errors
    /// Some of the key's commands may have been written.
    pub fn export(
        &mut self,
        rows: &dyn SavedRows,
        number: u64,
        output: &mut dyn Write,
    ) -> Result<bool, ExportError> {
        let (seal, row) = (self.seal, rows.key(number)?);
        let Some(database) = database_of(&row).filter(|_| seal.element(&row).is_none()) else {
            return Ok(false);
        };
        let mut send = |words: Command| {
            let mut encoded = BytesMut::new();
            Reply::bulks(words).encode(Protocol::Resp2, &mut encoded);
            self.commands += 1;
            output.write_all(&encoded)
        };
        if self.selected.replace(database) != Some(database) {
            send(command("SELECT", [database.index().to_string().into()]))?;
        }
        let (key, (value, deadline_ms)) = (key_of(&row), rows.value(number)?);
        match Stored::of(seal, &row, &value) {
            Stored::String(value) => send(command("SET", [key.clone(), value]))?,
            Stored::Collection(kind, header) => {
                let source = Source {
                    rows,
                    seal,
                    row,
                    value,
                    kind,
                };
                source.check_extent(&header)?;
                send(command("DEL", [key.clone()]))?;
                source.recreate(&mut send)?;
            }
        }
        if let Some(deadline_ms) = deadline_ms {
            send(command("PEXPIREAT", [key, deadline_ms.to_string().into()]))?;
        }
        Ok(true)
    }
}

/// A collection among saved rows.
struct Source<'a> {
    rows: &'a dyn SavedRows,
    seal: Seal,
    row: Bytes,
    /// The header.
    value: Bytes,
    kind: Kind,
}

impl Source<'_> {
    /// Checks the number of rows, because a read by name cannot notice a missing one.
    fn check_extent(&self, header: &Header) -> Result<(), ExportError> {
        let Some((generation, extent)) = header.generation.zip(header.extent()) else {
            return Ok(());
        };
        let prefix = self.seal.element_prefix(&self.row, generation);
        let numbers = numbers_in(self.rows, &KeyRange::prefix(prefix))?;
        let is_complete = numbers.end - numbers.start == extent.rows;
        is_complete.then_some(()).ok_or_else(|| self.incomplete())
    }

    fn recreate(&self, send: &mut dyn FnMut(Command) -> io::Result<()>) -> Result<(), ExportError> {
        let (mut next, mut limit) = (Some(Cursor::default()), STEP_ELEMENTS_MAX);
        while let Some(cursor) = &next {
            match self.run(cursor, limit) {
                Ok((step, held_bytes)) => {
                    step.commands.into_iter().try_for_each(&mut *send)?;
                    next = step.next;
                    if held_bytes < STEP_BYTES_MAX / 4 {
                        limit = STEP_ELEMENTS_MAX.min(2 * limit);
                    }
                }
                Err(ExportError::TooLarge(_)) if limit > 1 => limit = limit.div_ceil(8),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Repeats a step until it has all its elements. Also returns their size.
    fn run(&self, cursor: &Cursor, limit: u64) -> Result<(Step, usize), ExportError> {
        let header = Row {
            value: self.value.clone(),
            version: Seq::ZERO,
            expiry: Expiry::Never,
        };
        let mut known = Rows::default();
        known.insert(self.row.clone(), Some(header), ReadTime::Start);
        let storage = Reads {
            source: self,
            held_bytes: AtomicUsize::new(0),
            held_bytes_max: if limit > 1 {
                STEP_BYTES_MAX
            } else {
                REPLY_BYTES_MAX
            },
        };
        loop {
            let context = Context {
                seal: self.seal,
                ..Context::default()
            };
            let mut buffer = Buffer::new(&known, context);
            let step = step(&mut buffer, &self.row, self.kind, cursor, limit);
            let wanted = match (buffer.into_commit(), step) {
                (Ok(_), Ok(step)) => return Ok((step, storage.held_bytes.into_inner())),
                (Err(Void::Needs(needs)), _) if !needs.elements.is_empty() => needs.elements,
                (Err(Void::TooLarge), _) => return Err(ExportError::TooLarge(self.row.clone())),
                _ => return Err(self.incomplete()),
            };
            for (revision, wants) in wanted {
                let reader = Reader {
                    storage: &storage,
                    prefix: self.seal.element_prefix(&self.row, revision.generation),
                    reads_ahead: false,
                };
                let findings = reader.read(&wants).now_or_never();
                let mut view = known.view(&revision).unwrap_or_else(|| View::new(revision));
                view.learn(findings.expect("saved rows are read without waiting")?);
                known.insert_view(view, 0);
            }
        }
    }

    fn incomplete(&self) -> ExportError {
        ExportError::Incomplete(self.row.clone())
    }
}

/// Returns the number of the first row that is not below `key`.
fn seek(rows: &dyn SavedRows, key: &[u8]) -> io::Result<u64> {
    let (mut low, mut high) = (0, rows.count());
    while low < high {
        let middle = low.midpoint(high);
        if rows.key(middle)? < *key {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

fn numbers_in(rows: &dyn SavedRows, range: &KeyRange) -> io::Result<Range<u64>> {
    let end = range.end.as_ref().map(|end| seek(rows, end)).transpose()?;
    Ok(seek(rows, &range.start)?..end.unwrap_or(rows.count()))
}

/// The reads of one step.
struct Reads<'a> {
    source: &'a Source<'a>,
    held_bytes: AtomicUsize,
    held_bytes_max: usize,
}

impl Reads<'_> {
    fn value_of(&self, key: &Bytes) -> Result<Option<Bytes>, ExportError> {
        let rows = self.source.rows;
        let number = seek(rows, key)?;
        if number == rows.count() || rows.key(number)? != key {
            return Ok(None);
        }
        let (value, _) = rows.value(number)?;
        self.hold(value.len())?;
        Ok(Some(value))
    }

    fn first_rows(&self, page: &Page) -> Result<Scanned, ExportError> {
        let rows = self.source.rows;
        let (mut numbers, mut found, mut bytes) = (numbers_in(rows, &page.range)?, Vec::new(), 0);
        while (found.len() as u64) < page.rows_max
            && bytes < GROUP_BYTES_MAX
            && let Some(number) = match page.direction {
                Direction::Forward => numbers.next(),
                Direction::Backward => numbers.next_back(),
            }
        {
            let (key, (mut value, _)) = (rows.key(number)?, rows.value(number)?);
            if page.is_keys_only {
                value = Bytes::new();
            }
            bytes += key.len() + value.len();
            found.push((key, value));
        }
        Ok((found, numbers.is_empty()))
    }
}

impl Storage<ExportError> for Reads<'_> {
    fn get<'a>(
        &'a self,
        keys: &'a [Bytes],
    ) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, ExportError>> {
        ready(keys.iter().map(|key| self.value_of(key)).collect()).boxed()
    }

    fn scan(&self, page: Page) -> BoxFuture<'_, Result<Scanned, ExportError>> {
        ready(self.first_rows(&page)).boxed()
    }

    fn hold(&self, bytes: usize) -> Result<(), ExportError> {
        if self.held_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.held_bytes_max {
            return Err(ExportError::TooLarge(self.source.row.clone()));
        }
        Ok(())
    }

    fn release(&self, bytes: usize) {
        self.held_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
