//! Reads of keys and values: from the rows, or from the index at a revision.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use catena_client::{Consistency, Value};
use catena_proto::range::{KeyRange, printable};
use futures::{StreamExt, TryStreamExt};

use super::{Store, revision_of};
use crate::error::{Error, Result};
use crate::index::{HistoryPoint, Key, LIVE, Record};
use crate::limits::{KEY_BYTES_MAX, VISITS_PER_LOCK};
use crate::rows::{decode_current, decode_replaced};
use crate::wire::KeyValue;

/// Reads of values that one call has in flight.
pub(crate) const READS_PER_CALL: usize = 256;
/// A value never changes, so any member that has its row may serve it.
const ANY_STATE: Consistency = Consistency::Stale { lag_ms_max: None };

/// A key with one of its values.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) record: Record,
    pub(crate) value: Bytes,
}

impl Entry {
    pub(crate) fn key_value(self) -> KeyValue {
        self.record.key_value(self.key, self.value)
    }
}

/// The rows that can hold a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    KeyRow,
    History,
}

impl Store {
    /// Returns the size that the index has for a key's value, to reserve memory before a read. The
    /// value may be newer than the index, and larger.
    pub(crate) fn expected_bytes(&self, key: &[u8], revision: i64) -> Result<usize> {
        let index = self.index()?;
        let record = index.get(key, HistoryPoint::after(revision.min(index.revision())));
        Ok(record.map_or(0, |record| record.value_bytes as usize))
    }

    /// Reads a key's row, linearizably. Its value may have a tombstone (K17).
    pub(crate) async fn latest(&self, key: &Bytes) -> Result<Option<Entry>> {
        // No such key can have been put, and a read of it is no error in etcd.
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let row = self.client.get(self.rows().key(key)).await?;
        self.entry_of(key, row)
    }

    /// Returns true if the index knows that a deleted value occupies a key's row (K17).
    pub(crate) fn has_unmoved(&self, key: &[u8]) -> Result<bool> {
        Ok(self.index()?.unmoved_of(key).is_some())
    }

    /// Decodes the row of a key.
    pub(crate) fn entry_of(&self, key: &Bytes, row: Option<Value>) -> Result<Option<Entry>> {
        let Some(row) = row else {
            return Ok(None);
        };
        let decoded = decode_current(row.value, revision_of(row.version));
        let (record, value) = decoded.ok_or_else(|| foreign_row(&self.rows().key(key)))?;
        let key = key.clone();
        Ok(Some(Entry { key, record, value }))
    }

    /// Reads a key at a revision that this listener has read or written, or an earlier one (K4).
    pub(crate) async fn entry_at(&self, key: &Bytes, revision: i64) -> Result<Option<Entry>> {
        // The feed is a few milliseconds behind. Most keys have not changed since the revision,
        // which the rows can show sooner.
        if !self.has_applied(revision) && !self.has_unmoved(key)? {
            let deferred = self.deferred.load(Ordering::Relaxed);
            let latest = self.latest(key).await?;
            let is_current = |entry: &Entry| {
                let modified = entry.record.modified;
                let has_survived = self.index()?.has_survived(key, modified, deferred);
                Ok::<_, Error>(modified <= revision && has_survived)
            };
            match latest {
                Some(entry) if is_current(&entry)? => return Ok(Some(entry)),
                // A missing row has no version. The key may have been deleted after the revision,
                // unless nothing at all has changed since.
                None if self.current_revision().await? == revision => return Ok(None),
                _ => {}
            }
        }
        self.wait_for(revision).await?;
        let record = {
            let index = self.index()?;
            // The index would report a purged value as a key that did not exist.
            if revision < index.purged() {
                return Err(Error::Purged);
            }
            index.get(key, HistoryPoint::after(revision))
        };
        let Some(record) = record else {
            return Ok(None);
        };
        let cached = self.recent.lock().get(key, &record);
        let value = match cached {
            Some(value) => value,
            None => self.read_value(key, &record).await?,
        };
        let key = key.clone();
        Ok(Some(Entry { key, record, value }))
    }

    /// Visits the keys of `span` that exist `at`, in order, until `visit` breaks.
    pub(crate) async fn walk(
        &self,
        mut span: KeyRange,
        at: HistoryPoint,
        mut visit: impl FnMut(&Key, &Record) -> ControlFlow<()>,
    ) -> Result<()> {
        self.wait_for(at.revision).await?;
        loop {
            span.start = {
                let index = self.index()?;
                // The lock is released between two parts of the walk, so a purge can overtake it at
                // any of them.
                if at.complete_revision() < index.purged() {
                    return Err(Error::Purged);
                }
                let mut keys = index.range(&span, at);
                for (key, record) in keys.by_ref().take(VISITS_PER_LOCK) {
                    if record.is_some_and(|record| visit(key, record).is_break()) {
                        return Ok(());
                    }
                }
                match keys.next() {
                    Some((key, _)) => Bytes::copy_from_slice(key),
                    None => return Ok(()),
                }
            };
            tokio::task::yield_now().await;
        }
    }

