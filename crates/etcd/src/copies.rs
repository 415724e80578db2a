//! The handling of unmoved values in exports, imports and restores (K20).
//!
//! A tombstone names its value by the version of the key's row, and a copy may get another version.
//! So no tombstone is copied, and neither is the value that it has deleted.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::{Batch, Client, Error, ScanRow};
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
    is_out_of_order: bool,
}

impl DeletedValues {
    /// Returns the rows that the filter must see before those of `range`, if that lacks them.
    #[must_use]
    pub fn tombstones_before(range: &KeyRange) -> Option<KeyRange> {
        let rows = Rows::containing(&range.start)?;
        let replaced = rows.all_replaced();
        let has_keys = rows.all_keys().overlap(range).is_some();
        (has_keys && range.start > replaced.start).then_some(replaced)
    }

    /// Returns false for a tombstone, and for the row that holds its value.
    pub fn admits(&mut self, name: &[u8], contents: &Bytes) -> bool {
        let Some(rows) = Rows::containing(name) else {
            return true;
        };
        match rows.parse(name) {
            Name::Replaced { modified, key } => {
                let decoded = decode_replaced(contents.clone(), modified, modified);
                let is_tombstone = matches!(decoded, Some((_, None)));
                self.rows.extend(is_tombstone.then(|| rows.key(key)));
                let follows_keys = self.last_with_keys.as_ref() == Some(&rows.prefix);
                self.is_out_of_order |= is_tombstone && follows_keys;
                !is_tombstone
            }
            Name::Key(_) => {
                self.last_with_keys = Some(rows.prefix);
                !self.rows.remove(name)
            }
            _ => true,
        }
    }

    /// Returns true if a tombstone has come after the keys, so that its value may have passed.
    #[must_use]
    pub const fn is_out_of_order(&self) -> bool {
        self.is_out_of_order
    }
}

/// Moves the deleted values of the namespaces in `range`, so that only keys that exist have a row.
/// It needs no listener.
///
/// # Errors
/// Those of a scan, a get or a batch.
pub async fn finish_deletions(client: &Client, range: &KeyRange) -> Result<(), Error> {
    for rows in namespaces_in(client, range).await? {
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
