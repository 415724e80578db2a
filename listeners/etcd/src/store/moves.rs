//! The second step of a large deletion: each value leaves its key's row, and replaces its
//! tombstone (K18). No client can see this step, so any listener may take it, at any time.

use bytes::Bytes;
use catena_client::{Batch, Expect};
use catena_shares::Party;
use futures::{StreamExt, TryStreamExt};

use super::changes::written_at;
use super::read::READS_PER_CALL;
use super::{Outcome, Store, version_of};
use crate::error::Result;
use crate::index::{Key, Record};
use crate::rows::{Rows, encode_moved};

/// Maximum rows and bytes that one batch moves or purges. The head reads each row that it deletes.
const BATCH_ROWS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The fate of a value that leaves its key's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vacate {
    Move,
    /// The value is compacted. The batch only deletes, so a full disk accepts it.
    Purge,
}

impl Vacate {
    /// Adds the step for one value to a batch, with one condition. `found` is the row of its key.
    pub(crate) fn add_to(
        self,
        batch: Batch,
        rows: &Rows,
        key: &[u8],
        record: &Record,
        found: Option<(Record, Bytes)>,
    ) -> Batch {
        let tombstone = rows.replaced(record.modified, key);
        let Some((_, value)) = found.filter(|(found, _)| found.modified == record.modified) else {
            // Either the value has been moved, and this fails, or an import has overwritten it.
            let unchanged = Expect::Version(version_of(record.ended));
            return batch.expect(tombstone.clone(), unchanged).delete(tombstone);
        };
        let row = rows.key(key);
        // Another listener may have moved the value, and a client may have put the key again.
        let unchanged = Expect::Version(version_of(record.modified));
        let batch = batch.expect(row.clone(), unchanged).delete(row);
        match self {
            Self::Move => batch.put(tombstone, encode_moved(record, value)),
            Self::Purge => batch.delete(tombstone),
        }
    }
}

/// Returns the first values, as many as one batch moves or purges.
pub(crate) fn first_batch(values: impl Iterator<Item = (Key, Record)>) -> Vec<(Key, Record)> {
    let mut bytes = 0;
    let fits = |(key, record): &(Key, Record)| {
        // The check precedes the addition, so that even the largest value gets into a batch.
        let has_room = bytes < BATCH_BYTES_MAX;
        bytes += bytes_of(key, record);
        has_room
    };
    values.take(BATCH_ROWS_MAX).take_while(fits).collect()
}

const fn bytes_of(key: &[u8], record: &Record) -> usize {
    3 * key.len() + record.value_bytes as usize
}

impl Store {
    /// Deletes the row `k/`, unless a revision after `deferred` has written tombstones (K22). The
    /// index must have had that version of the row `deferred`, and no unmoved value.
    pub(crate) async fn clear_pending(&self, deferred: Option<i64>) -> Result<()> {
        let rows = self.rows();
        if self.client.get(rows.pending.clone()).await?.is_some() {
            let batch = Batch::new().expect(rows.deferred.clone(), written_at(deferred));
            self.execute(batch.delete(rows.pending.clone())).await?;
        }
        Ok(())
    }

    /// Frees the rows of unmoved values, which come from [`first_batch`]. Returns once the index
    /// has fewer of them, with false if that is the work of somebody else.
    pub(crate) async fn vacate(&self, unmoved: &[(Key, Record)], fate: Vacate) -> Result<bool> {
        let mut charge = self.namespace.writes.charge(Party::NODE);
        let bytes = unmoved.iter().map(|(key, record)| bytes_of(key, record));
        charge.add(bytes.sum()).await?;
        let read = |at: usize| async move {
            let key = Bytes::copy_from_slice(&unmoved[at].0);
            self.latest(&key).await
        };
        let reads = futures::stream::iter(0..unmoved.len()).map(read);
        let found: Vec<_> = reads.buffered(READS_PER_CALL).try_collect().await?;
        let mut batch = Batch::new();
        for ((key, record), entry) in unmoved.iter().zip(found) {
            let found = entry.map(|entry| (entry.record, entry.value));
            batch = fate.add_to(batch, self.rows(), key, record, found);
        }
        // Each value has exactly one condition, so the failed one names a value that is gone.
        let (gone, is_own) = match self.execute(batch).await? {
            Outcome::Written(_) => (0, true),
            Outcome::Conflict(condition) => (condition, false),
        };
        drop(charge);
        let (key, record) = &unmoved[gone];
        // The caller picks its next values from the index, and would otherwise pick these again.
        self.wait_until(|index| !index.is_unmoved(key, record.modified))
            .await?;
        Ok(is_own)
    }
}
