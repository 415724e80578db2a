//! The index: every key and revision of a namespace, without values (K3). It is a pure copy of the
//! rows as of one revision, and forgets a replaced value only when its row is deleted.

mod history;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use catena_proto::range::KeyRange;

use self::history::History;
pub(crate) use self::history::{HistoryPoint, LIVE, Record};
use crate::rows::{Compaction, State};

/// The revision of a namespace without writes, as in etcd. No write has so low a position.
pub(crate) const FIRST_REVISION: i64 = 1;

// The memory of the parts of the index, including what their containers leave unused.
const KEY_OVERHEAD_BYTES: usize = 160;
const OLDER_RECORD_BYTES: usize = 96;
const CHANGE_BYTES: usize = 48;
const ATTACHMENT_BYTES: usize = 48;

/// A key that the parts of the index share.
pub(crate) type Key = Arc<[u8]>;

/// The keys and revisions of a namespace.
#[derive(Debug, Default)]
pub(crate) struct Index {
    keys: BTreeMap<Key, History>,
    /// All changes after `purged`, in the order of their events, and the earlier ones whose replaced
    /// rows still exist.
    log: VecDeque<Change>,
    /// The current keys that have a lease, by lease.
    attached: BTreeSet<(i64, Key)>,
    /// The deleted values that are still in the rows of their keys, as key and revision (K17).
    unmoved: BTreeSet<(Key, i64)>,
    /// The version of the row `deferred`.
    deferred: Option<i64>,
    revision: i64,
    /// The limit for new reads and watches.
    compaction: Compaction,
    /// The oldest revision whose state is complete here. Those in flight may continue from it.
    purged: i64,
    totals: Totals,
}

/// The size of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) live_keys: usize,
    /// Current and replaced values.
    pub(crate) records: usize,
    /// The bytes of their keys and values.
    pub(crate) stored_bytes: usize,
    key_bytes: usize,
}

/// One put or deletion.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) revision: i64,
    pub(crate) key: Key,
    /// The revision of the value that this change ended, or 0.
    previous: i64,
}

/// A change with the records of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) revision: i64,
    pub(crate) key: Key,
    /// `None` for a deletion.
    pub(crate) put: Option<Record>,
    pub(crate) previous: Option<Record>,
}

