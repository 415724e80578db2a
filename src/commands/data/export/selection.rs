//! The rows that an export reads, and those that it writes.
//!
//! The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
//! history shows that (K20). An export of such rows therefore starts its snapshot at the history.

use bytes::Bytes;
use catena_client::{Client, KeyRange, ScanRange, ScanRow, SecurityFailure};
use catena_etcd::internal::DeletedValues;

use crate::cli::exit::Failure;
use crate::cli::output::{Output, printable, warn};

/// The scan for a requested range, and the filter of its rows.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scanned: ScanRange,
    /// The start of the requested range.
    start: Bytes,
    deleted: DeletedValues,
}

impl Selection {
    pub(super) async fn of(
        client: &Client,
        range: ScanRange,
        what: &str,
        output: &Output,
    ) -> Result<Self, Failure> {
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
                let message = format!(
                    "{what}: the export may have etcd keys that were deleted a moment ago: to \
                     leave them out, it needs `read` on the rows from `{}` on",
                    printable(&wider.start)
                );
                warn(&message, output.is_json());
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
