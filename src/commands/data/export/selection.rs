//! The rows that an export reads, and those that it writes.
//!
//! The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
//! history shows that (K20). An export of such rows therefore starts its snapshot at the history,
//! and is refused to a user who may not read that.

use bytes::Bytes;
use catena_client::{Client, KeyRange, ScanRange, ScanRow, SecurityFailure};
use catena_etcd::internal::DeletedValues;

use crate::cli::exit::Failure;
use crate::cli::output::printable;

/// The scan for a requested range, and the filter of its rows.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scanned: ScanRange,
    /// The start of the requested range.
    start: Bytes,
    deleted: DeletedValues,
}

impl Selection {
    pub(super) async fn of(client: &Client, range: ScanRange, what: &str) -> Result<Self, Failure> {
        let (start, end) = (range.start.clone(), range.end.clone());
        let history = DeletedValues::tombstones_before(&KeyRange { start, end });
        let mut selection = Self {
            start: range.start.clone(),
            scanned: range,
            deleted: DeletedValues::default(),
        };
        let Some(KeyRange { start, .. }) = history else {
            return Ok(selection);
        };
        let wider = ScanRange {
            start,
            ..selection.scanned.clone()
        };
        let mut probe = client.scan(wider.clone().keys_only().limited(1));
        match probe.next_page().await {
            Ok(_) => selection.scanned = wider,
            Err(error) if error.security() == Some(SecurityFailure::PermissionDenied) => {
                let history = printable(&wider.start);
                let namespace = history.strip_suffix("h/").unwrap_or(&history);
                return Err(Failure {
                    why: format!(
                        "the range may have rows of deleted etcd keys, and this user may not read \
                         the history from `{history}` on, which shows them"
                    ),
                    help: format!(
                        "use a role with `--read {namespace}`, or read the keys with an etcd client"
                    ),
                    ..Failure::read(what, &error)
                });
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
        Ok(selection)
    }

    /// Returns true if the next row of the scan is to be written.
    pub(super) fn admits(&mut self, row: &ScanRow) -> bool {
        self.deleted.admits(&row.key, &row.value) && row.key >= self.start
    }

    /// Forgets the tombstones of a lost snapshot. A namespace lies in one shard.
    pub(super) fn restart(&mut self) {
        self.deleted = DeletedValues::default();
    }
}