impl Index {
    pub(crate) const fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) const fn compaction(&self) -> Compaction {
        self.compaction
    }

    pub(crate) const fn purged(&self) -> i64 {
        self.purged
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    /// Returns an estimate of the index's memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.len() * KEY_OVERHEAD_BYTES
            + self.totals.key_bytes
            + (self.totals.records - self.keys.len()) * OLDER_RECORD_BYTES
            + self.log.len() * CHANGE_BYTES
            + (self.attached.len() + self.unmoved.len()) * ATTACHMENT_BYTES
    }

    /// Returns the part of that which a key without a history takes.
    pub(crate) const fn bytes_of_key(key: &[u8], has_lease: bool) -> usize {
        KEY_OVERHEAD_BYTES + key.len() + if has_lease { ATTACHMENT_BYTES } else { 0 }
    }

    pub(crate) fn get(&self, key: &[u8], at: HistoryPoint) -> Option<Record> {
        self.keys.get(key)?.at(at).copied()
    }

    /// Returns the keys of `span` that the index knows, each with its record if it exists `at`.
    pub(crate) fn range<'a>(
        &'a self,
        span: &KeyRange,
        at: HistoryPoint,
    ) -> impl Iterator<Item = (&'a Key, Option<&'a Record>)> + use<'a> {
        let start = &span.start[..];
        // A client may send an end before the start, for which `BTreeMap::range` would panic.
        let end = span.end.as_deref().map(|end| end.max(start));
        let bounds = (
            Bound::Included(start),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        );
        let keys = self.keys.range::<[u8], _>(bounds);
        keys.map(move |(key, history)| (key, history.at(at)))
    }

    /// Returns the current keys of a lease from `start` on, in order.
    pub(crate) fn attached(
        &self,
        lease: i64,
        start: &[u8],
    ) -> impl Iterator<Item = (&Key, &Record)> + use<'_> {
        let keys = self.attached.range((lease, Key::from(start))..);
        let keys = keys.take_while(move |(id, _)| *id == lease);
        keys.filter_map(|(_, key)| Some((key, self.keys.get(key)?.live()?)))
    }

    /// Returns the leases that have keys.
    pub(crate) fn leases(&self) -> Vec<i64> {
        let mut leases = Vec::from_iter(self.attached.iter().map(|(id, _)| *id));
        leases.dedup();
        leases
    }

    /// Returns the changes after a revision, which must be at least [`Self::purged`].
    pub(crate) fn changes_after(&self, revision: i64) -> impl Iterator<Item = &Change> {
        let first = self
            .log
            .partition_point(|change| change.revision <= revision);
        self.log.range(first..)
    }

    pub(crate) fn event(&self, change: &Change) -> Event {
        let history = self.keys.get(&change.key);
        let written_at = |revision| history?.written_at(revision).copied();
        Event {
            revision: change.revision,
            key: Arc::clone(&change.key),
            put: written_at(change.revision),
            previous: written_at(change.previous),
        }
    }

    /// Adds the row of a current or replaced value, while the index is being loaded.
    pub(crate) fn insert(&mut self, key: &[u8], record: Record) -> Key {
        let lease = |history: &History| history.live().map(|record| record.lease);
        // A search of the tree is the largest part of a load, and costs far more than this copy.
        let entry = self.keys.entry(Key::from(key));
        let key = Arc::clone(entry.key());
        let (before, is_new, after) = match entry {
            Entry::Occupied(entry) => {
                let history = entry.into_mut();
                (lease(history), history.insert(record), lease(history))
            }
            Entry::Vacant(entry) => {
                self.totals.key_bytes += key.len();
                (None, true, lease(entry.insert(History::new(record))))
            }
        };
        if is_new {
            self.totals.records += 1;
            self.totals.stored_bytes += key.len() + record.value_bytes as usize;
        }
        self.totals.live_keys += usize::from(after.is_some());
        self.totals.live_keys -= usize::from(before.is_some());
        if let Some(lease) = before.filter(|lease| *lease != 0) {
            self.attached.remove(&(lease, Arc::clone(&key)));
        }
        if let Some(lease) = after.filter(|lease| *lease != 0) {
            self.attached.insert((lease, Arc::clone(&key)));
        }
        key
    }

    /// Removes a key that an import has changed, while the index is being loaded.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        let Some((key, history)) = self.keys.remove_entry(key) else {
            return;
        };
        self.totals.key_bytes -= key.len();
        for record in history.iter() {
            self.totals.records -= 1;
            self.totals.stored_bytes -= key.len() + record.value_bytes as usize;
        }
        if let Some(live) = history.live() {
            self.totals.live_keys -= 1;
            self.attached.remove(&(live.lease, key));
        }
    }

    /// Ends the loading: derives the order of events from the records.
    pub(crate) fn finish(&mut self, revision: i64, compaction: Compaction) {
        self.revision = revision;
        self.compact(compaction);
        self.purged = self.purged.max(self.compaction.watch_from - 1);
        let mut changes = Vec::new();
        for (key, history) in &self.keys {
            let mut last_end = 0;
            for record in history.iter() {
                // A put that replaced a value is one event, which the end of that value has already
                // added.
                if record.modified != last_end && record.modified > self.purged {
                    changes.push(Change::began(key, record));
                }
                if record.ended != LIVE {
                    changes.push(Change::ended(key, record));
                }
                last_end = record.ended;
            }
        }
        changes.sort_unstable_by_key(|(position, change)| (change.revision, *position));
        self.log = changes.into_iter().map(|(_, change)| change).collect();
    }

    /// Applies the next revision, given the rows of the values that it wrote and ended.
    pub(crate) fn apply<'a>(
        &mut self,
        revision: i64,
        records: impl Iterator<Item = (&'a [u8], Record)>,
    ) {
        let mut changes = Vec::new();
        for (key, record) in records {
            let key = self.insert(key, record);
            changes.push(match record.ended {
                LIVE => Change::began(&key, &record),
                _ => Change::ended(&key, &record),
            });
        }
        // A put that replaces a value is one change, which names that value.
        changes.sort_unstable_by_key(|(position, change)| (*position, change.previous == 0));
        changes.dedup_by_key(|(position, _)| *position);
        self.log
            .extend(changes.into_iter().map(|(_, change)| change));
        self.revision = revision;
    }

    /// Applies the row `state`, as the record at `position` has written it.
    pub(crate) fn apply_state(&mut self, state: &State, position: i64) {
        match state.compaction {
            Some(compaction) => self.compact(compaction),
            None => self.reset(position),
        }
    }

    /// Raises the limit for new reads and watches.
    pub(crate) fn compact(&mut self, to: Compaction) {
        // Compactions arrive from the feed and from reads of `state`, in any order.
        self.compaction.revision = self.compaction.revision.max(to.revision);
        self.compaction.watch_from = self.compaction.watch_from.max(to.watch_from);
    }

    /// Compacts, and also ends the watches in flight from before `revision` (K10).
    pub(crate) fn reset(&mut self, revision: i64) {
        self.compact(Compaction::hard(revision));
        self.purged = self.purged.max(revision - 1);
    }

    /// Returns the compaction at `revision`, which the index must have reached.
    pub(crate) fn compaction_at(&self, revision: i64) -> Compaction {
        let before = self
            .log
            .partition_point(|change| change.revision < revision);
        // Revisions have gaps. A client that has seen the previous one resumes right after it, and
        // must not be told that it has missed events.
        let previous = before.checked_sub(1).map(|at| self.log[at].revision);
        let previous = previous.unwrap_or(FIRST_REVISION).max(self.purged);
        Compaction {
            revision,
            watch_from: (previous + 1).max(self.compaction.watch_from).min(revision),
        }
    }

    /// Returns the revision that divides the uncompacted changes in half.
    pub(crate) fn middle_revision(&self) -> Option<i64> {
        let compacted = self.compaction.revision;
        let first = self
            .log
            .partition_point(|change| change.revision <= compacted);
        let middle = self.log.get(first.midpoint(self.log.len()))?;
        Some(middle.revision)
    }

    /// Returns the revision by which the oldest `count` replaced values had ended, or the older half
    /// if that is fewer.
    pub(crate) fn end_of_oldest_values(&self, count: usize) -> Option<i64> {
        let ending = self.log.iter().filter(|change| self.has_row(change));
        let oldest = Vec::from_iter(ending.take(2 * count));
        Some(oldest[oldest.len().checked_sub(1)? / 2].revision)
    }

    /// Removes a replaced value, whose row has been deleted.
    pub(crate) fn forget(&mut self, key: &[u8], modified: i64) {
        let Some(history) = self.keys.get_mut(key) else {
            return;
        };
        let record = history.written_at(modified).copied();
        let Some(record) = record.filter(|record| record.ended != LIVE) else {
            return;
        };
        if !history.remove(modified) {
            self.keys.remove(key);
            self.totals.key_bytes -= key.len();
        }
        self.mark_moved(key, modified);
        self.totals.records -= 1;
        self.totals.stored_bytes -= key.len() + record.value_bytes as usize;
        self.purged = self.purged.max(record.ended);
        // On a full disk, rows are deleted without a compaction on record (K11).
        self.compact(Compaction::hard(record.ended + 1));
    }

    /// Drops up to `count` changes before the revision `before` that have no row left. Returns the
    /// number dropped.
    pub(crate) fn trim(&mut self, before: i64, count: usize) -> usize {
        let old = self
            .log
            .iter()
            .take_while(|change| change.revision < before);
        // A purge finds its rows through these changes, so one whose row still exists must stay.
        let done = old.take(count).take_while(|change| !self.has_row(change));
        let dropped = done.count();
        if let Some(last) = self.log.drain(..dropped).next_back() {
            self.purged = self.purged.max(last.revision);
        }
        if self.log.len() < self.log.capacity() / 4 {
            self.log.shrink_to_fit();
        }
        dropped
    }

    /// Returns the rows that the first `count` changes before the revision `before` have replaced.
    pub(crate) fn garbage(&self, before: i64, count: usize) -> impl Iterator<Item = Event> {
        let old = self
            .log
            .iter()
            .take_while(move |change| change.revision < before);
        let events = old.take(count).map(|change| self.event(change));
        events.filter(|event| event.previous.is_some())
    }

    /// Returns the compacted revision, if changes before it remain.
    pub(crate) fn unpurged(&self) -> Option<i64> {
        let compacted = self.compaction.revision;
        (self.log.front()?.revision < compacted).then_some(compacted)
    }

    /// Returns true if the index has the value that the revision `modified` has written.
    pub(crate) fn knows(&self, key: &[u8], modified: i64) -> bool {
        let history = self.keys.get(key);
        history.is_some_and(|history| history.written_at(modified).is_some())
    }

    fn has_row(&self, change: &Change) -> bool {
        change.previous != 0 && self.knows(&change.key, change.previous)
    }
}