    /// Returns the values of these records, and caches them for the watches that follow.
    pub(crate) async fn shared_values(&self, records: &[(Key, Record)]) -> Result<Vec<Bytes>> {
        let (values, read) = self.values(records).await?;
        for at in read {
            let (key, record) = &records[at];
            self.recent.lock().insert(key, record, &values[at]);
        }
        Ok(values)
    }

    /// Returns the values of these records in their order, and the indexes of those that were not
    /// cached. The caller has reserved their memory.
    async fn values(&self, records: &[(Key, Record)]) -> Result<(Vec<Bytes>, Vec<usize>)> {
        let mut values = Vec::with_capacity(records.len());
        let mut missing = Vec::new();
        for part in records.chunks(VISITS_PER_LOCK) {
            {
                let recent = self.recent.lock();
                for (key, record) in part {
                    let cached = recent.get(key, record);
                    if cached.is_none() && record.value_bytes > 0 {
                        missing.push(values.len());
                    }
                    values.push(cached.unwrap_or_default());
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        if !missing.is_empty() {
            Box::pin(self.read_values(records, &missing, &mut values)).await?;
        }
        Ok((values, missing))
    }

    /// Returns the keys with their values.
    pub(crate) async fn entries(&self, records: Vec<(Key, Record)>) -> Result<Vec<Entry>> {
        let (values, _) = self.values(&records).await?;
        let entry = |((key, record), value): ((Key, Record), Bytes)| {
            let key = Bytes::copy_from_slice(&key);
            Entry { key, record, value }
        };
        Ok(records.into_iter().zip(values).map(entry).collect())
    }

    async fn read_values(
        &self,
        records: &[(Key, Record)],
        missing: &[usize],
        values: &mut [Bytes],
    ) -> Result<()> {
        let read = |at: usize| async move {
            let (key, record) = &records[at];
            let _permit = self.value_reads.acquire().await;
            Ok::<_, Error>((at, self.read_value(key, record).await?))
        };
        let reads = futures::stream::iter(missing.to_vec()).map(read);
        let mut reads = reads.buffer_unordered(READS_PER_CALL);
        while let Some((at, value)) = reads.try_next().await? {
            values[at] = value;
        }
        Ok(())
    }

    /// Reads a value from the row that holds it. It moves once, when it is replaced, so the rows are
    /// tried in that order (K3).
    async fn read_value(&self, key: &[u8], record: &Record) -> Result<Bytes> {
        use Holder::{History, KeyRow};

        let may_be_current = record.ended == LIVE || self.index()?.is_unmoved(key, record.modified);
        // A member that is behind may lack the row, so only a linearizable read shows that it is
        // gone.
        let attempts: &[_] = if may_be_current {
            &[
                (KeyRow, ANY_STATE),
                (KeyRow, Consistency::Linearizable),
                (History, Consistency::Linearizable),
            ]
        } else {
            &[(History, ANY_STATE), (History, Consistency::Linearizable)]
        };
        for &(holder, consistency) in attempts {
            let is_current = holder == KeyRow;
            let name = if is_current {
                self.rows().key(key)
            } else {
                self.rows().replaced(record.modified, key)
            };
            let row = self.client.get_with(name.clone(), consistency).await?;
            let row = row.filter(|row| !is_current || revision_of(row.version) == record.modified);
            let Some(row) = row else {
                continue;
            };
            let decoded = if is_current {
                decode_current(row.value, record.modified)
                    .map(|(found, value)| (found, Some(value)))
            } else {
                decode_replaced(row.value, record.modified, revision_of(row.version))
            };
            // A response may already have announced its length from the size in the index.
            let decoded = decoded.filter(|(found, _)| found.value_bytes == record.value_bytes);
            // A member that is behind may still have the tombstone.
            if let (_, Some(value)) = decoded.ok_or_else(|| foreign_row(&name))? {
                return Ok(value);
            }
        }
        Err(Error::Purged)
    }
}

/// Returns the refusal of a namespace with a row that no listener has written.
pub(crate) fn foreign_row(name: &[u8]) -> Error {
    Error::Refused(format!(
        "the row `{}` was not written by this release's etcd listener: upgrade the node, or delete \
         the row with `catena del`",
        printable(name)
    ))
}
