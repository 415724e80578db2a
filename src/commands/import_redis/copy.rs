//! The copy of one database, a page of `SCAN` at a time.

use std::time::{Duration, Instant};

use catena_client::{Client, Error};
use catena_proto::limits::KEY_BYTES_MAX;
use futures::future::join_all;

use super::report::Report;
use super::source::{Entry, Skip, Source, SourceError};
use crate::cli::exit::Failure;

/// The size of the values at which no more are requested from Redis, or held before they are
/// written.
const CHUNK_BYTES_MAX: usize = 8 << 20;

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
}

impl Copier<'_, '_> {
    /// Copies the keys of `database` that match `pattern`.
    pub(super) async fn run(&mut self, database: u32, pattern: &[u8]) -> Result<(), CopyError> {
        let mut cursor = b"0".to_vec();
        loop {
            let (next, keys) = self.source.scan(&cursor, pattern).await?;
            self.copy_page(keys).await?;
            self.report.end_page(database).map_err(CopyError::Output)?;
            if next == b"0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    async fn copy_page(&mut self, mut keys: Vec<Vec<u8>>) -> Result<(), CopyError> {
        let Some(prefix) = self.prefix else {
            (keys.into_iter()).for_each(|key| self.report.skip(key, Skip::NoDatabase));
            return Ok(());
        };
        for key in keys.extract_if(.., |key| prefix.len() + key.len() > KEY_BYTES_MAX) {
            self.report.skip(key, Skip::KeyTooLong);
        }
        let lengths = self.source.lengths(&keys).await?;
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        for (key, length) in keys.into_iter().zip(lengths) {
            match length {
                Ok(length) => {
                    chunk.push(key);
                    bytes += length;
                }
                Err(why) => self.report.skip(key, why),
            }
            if bytes >= CHUNK_BYTES_MAX {
                self.copy_chunk(prefix, std::mem::take(&mut chunk)).await?;
                bytes = 0;
            }
        }
        self.copy_chunk(prefix, chunk).await
    }

    async fn copy_chunk(&mut self, prefix: &[u8], keys: Vec<Vec<u8>>) -> Result<(), CopyError> {
        let Some(client) = self.client else {
            self.report.copied += keys.len() as u64;
            return Ok(());
        };
        keys.iter().for_each(|key| self.source.request_entry(key));
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for key in keys {
            match self.source.read_entry().await? {
                Ok(entry) => {
                    bytes += entry.value.len();
                    rows.push(([prefix, &key].concat(), entry));
                }
                Err(why) => self.report.skip(key, why),
            }
            // The values may have grown since they were measured.
            if bytes >= CHUNK_BYTES_MAX {
                self.write(client, std::mem::take(&mut rows)).await?;
                bytes = 0;
            }
        }
        self.write(client, rows).await
    }

    async fn write(
        &mut self,
        client: &Client,
        rows: Vec<(Vec<u8>, Entry)>,
    ) -> Result<(), CopyError> {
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
