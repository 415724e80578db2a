//! The copy of one database, a page of `SCAN` at a time.

use std::time::{Duration, Instant};

use catena_client::{Client, Error};
use catena_proto::limits::KEY_BYTES_MAX;
use futures::future::join_all;

use super::report::Report;
use super::source::{Entry, Skip, Source, SourceError};
use crate::cli::exit::Failure;

/// The number and the size of the rows that are collected and then written together.
const CHUNK_ROWS_MAX: usize = 1000;
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// The bytes around a value in the replies to `GET` and `PTTL`.
const REPLY_OVERHEAD_BYTES: usize = 32;
/// The interval at which the server's free memory is read again.
const INFO_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) enum CopyError {
    Source(SourceError),
    Write(Error),
    Output(Failure),
}

impl From<SourceError> for CopyError {
    fn from(why: SourceError) -> Self {
        Self::Source(why)
    }
}

pub(super) struct Copier<'a, 'out> {
    pub(super) source: &'a mut Source,
    /// `None` in a dry run.
    pub(super) client: Option<&'a Client>,
    pub(super) report: &'a mut Report<'out>,
    /// The prefix of the rows to write; `None` if Catena has no such database.
    pub(super) prefix: Option<&'static [u8]>,
    pub(super) unwritten: Chunk,
}

/// Rows that have been read from Redis, and the size of their values.
#[derive(Default)]
pub(super) struct Chunk {
    rows: Vec<(Vec<u8>, Entry)>,
    bytes: usize,
}

impl Copier<'_, '_> {
    /// Copies the keys of `database` that match `pattern`. Returns the number of keys scanned.
    pub(super) async fn run(&mut self, database: u32, pattern: &[u8]) -> Result<u64, CopyError> {
        let (mut cursor, mut scanned, mut measured_at) = (b"0".to_vec(), 0, Instant::now());
        loop {
            let (next, keys) = self.source.scan(&cursor, pattern).await?;
            scanned += keys.len() as u64;
            self.copy_page(keys).await?;
            self.report.end_page(database).map_err(CopyError::Output)?;
            if next == b"0" {
                return self.write().await.map(|()| scanned);
            }
            cursor = next;
            if measured_at.elapsed() >= INFO_INTERVAL {
                measured_at = Instant::now();
                match self.source.info().await {
                    Ok(_) | Err(SourceError::Refused(..)) => {}
                    Err(why) => return Err(why.into()),
                }
            }
        }
    }

    async fn copy_page(&mut self, mut keys: Vec<Vec<u8>>) -> Result<(), CopyError> {
        let Some(prefix) = self.prefix else {
            keys.into_iter()
                .for_each(|key| self.report.skip(key, Skip::NoDatabase));
            return Ok(());
        };
        for key in keys.extract_if(.., |key| prefix.len() + key.len() > KEY_BYTES_MAX) {
            self.report.skip(key, Skip::KeyTooLong);
        }
        let lengths = self.source.lengths(&keys).await?;
        let (mut window, mut bytes) = (Vec::new(), 0);
        for (key, length) in keys.into_iter().zip(lengths) {
            let length = match length {
                Ok(length) => length + REPLY_OVERHEAD_BYTES,
                Err(why) => {
                    self.report.skip(key, why);
                    continue;
                }
            };
            if bytes + length > self.source.window_bytes {
                self.read(prefix, std::mem::take(&mut window)).await?;
                bytes = 0;
            }
            window.push(key);
            bytes += length;
        }
        self.read(prefix, window).await
    }

    /// Reads `keys` in one pipeline, and writes the rows once they fill a chunk.
    async fn read(&mut self, prefix: &[u8], keys: Vec<Vec<u8>>) -> Result<(), CopyError> {
        if self.client.is_none() {
            self.report.copied += keys.len() as u64;
            return Ok(());
        }
        let entries = self.source.entries(&keys).await?;
        for (key, entry) in keys.into_iter().zip(entries) {
            match entry {
                Ok(entry) => {
                    self.unwritten.bytes += entry.value.len();
                    self.unwritten.rows.push(([prefix, &key].concat(), entry));
                }
                Err(why) => self.report.skip(key, why),
            }
        }
        if self.unwritten.rows.len() >= CHUNK_ROWS_MAX || self.unwritten.bytes >= CHUNK_BYTES_MAX {
            self.write().await?;
        }
        Ok(())
    }

    async fn write(&mut self) -> Result<(), CopyError> {
        let Some(client) = self.client else {
            return Ok(());
        };
        let rows = std::mem::take(&mut self.unwritten).rows;
        let put = |(row, entry): (Vec<u8>, Entry)| async move {
            let Some(deadline) = entry.deadline else {
                return client.put(row, entry.value).await;
            };
            // A key that has just expired still replaces the value of an earlier copy.
            let ttl = deadline.saturating_duration_since(Instant::now());
            let ttl = ttl.max(Duration::from_millis(1));
            client.put_with_ttl(row, entry.value, ttl).await
        };
        // Every write is awaited: one that was dropped in flight would have an unknown outcome.
        let results = join_all(rows.into_iter().map(put)).await;
        self.report.copied += results.iter().flatten().count() as u64;
        let errors = results.into_iter().filter_map(Result::err);
        let worst = errors.max_by_key(Error::is_unknown);
        worst.map_or(Ok(()), |error| Err(CopyError::Write(error)))
    }
}
