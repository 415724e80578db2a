//! The batch of one revision: the new rows, the replaced values and the row `revision` (K5).

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_client::internal::Turn;
use catena_client::{Batch, Expect};

use super::{Entry, Outcome, Store, version_of};
use crate::config::Mutant;
use crate::error::{Error, Result};
use crate::index::{FIRST_REVISION, Record};
use crate::limits::{KEY_BYTES_MAX, REVISION_BYTES_MAX, REVISION_KEYS_MAX};
use crate::rows::encode_value;

/// The bytes that a change takes beside its key and values: three operations with the longest
/// prefix, and two headers.
const CHANGE_OVERHEAD_BYTES: usize = 3 * (96 + 96) + 2 * 48;

/// The pause of a write that has met the gate of a listener of release 0.4. Most last as long.
const GATE_PAUSE: Duration = Duration::from_millis(10);

/// The share of a batch that some changes take.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) keys: usize,
    pub(crate) bytes: usize,
}

impl Footprint {
    /// Adds a change with this many bytes of old and new value. Returns false if it does not fit.
    pub(crate) const fn add(&mut self, key: &[u8], value_bytes: usize) -> bool {
        let bytes = self.bytes + 3 * key.len() + value_bytes + CHANGE_OVERHEAD_BYTES;
        let fits = self.keys < REVISION_KEYS_MAX && bytes <= REVISION_BYTES_MAX;
        if fits {
            self.keys += 1;
            self.bytes = bytes;
        }
        fits
    }
}

/// The changes of one revision, and the conditions under which they hold.
pub(crate) struct Changes<'a> {
    store: &'a Store,
    batch: Batch,
    footprint: Footprint,
    /// The leases that must not have ended.
    leases: Vec<i64>,
    has_puts: bool,
}

/// The outcome of [`Changes::commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commit {
    Done(i64),
    Conflict,
    /// All other conditions held, but this lease has ended.
    LeaseEnded(i64),
}

impl<'a> Changes<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self {
            store,
            batch: Batch::new(),
            footprint: Footprint::default(),
            leases: Vec::new(),
            has_puts: false,
        }
    }

    /// Returns the number of changes so far.
    pub(crate) const fn count(&self) -> u16 {
        self.footprint.keys as u16
    }

    pub(crate) const fn footprint(&self) -> Footprint {
        self.footprint
    }

    pub(crate) const fn has_puts(&self) -> bool {
        self.has_puts
    }

    pub(crate) fn leases(&self) -> &[i64] {
        &self.leases
    }

    /// Adds operations on other rows than those of keys.
    pub(crate) fn with(&mut self, add: impl FnOnce(Batch) -> Batch) {
        self.batch = add(std::mem::take(&mut self.batch));
    }

    /// Requires that `key` still has the value of the revision `modified`, or none.
    pub(crate) fn require_key(&mut self, key: &[u8], modified: Option<i64>) {
        // No row can have such a name.
        if key.len() > KEY_BYTES_MAX {
            return;
        }
        let expect = modified.map_or(Expect::Absent, |at| Expect::Version(version_of(at)));
        let row = self.store.rows().key(key);
        self.with(|batch| batch.expect(row, expect));
    }

    /// Requires that no key has changed since `revision`.
    pub(crate) fn require_revision(&mut self, revision: i64) {
        let expect = match revision {
            FIRST_REVISION => Expect::Absent,
            _ => Expect::Version(version_of(revision)),
        };
        let row = self.store.rows().revision.clone();
        self.with(|batch| batch.expect(row, expect));
    }

    /// Writes a value in place of `old`, which must be the current one.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        old: Option<&Entry>,
        value: Bytes,
        lease: i64,
    ) -> Result<()> {
        let position = self.reserve(key, value.len() + old.map_or(0, |old| old.value.len()))?;
        if let Some(old) = old
            && !self.store.namespace.has_mutant(Mutant::NoHistory)
        {
            self.keep(old, position);
        }
        let record = Record {
            created: old.map_or(0, |old| old.record.created),
            version: old.map_or(0, |old| old.record.version) + 1,
            lease,
            position,
            ..Record::default()
        };
        let row = self.store.rows().key(key);
        self.with(|batch| batch.put(row, encode_value(&record, value)));
        self.has_puts = true;
        if lease != 0 && !self.leases.contains(&lease) {
            self.leases.push(lease);
        }
        Ok(())
    }

    /// Deletes a key, whose current value must be `old`.
    pub(crate) fn delete(&mut self, old: &Entry) -> Result<()> {
        let position = self.reserve(&old.key, old.value.len())?;
        self.keep(old, position);
        let row = self.store.rows().key(&old.key);
        self.with(|batch| batch.delete(row));
        Ok(())
    }

    /// Commits the changes, and ends `turn` with them.
    pub(crate) async fn commit(self, turn: Option<Turn>) -> Result<Commit> {
        let (store, rows) = (self.store, self.store.rows());
        let required = store.lead.lock().required_revision();
        store.wait_for(required).await?;
        let mut batch = self.batch;
        let gate_condition = batch.conditions().count();
        let has_changes = self.footprint.keys > 0;
        if has_changes {
            // A listener of release 0.4 takes no turns. It puts this row for a write of a range,
            // which would starve if the others did not wait.
            batch = batch.expect(rows.gate.clone(), Expect::Absent);
            batch = batch.put(rows.revision.clone(), Bytes::new());
        }
        // Last, so that the failure of one shows that all other conditions held (K12).
        if !store.namespace.has_mutant(Mutant::NoTimer) {
            for lease in &self.leases {
                batch = batch.expect(rows.timer(*lease), Expect::Present);
            }
        }
        if let Some(turn) = turn {
            batch = turn.end_with(batch);
        }
        match store.execute(batch).await? {
            Outcome::Written(position) => {
                if has_changes {
                    store.newest.fetch_max(position, Ordering::Relaxed);
                    store.lead.lock().record(position, self.footprint.bytes);
                }
                Ok(Commit::Done(position))
            }
            Outcome::Conflict(condition) if condition > gate_condition => Ok(Commit::LeaseEnded(
                self.leases[condition - gate_condition - 1],
            )),
            Outcome::Conflict(condition) => {
                if condition == gate_condition {
                    Box::pin(tokio::time::sleep(GATE_PAUSE)).await;
                }
                Ok(Commit::Conflict)
            }
        }
    }

    /// Returns the position of the next change.
    fn reserve(&mut self, key: &[u8], value_bytes: usize) -> Result<u16> {
        let position = self.count();
        if !self.footprint.add(key, value_bytes) {
            return Err(Error::RequestTooLarge);
        }
        Ok(position)
    }

    fn keep(&mut self, old: &Entry, end_position: u16) {
        let record = Record {
            end_position,
            ..old.record
        };
        let row = self.store.rows().replaced(record.modified, &old.key);
        self.with(|batch| batch.put(row, encode_value(&record, old.value.clone())));
    }
}