impl Change {
    /// Returns the change that wrote a value, with its position.
    fn began(key: &Key, record: &Record) -> (u16, Self) {
        let change = Self {
            revision: record.modified,
            key: Arc::clone(key),
            previous: 0,
        };
        (record.position, change)
    }

    /// Returns the change that ended a value, with its position.
    fn ended(key: &Key, record: &Record) -> (u16, Self) {
        let change = Self {
            revision: record.ended,
            key: Arc::clone(key),
            previous: record.modified,
        };
        (record.end_position, change)
    }
}

/// The deleted values that are still in the rows of their keys (K17).
impl Index {
    /// Returns the latest revision that left values unmoved.
    pub(crate) const fn deferred(&self) -> Option<i64> {
        self.deferred
    }

    pub(crate) fn mark_deferred(&mut self, revision: i64) {
        self.deferred = self.deferred.max(Some(revision));
    }

    /// Records the tombstone of a value that the index has.
    pub(crate) fn mark_unmoved(&mut self, key: &[u8], modified: i64) {
        if let Some((key, _)) = self.keys.get_key_value(key) {
            self.unmoved.insert((key.clone(), modified));
        }
    }

    /// Records that a value has left the row of its key.
    pub(crate) fn mark_moved(&mut self, key: &[u8], modified: i64) {
        if !self.unmoved.is_empty() {
            self.unmoved.remove(&(key.into(), modified));
        }
    }

