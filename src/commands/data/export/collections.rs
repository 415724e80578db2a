//! Keeps each Redis collection of an export within one snapshot.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::{Client, KeyRange, ScanRow};
use catena_composite::{Seal, rows_of};
use catena_resp::seal_of;

use crate::commands::data::collections::{Incomplete, Matcher, Role};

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
