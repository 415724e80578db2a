//! The rows that an export reads, and those that it writes.
//!
//! The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
//! history shows that (K20). An export of such rows therefore starts its snapshot at the history.
//! A user who may not read that needs a snapshot in which no deletion is pending (K22).

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, KeyRange, ScanRange, ScanRow};
use catena_etcd::DeletedValues;

use super::collections::Collections;
use crate::cli::exit::Failure;
use crate::commands::data::deletions::{NoDeletedRows, is_denied};

/// The scan for a requested range, and the filter of its rows.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scanned: ScanRange,
    /// The start of the requested range.
    start: Bytes,
    deleted: DeletedValues,
    /// The state that must last until the snapshot is taken, if the scan lacks the tombstones.
    required: Option<NoDeletedRows>,
    is_confirmed: bool,
    pub(super) collections: Collections,
    /// The deferred key to which the scan has been narrowed.
    only: Option<Bytes>,
}

impl Selection {
    /// Plans the scan. It waits up to `timeout` for a deletion that the user cannot filter out.
    pub(super) async fn of(
        client: &Client,
        range: ScanRange,
        timeout: Duration,
        what: &str,
    ) -> Result<Self, Failure> {
        let (start, end) = (range.start.clone(), range.end.clone());
        let history = DeletedValues::tombstones_before(&KeyRange { start, end });
        let mut selection = Self {
            start: range.start.clone(),
            scanned: range,
            deleted: DeletedValues::default(),
            required: None,
            is_confirmed: false,
            collections: Collections::new(client),
            only: None,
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
            Err(error) if is_denied(&error) => {
                let start = selection.start.clone();
                selection.required = NoDeletedRows::wait(client, start, timeout, what).await?;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
        Ok(selection)
    }

    /// Checks that no deletion was pending in the snapshot that has returned `page`.
    pub(super) async fn confirm(
        &mut self,
        client: &Client,
        page: &[ScanRow],
        what: &str,
    ) -> Result<(), Failure> {
        if let Some(required) = &self.required
            && !self.is_confirmed
            && !page.is_empty()
        {
            required.confirm(client, what).await?;
            self.is_confirmed = true;
        }
        Ok(())
    }

    /// Returns true if the next row of the scan is to be written.
    pub(super) fn admits(&mut self, row: &ScanRow) -> bool {
        self.deleted.admits(&row.key, &row.value)
            && row.key >= self.start
            && self.collections.admits(row, self.only.as_ref())
    }

    /// Narrows the scan to the next collection that spans shards. Returns false if none is left.
    pub(super) fn select_deferred(&mut self) -> bool {
        let Some(KeyRange { start, end }) = self.collections.next_deferred() else {
            return false;
        };
        self.collections.keep();
        (self.only, self.required) = (Some(start.clone()), None);
        self.scanned = ScanRange::between(start, end);
        true
    }

    /// Forgets the tombstones of a lost snapshot. A namespace lies in one shard.
    pub(super) fn restart(&mut self) {
        self.deleted = DeletedValues::default();
        self.is_confirmed = false;
        self.collections.restart();
    }
}
