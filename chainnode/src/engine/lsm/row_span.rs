//! The range of a table's rows, which spares a get the tables that cannot have its key.
//!
//! A run's first table starts with metadata and its last one ends with the byte sample, so the
//! manifest's ranges make every run cover every row. After writes in key order, the rows of
//! different runs hardly overlap. A probe of a table costs several CPU cache misses even if its
//! filter excludes the key.
//!
//! Only gets may use the range. Scans and compactions must meet every block to detect corruption.

use std::sync::OnceLock;

use bytes::Bytes;
use catena_proto::config::key_after;

use super::ROWS_PREFIX;
use super::error::Error;
use super::keys::{self, KeySpan};
use super::sstable::SsTable;

/// A range that includes all rows of a table. The first get that needs it reads it from the table.
#[derive(Default)]
pub(super) struct RowSpan(OnceLock<KeySpan>);

impl RowSpan {
    /// Returns false if `table`, which owns this range, has no entry under the table key of a row.
    pub(super) fn may_have(&self, table: &SsTable, key: &[u8]) -> bool {
        let rows = self.0.get().unwrap_or_else(|| {
            // Reading before `get_or_init` keeps other gets from waiting for this one. After an
            // error, the gets that need the unreadable block report it.
            let rows = read(table).ok().flatten().unwrap_or_else(all_rows);
            self.0.get_or_init(|| rows)
        });
        rows.start <= key && rows.end > key
    }
}

fn all_rows() -> KeySpan {
    keys::of_prefixes(ROWS_PREFIX, ROWS_PREFIX)
}

/// Returns the range from the first row to the last, or `None` if the table contradicts itself.
fn read(table: &SsTable) -> Result<Option<KeySpan>, Error> {
    let first_key = |keys: KeySpan, reverse| -> Result<Option<Bytes>, Error> {
        if keys.is_empty() {
            return Ok(None);
        }
        let first = table.range(&keys, reverse).next().transpose()?;
        Ok(first.map(|cell| Bytes::copy_from_slice(&cell.key)))
    };
    let all = all_rows();
    let start = first_key(all.clone(), false)?.unwrap_or_else(|| all.end.clone());
    // Without a row, only the tag of another entry shows that the file is still this table's.
    if start == all.end && first_key(Bytes::new()..all.start.clone(), true)?.is_none() {
        return Ok(None);
    }
    let end = first_key(all.clone(), true)?.map_or_else(|| all.end.clone(), |key| key_after(&key));
    // A misplaced block at either end would hide the intact blocks up to its proper place.
    let is_complete = first_key(all.start..start.clone(), true)?.is_none()
        && first_key(end.clone()..all.end, false)?.is_none();
    Ok(is_complete.then_some(start..end))
}
