//! The handling of unmoved values in exports, imports and restores (K20).
//!
//! A tombstone names its value by the version of the key's row, and a copy may get another version.
//! So no tombstone is copied, and neither is the value that it has deleted.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::{Batch, Client, Error, ScanRow, Seq};
use catena_proto::range::KeyRange;
use futures::{StreamExt, TryStreamExt};

use crate::rows::{Name, Rows, decode_current, decode_replaced, scan_of};
use crate::store::{Vacate, namespaces_in, revision_of};

/// Values that are moved at once. Each may have the largest size.
const MOVES_IN_FLIGHT_MAX: usize = 32;

/// A filter that leaves tombstones and their values out of a copy. It must see the rows of each
/// namespace in key order, in which the tombstones come first.
#[derive(Debug, Default)]
pub struct DeletedValues {
    /// The rows of the keys whose tombstones have passed. The index of the source held them too.
    rows: BTreeSet<Bytes>,
    /// The namespace of the last row that was a key's.
    last_with_keys: Option<Bytes>,
    /// The namespace of the last row `deferred`, which precedes all tombstones.
    last_with_history: Option<Bytes>,
    has_missed_tombstones: bool,
}

impl DeletedValues {
    /// Returns the range of tombstones that the filter must receive before the rows of `range`,
    /// unless `range` includes it.
    #[must_use]
    pub fn tombstones_before(range: &KeyRange) -> Option<KeyRange> {
        let rows = Rows::containing(&range.start)?;
        let replaced = rows.all_replaced();
        let has_keys = rows.all_keys().overlap(range).is_some();
        (has_keys && range.start > replaced.start).then_some(replaced)
    }

    /// Returns false for a tombstone, the row that holds its value, and the row `k/`.
    pub fn admits(&mut self, name: &[u8], contents: &Bytes) -> bool {
        let Some(rows) = Rows::containing(name) else {
            return true;
        };
        match rows.parse(name) {
            Name::Replaced { modified, key } => {
                let decoded = decode_replaced(contents.clone(), modified, modified);
                let is_tombstone = matches!(decoded, Some((_, None)));
                self.rows.extend(is_tombstone.then(|| rows.key(key)));
                // The deleted value may have been admitted already, so the caller must refuse the
                // whole input.
                let follows_keys = self.last_with_keys.as_ref() == Some(&rows.prefix);
                self.has_missed_tombstones |= is_tombstone && follows_keys;
                !is_tombstone
            }
            Name::Key(_) => {
                self.last_with_keys = Some(rows.prefix);
                !self.rows.remove(name)
            }
            Name::Deferred => {
                self.last_with_history = Some(rows.prefix);
                true
            }
            Name::Pending => {
                // K22: some values are unmoved, and an input without the history cannot show which.
                self.has_missed_tombstones |= self.last_with_history != Some(rows.prefix);
                false
            }
            _ => true,
        }
    }

    /// Returns true if the rows show that there are tombstones which have not preceded the keys.
    #[must_use]
    pub const fn has_missed_tombstones(&self) -> bool {
        self.has_missed_tombstones
    }
}

/// The state of a namespace's large deletions, which any reader of its keys may learn (K22). No
/// value was unmoved between two reads that return the same `Finished`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletions {
    /// Some rows may still hold the values of deleted keys.
    Pending,
    /// No value is unmoved. This is the revision of the last large deletion, if there was one.
    Finished(Option<Seq>),
}

impl Deletions {
    /// Returns the row `k/` of the namespace, if `row` holds an etcd key. That row precedes all
    /// keys, and exists while a deletion is pending.
    #[must_use]
    pub fn marker_before(row: &[u8]) -> Option<Bytes> {
        let rows = Rows::containing(row)?;
        matches!(rows.parse(row), Name::Key(_)).then_some(rows.pending)
    }

    /// Reads the state of the namespace that `row` would belong to.
    ///
    /// # Errors
    /// Those of a get.
    pub async fn read(client: &Client, row: &[u8]) -> Result<Self, Error> {
        let Some(rows) = Rows::containing(row) else {
            return Ok(Self::Finished(None));
        };
        // A deletion that begins and ends between two calls shows in the second one's `deferred`.
        let deferred = client.get(rows.deferred).await?;
        Ok(match client.get(rows.pending).await? {
            Some(_) => Self::Pending,
            None => Self::Finished(deferred.map(|row| row.version)),
        })
    }
}

/// Moves the deleted values of the namespaces in `range`, so that only keys that exist have a row.
/// It needs no listener.
///
/// # Errors
/// Those of a scan, a get or a batch.
pub async fn finish_deletions(client: &Client, range: &KeyRange) -> Result<(), Error> {
    for rows in namespaces_in(client, range).await? {
        // Every batch with tombstones puts this row, so without it the history needs no scan.
        if client.get(rows.deferred.clone()).await?.is_none() {
            continue;
        }
        let mut scan = client.scan(scan_of(rows.all_replaced()));
        while let Some(page) = scan.next_page().await? {
            let moves = futures::stream::iter(page).map(|row| move_value(client, &rows, row));
            let moves = moves.buffer_unordered(MOVES_IN_FLIGHT_MAX);
            moves.try_collect::<()>().await?;
        }
    }
    Ok(())
}

/// Moves a value, if `row` is its tombstone. A conflict means that a listener has done so.
async fn move_value(client: &Client, rows: &Rows, row: ScanRow) -> Result<(), Error> {
    let Name::Replaced { modified, key } = rows.parse(&row.key) else {
        return Ok(());
    };
    let Some((record, None)) = decode_replaced(row.value, modified, revision_of(row.version))
    else {
        return Ok(());
    };
    let current = client.get(rows.key(key)).await?;
    let current = current.and_then(|row| decode_current(row.value, revision_of(row.version)));
    let batch = Vacate::Move.add_to(Batch::new(), rows, key, &record, current);
    client.batch(batch).await.map(drop)
}
