//! The rows that an export reads, and those that it writes.
//!
//! The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
//! history shows that (K20). An export of such rows therefore starts its snapshot at the history.
//! A user who may not read that needs a snapshot in which no deletion is pending (K22).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, KeyRange, ScanRange, ScanRow};
use catena_composite::{Seal, rows_of};
use catena_etcd::DeletedValues;
use catena_resp::seal_of;

use crate::cli::exit::Failure;
use crate::commands::data::collections::{Incomplete, Matcher, Role};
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

/// The filter of an export's rows.
#[derive(Debug)]
pub(super) struct Collections {
    seal: Seal,
    /// The state of the current snapshot.
    matcher: Matcher,
    incomplete: Incomplete,
    /// The incomplete collections of the snapshots that can no longer be discarded.
    kept_incomplete: Incomplete,
    /// The keys that span shards, and so need a snapshot of their own.
    deferred: BTreeSet<Bytes>,
}

impl Collections {
    pub(super) fn new(client: &Client) -> Self {
        let seal = seal_of(client);
        Self {
            seal,
            matcher: Matcher::new([seal]),
            incomplete: Incomplete::default(),
            kept_incomplete: Incomplete::default(),
            deferred: BTreeSet::new(),
        }
    }

    /// Returns true if the next row is to be written. With `only`, it must be a row of that key.
    pub(super) fn admits(&mut self, row: &ScanRow, only: Option<&Bytes>) -> bool {
        let owner = || {
            self.seal
                .element(&row.key)
                .map_or(&row.key[..], |element| element.key)
        };
        only.is_none_or(|key| key == owner())
            && self
                .matcher
                .check(&row.key, &row.value, &mut self.incomplete)
                != Role::Garbage
    }

    /// Returns true if `row` is the header of a collection that may span shards, and remembers it.
    pub(super) fn defer(&mut self, client: &Client, row: &ScanRow) -> bool {
        let header = self.seal.open(&row.key, &row.value);
        let Some(generation) = header.and_then(|header| header.generation) else {
            return false;
        };
        let end = KeyRange::prefix(self.seal.element_prefix(&row.key, generation)).end;
        let last = end.and_then(|end| client.locate(&end));
        let may_span = last.is_none_or(|last| last.shard != row.shard);
        if may_span {
            self.deferred.insert(Bytes::copy_from_slice(&row.key));
        }
        may_span
    }

    /// Returns the rows of the next deferred key, which is the start of the range.
    pub(super) fn next_deferred(&mut self) -> Option<KeyRange> {
        self.deferred.pop_first().map(|key| rows_of(&key))
    }

    /// Ends a snapshot. Later rows cannot complete its collections.
    pub(super) fn keep(&mut self) -> &Incomplete {
        self.matcher.close(None, &mut self.incomplete);
        self.kept_incomplete = self.incomplete.clone();
        &self.incomplete
    }

    /// Forgets the rows of a lost snapshot.
    pub(super) fn restart(&mut self) {
        self.matcher = Matcher::new([self.seal]);
        self.incomplete = self.kept_incomplete.clone();
    }
}
