//! An index of locks by key. One instance has the locks that prepares hold, and another those that
//! requests wait for.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::batch::Batch;
use catena_proto::config::KeyRange;
use catena_proto::op::Command;
use catena_proto::transaction::{LockMode, LockSet};
use catena_proto::turn::GrantRequest;

/// The locks of several owners.
#[derive(Clone, Debug)]
pub(super) struct LockIndex<Owner> {
    keys: BTreeMap<Bytes, Vec<(Owner, LockMode)>>,
    /// Shared locks. Every search for an exclusive lock visits all of them.
    ranges: Vec<(Owner, KeyRange)>,
}

impl<Owner> Default for LockIndex<Owner> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            ranges: Vec::new(),
        }
    }
}

impl<Owner: Copy + Eq> LockIndex<Owner> {
    pub(super) fn insert(&mut self, owner: Owner, locks: &LockSet) {
        for (key, mode) in &locks.keys {
            let owners = self.keys.entry(key.clone()).or_default();
            owners.push((owner, *mode));
        }
        let ranges = locks.ranges.iter().map(|range| (owner, range.clone()));
        self.ranges.extend(ranges);
    }

    pub(super) fn remove(&mut self, owner: Owner, locks: &LockSet) {
        for (key, _) in &locks.keys {
            if let Entry::Occupied(mut owners) = self.keys.entry(key.clone()) {
                owners.get_mut().retain(|(other, _)| *other != owner);
                if owners.get().is_empty() {
                    owners.remove();
                }
            }
        }
        if !locks.ranges.is_empty() {
            self.ranges.retain(|(other, _)| *other != owner);
        }
    }

    pub(super) const fn range_count(&self) -> usize {
        self.ranges.len()
    }

    /// Returns true if any lock covers `key`.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key) || self.ranges.iter().any(|(_, range)| range.contains(key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    /// Returns the owners of the locks that conflict with `locks`, possibly several times.
    pub(super) fn conflicts<'a>(&'a self, locks: &'a LockSet) -> impl Iterator<Item = Owner> {
        self.conflicts_by_key(locks).map(|(_, owner)| owner)
    }

    /// Like [`Self::conflicts`], each with a key that both locks cover.
    pub(super) fn conflicts_by_key<'a>(
        &'a self,
        locks: &'a LockSet,
    ) -> impl Iterator<Item = (&'a Bytes, Owner)> {
        let on_keys = locks.keys.iter().flat_map(|(key, mode)| {
            let owners = self.keys.get(key).into_iter().flatten();
            // Two locks on a key conflict unless both are shared. `Exclusive` is the lower mode.
            let conflicting =
                owners.filter(move |(_, held)| held.min(mode) == &LockMode::Exclusive);
            conflicting.map(move |(owner, _)| (key, *owner))
        });
        let in_ranges = locks
            .ranges
            .iter()
            .flat_map(|range| self.exclusive_in(range));
        let of_ranges = self.ranges.iter().filter_map(|(owner, range)| {
            let from = locks.keys.partition_point(|(key, _)| *key < range.start);
            let mut inside = locks.keys[from..]
                .iter()
                .take_while(|(key, _)| range.contains(key));
            let (key, _) = inside.find(|(_, mode)| *mode == LockMode::Exclusive)?;
            Some((key, *owner))
        });
        on_keys.chain(in_ranges).chain(of_ranges)
    }

    /// Returns the owners of exclusive locks on `key`.
    pub(super) fn exclusive_on(&self, key: &[u8]) -> impl Iterator<Item = Owner> {
        self.keys
            .get(key)
            .into_iter()
            .flat_map(|owners| exclusive(owners))
    }

    /// Returns the exclusive locks in `range`, in key order.
    pub(super) fn exclusive_in(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, Owner)> {
        let start = &range.start[..];
        let end = range.end.as_deref().map(|end| end.max(start));
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.keys.range::<[u8], _>((Bound::Included(start), end));
        keys.flat_map(|(key, owners)| exclusive(owners).map(move |owner| (key, owner)))
    }
}

fn exclusive<Owner: Copy>(owners: &[(Owner, LockMode)]) -> impl DoubleEndedIterator<Item = Owner> {
    let exclusive = owners
        .iter()
        .filter(|(_, mode)| *mode == LockMode::Exclusive);
    exclusive.map(|(owner, _)| *owner)
}

