//! The cursors of `SCAN`.
//!
//! A cursor must be a small number that any node accepts, so it names a row that holds the last key.
//! While a full disk refuses that row, only the node's memory has it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Cause, Error};
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use tokio::time::Instant;

use super::Executor;
use super::failure::Failure;
use crate::INTERNAL_PREFIX;
use crate::keyspace::Database;
use crate::reply::Reply;

/// Time for which a cursor stays valid.
const CURSOR_TTL: Duration = Duration::from_secs(3600);
/// Time for which the node uses a stored cursor from its memory. The row lives that much longer.
const REUSE_TIME: Duration = Duration::from_secs(10);
/// JavaScript clients keep a cursor in a double, which has one bit more.
const CURSOR_BITS: u32 = 52;
/// Maximum number of one user's cursors in memory. A scan needs only its newest ones.
const LOCAL_CURSORS_MAX: usize = 1024;

#[derive(Debug)]
struct Cursor {
    number: u64,
    last: Bytes,
    /// The time at which its row was written, if it has one.
    stored_at: Option<Instant>,
}

impl Cursor {
    fn is_current(&self) -> bool {
        self.stored_at.is_none_or(|at| at.elapsed() < REUSE_TIME)
    }
}

/// The newest cursors of this node.
#[derive(Debug, Default)]
pub(super) struct LocalCursors(Mutex<VecDeque<Cursor>>);

impl LocalCursors {
    fn insert(&self, number: u64, last: &[u8], stored_at: Option<Instant>) {
        let mut cursors = self.0.lock();
        cursors.truncate(LOCAL_CURSORS_MAX - 1);
        // A copy, because the key may keep a whole page alive.
        let last = Bytes::copy_from_slice(last);
        cursors.push_front(Cursor {
            number,
            last,
            stored_at,
        });
    }

    pub(super) fn get(&self, number: u64) -> Option<Bytes> {
        let cursors = self.0.lock();
        let cursor = cursors.iter().find(|cursor| cursor.number == number)?;
        cursor.is_current().then(|| cursor.last.clone())
    }

    /// Returns a cursor that continues after the row `last` on every node.
    pub(super) fn stored_for(&self, last: &[u8]) -> Option<u64> {
        let cursors = self.0.lock();
        let cursor = cursors.iter().find(|cursor| cursor.last == last)?;
        (cursor.stored_at.is_some() && cursor.is_current()).then_some(cursor.number)
    }
}

fn row(cursor: u64) -> String {
    format!("{INTERNAL_PREFIX}cursors/{cursor}")
}

impl Executor {
    /// Returns the row after which a scan continues, or `None` if the cursor is unknown.
    pub(super) async fn read_cursor(
        &self,
        cursor: u64,
        database: Database,
    ) -> Result<Option<Bytes>, Reply> {
        let read = async {
            if let Some(last) = self.store.0.cursors.get(cursor) {
                return Ok(Some(last));
            }
            let client = self.resources.internal.client().await?;
            Ok(client.get(row(cursor)).await?.map(|last| last.value))
        };
        let last = read.await.map_err(|error| self.fail_cursor(error))?;
        // A position in another database would silently skip or repeat all keys of this one.
        Ok(last.filter(|last| last.starts_with(database.prefix())))
    }

    /// Stores a cursor for each row of `ends`, and returns the first one.
    pub(super) async fn write_cursors(&self, ends: Vec<Bytes>) -> Result<u64, Reply> {
        let written = async {
            let random = ring::rand::generate(&SystemRandom::new());
            let random =
                random.map_err(|_| Error::Failed(Cause::Internal("no random numbers".into())))?;
            // Nodes issue cursors without coordination, so they are random. Zero would end the
            // scan.
            let first = (u64::from_le_bytes(random.expose()) >> (64 - CURSOR_BITS)).max(1);
            let batch = (first..)
                .zip(&ends)
                .fold(Batch::new(), |batch, (cursor, last)| {
                    batch.put_with_ttl(row(cursor), last.clone(), CURSOR_TTL + REUSE_TIME)
                });
            let (client, now) = (self.resources.internal.client().await?, Instant::now());
            let (stored_at, kept) = match client.batch(batch).await {
                // `SCAN` must work on a full disk, since it is how a user finds the keys to delete.
                Err(Error::Failed(Cause::ReadOnly(_))) => (None, 1),
                written => written.map(|_| (Some(now), ends.len()))?,
            };
            for (cursor, last) in (first..).zip(&ends).take(kept) {
                self.store.0.cursors.insert(cursor, last, stored_at);
            }
            Ok(first)
        };
        written.await.map_err(|error| self.fail_cursor(error))
    }

    fn fail_cursor(&self, error: Error) -> Reply {
        Failure::from(error)
            .of_read()
            .reply(&self.resources.counters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_cursors_stay_in_memory() {
        let cursors = LocalCursors::default();
        (0..=LOCAL_CURSORS_MAX as u64).for_each(|cursor| cursors.insert(cursor, b"last", None));
        assert_eq!(
            [0, 1].map(|cursor| cursors.get(cursor)),
            [None, Some("last".into())]
        );
    }

    #[test]
    fn a_cursor_is_issued_again_only_while_its_row_is_new() {
        let (cursors, now) = (LocalCursors::default(), Instant::now());
        cursors.insert(1, b"new", Some(now));
        cursors.insert(2, b"old", Some(now - REUSE_TIME));
        cursors.insert(3, b"unstored", None);
        let issued = ["new", "old", "unstored"].map(|last| cursors.stored_for(last.as_bytes()));
        assert_eq!(issued, [Some(1), None, None]);
    }
}
