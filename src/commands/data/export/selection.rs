//! The rows that an export reads, and those that it writes.
//!
//! The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
//! history shows that (K20). An export of such rows therefore starts its snapshot at the history.
//! A user who may not read that needs a snapshot in which no deletion is pending (K22).

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Client, Error, KeyRange, ScanRange, ScanRow, SecurityFailure};
use catena_etcd::internal::{DeletedValues, Deletions};
use tokio::time::{Instant, sleep};

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::printable;

/// Interval between checks whether a large deletion has finished.
const DELETION_POLL: Duration = Duration::from_millis(100);

/// The scan for a requested range, and the filter of its rows.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) scanned: ScanRange,
    /// The start of the requested range.
    start: Bytes,
    deleted: DeletedValues,
    /// The state that must last until the snapshot is taken, if the scan lacks the tombstones.
    required: Option<Deletions>,
    is_confirmed: bool,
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
                selection.required = selection.wait_for_deletions(client, timeout, what).await?;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
        Ok(selection)
    }

    async fn wait_for_deletions(
        &self,
        client: &Client,
        timeout: Duration,
        what: &str,
    ) -> Result<Option<Deletions>, Failure> {
        let began = Instant::now();
        loop {
            match Deletions::read(client, &self.start).await {
                Ok(Deletions::Pending) if began.elapsed() < timeout => sleep(DELETION_POLL).await,
                Ok(Deletions::Pending) => return Err(self.deletion_pending(what)),
                Ok(finished) => return Ok(Some(finished)),
                // Either the scan will be refused too, or the node is of release 0.4, and nobody
                // writes tombstones beside such a node.
                Err(error) if is_denied(&error) => return Ok(None),
                Err(error) => return Err(Failure::read(what, &error)),
            }
        }
    }

    /// Checks that no deletion was pending in the snapshot that has returned `page`.
    pub(super) async fn confirm(
        &mut self,
        client: &Client,
        page: &[ScanRow],
        what: &str,
    ) -> Result<(), Failure> {
        let is_due = !self.is_confirmed && !page.is_empty();
        let Some(required) = self.required.filter(|_| is_due) else {
            return Ok(());
        };
        let found = Deletions::read(client, &self.start).await;
        if found.map_err(|error| Failure::read(what, &error))? != required {
            return Err(self.deletion_pending(what));
        }
        self.is_confirmed = true;
        Ok(())
    }

    fn deletion_pending(&self, what: &str) -> Failure {
        let code = Cause::Interrupted(String::new()).code();
        let why = format!(
            "a large deletion of etcd keys is being cleaned up, so the rows from `{}` on may \
             include deleted keys",
            printable(&self.start)
        );
        let help = "try again, or raise --timeout; on a full disk, run `etcdctl compact` first. A \
                    user with `read` on the whole namespace need not wait";
        Failure {
            retryable: true,
            ..Failure::new(Exit::Unavailable, code, what, why, help)
        }
    }

    /// Returns true if the next row of the scan is to be written.
    pub(super) fn admits(&mut self, row: &ScanRow) -> bool {
        self.deleted.admits(&row.key, &row.value) && row.key >= self.start
    }

    /// Forgets the tombstones of a lost snapshot. A namespace lies in one shard.
    pub(super) fn restart(&mut self) {
        self.deleted = DeletedValues::default();
        self.is_confirmed = false;
    }
}

fn is_denied(error: &Error) -> bool {
    error.security() == Some(SecurityFailure::PermissionDenied)
}