    pub(crate) fn is_unmoved(&self, key: &[u8], modified: i64) -> bool {
        !self.unmoved.is_empty() && self.unmoved.contains(&(key.into(), modified))
    }

    pub(crate) fn unmoved_count(&self) -> usize {
        self.unmoved.len()
    }

    /// Returns all unmoved values, in key order.
    pub(crate) fn unmoved(&self) -> impl Iterator<Item = (Key, Record)> {
        self.unmoved.iter().filter_map(|id| self.with_record(id))
    }

    /// Returns the deleted value that occupies the row of `key`.
    pub(crate) fn unmoved_of(&self, key: &[u8]) -> Option<(Key, Record)> {
        if self.unmoved.is_empty() {
            return None;
        }
        let next = self.unmoved.range((Key::from(key), 0)..).next();
        self.with_record(next.filter(|(found, _)| **found == *key)?)
    }

    /// Returns true if it is certain that no tombstone up to the revision `deferred` has ended the
    /// value that the revision `modified` has written.
    pub(crate) fn has_survived(&self, key: &[u8], modified: i64, deferred: i64) -> bool {
        let current = self.get(key, HistoryPoint::after(self.revision));
        // A tombstone cannot end a value that was written after it. For an older value, only an
        // index that has seen the tombstones can tell.
        modified >= deferred
            || (self.revision >= deferred && current.is_some_and(|now| now.modified == modified))
    }

    fn with_record(&self, (key, modified): &(Key, i64)) -> Option<(Key, Record)> {
        Some((key.clone(), *self.keys.get(key)?.written_at(*modified)?))
    }
}