/// T3: returns the locks of a batch: exclusive for the keys that either branch changes.
pub(super) fn locks_of_batch(batch: &Batch, ranges: &[KeyRange]) -> LockSet {
    let changed = batch.changes.iter().chain(&batch.otherwise);
    let checked = batch.conditions.iter().map(|condition| &condition.key);
    LockSet::new(
        changed.map(|change| &change.key),
        checked.chain(&batch.reads),
        disjoint(ranges),
    )
}

/// Joins the ranges that overlap. Each range that crosses a shard's bound has a copy of that key,
/// and many copies could make a prepare larger than its request.
fn disjoint(ranges: &[KeyRange]) -> Vec<KeyRange> {
    let mut ranges = ranges.to_vec();
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|next, kept| {
        let overlaps = kept.contains(&next.start);
        if overlaps {
            kept.end = kept.end.take().zip(next.end.take()).map(|(a, b)| a.max(b));
        }
        overlaps
    });
    ranges
}

/// Returns the locks that a request within one shard must not conflict with.
pub(super) fn locks_of(command: &Command) -> LockSet {
    match command {
        Command::Write { key, .. } => exclusive_locks([key]),
        Command::Batch(batch) => locks_of_batch(batch, &[]),
        Command::Transaction(transaction) => locks_of_batch(&transaction.batch, &[]),
        Command::LoadRows(rows) => exclusive_locks(rows.iter().map(|row| &row.key)),
        Command::MirrorRows(mirror) => exclusive_locks(mirror.rows.iter().map(|row| &row.key)),
        Command::Turn(GrantRequest::Turn(turn)) => turn.locks.clone(),
        Command::Turn(GrantRequest::Stamp { .. })
        | Command::OpenSession
        | Command::CloseSession(_)
        | Command::RaiseVersions(_) => LockSet::default(),
    }
}

/// Returns exclusive locks on keys that ascend.
pub(super) fn exclusive_locks<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> LockSet {
    let keys = keys
        .into_iter()
        .map(|key| (key.clone(), LockMode::Exclusive));
    LockSet {
        keys: keys.collect(),
        ranges: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(no: u8) -> Bytes {
        vec![no].into()
    }

    fn lock_set() -> impl Strategy<Value = LockSet> {
        let mode = prop_oneof![Just(LockMode::Exclusive), Just(LockMode::Shared)];
        let keys = proptest::collection::btree_map((0..8_u8).prop_map(key), mode, 0..4);
        let range = (0..8_u8, proptest::option::of(1..4_u8)).prop_map(|(start, count)| KeyRange {
            start: key(start),
            end: count.map(|count| key(start + count)),
        });
        (keys, proptest::collection::vec(range, 0..2)).prop_map(|(keys, ranges)| LockSet {
            keys: keys.into_iter().collect(),
            ranges,
        })
    }

    fn mode_on(locks: &LockSet, key: &Bytes) -> Option<LockMode> {
        let own = locks.keys.iter().find(|(own, _)| own == key);
        let in_range = locks.ranges.iter().any(|range| range.contains(key));
        (own.map(|(_, mode)| *mode)).or(in_range.then_some(LockMode::Shared))
    }

    proptest! {
        #[test]
        fn two_sets_conflict_if_one_changes_a_key_of_the_other(
            held in lock_set(),
            wanted in lock_set(),
            released in lock_set(),
        ) {
            let mut claims = LockIndex::default();
            claims.insert(1, &held);
            claims.insert(2, &released);
            claims.remove(2, &released);
            let conflicts = (0..8).map(key).any(|key| {
                let modes = mode_on(&held, &key).zip(mode_on(&wanted, &key));
                modes.is_some_and(|modes| modes != (LockMode::Shared, LockMode::Shared))
            });
            prop_assert_eq!(claims.conflicts(&wanted).max(), conflicts.then_some(1));
        }
    }

    #[test]
    fn overlapping_ranges_share_one_lock() {
        let range = |(start, end): (&'static str, Option<&'static str>)| KeyRange {
            start: start.into(),
            end: end.map(Bytes::from),
        };
        let named = [
            ("x", None),
            ("b", Some("c")),
            ("a", Some("d")),
            ("y", Some("z")),
            ("c", Some("e")),
        ];
        let locks = locks_of_batch(&Batch::default(), &named.map(range));
        assert_eq!(locks.ranges, [("a", Some("e")), ("x", None)].map(range));
    }
}
