//! An index of locks by key. One instance has the locks that prepares hold, and another those that
//! requests wait for.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::batch::Batch;
use catena_proto::config::KeyRange;
use catena_proto::internal::transaction::{LockMode, LockSet};
use catena_proto::op::Command;

/// The locks of several owners.
#[derive(Clone, Debug)]
pub(super) struct Claims<Owner> {
    keys: BTreeMap<Bytes, Vec<(Owner, LockMode)>>,
    /// Shared locks. Every search for an exclusive lock visits all of them.
    ranges: Vec<(Owner, KeyRange)>,
}

impl<Owner> Default for Claims<Owner> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            ranges: Vec::new(),
        }
    }
}

impl<Owner: Copy + Eq> Claims<Owner> {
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

    /// Returns the owners of the locks that conflict with `locks`, possibly several times.
    pub(super) fn conflicts(&self, locks: &LockSet) -> impl Iterator<Item = Owner> {
        let on_keys = locks.keys.iter().flat_map(|(key, mode)| {
            let owners = self.keys.get(key).into_iter().flatten();
            let conflicting =
                owners.filter(move |(_, held)| held.min(mode) == &LockMode::Exclusive);
            conflicting.map(|(owner, _)| *owner)
        });
        let in_ranges = locks
            .ranges
            .iter()
            .flat_map(|range| self.exclusive_in(range));
        let of_ranges = self.ranges.iter().filter(|(_, range)| {
            let from = locks.keys.partition_point(|(key, _)| *key < range.start);
            let mut inside = locks.keys[from..]
                .iter()
                .take_while(|(key, _)| range.contains(key));
            inside.any(|(_, mode)| *mode == LockMode::Exclusive)
        });
        on_keys
            .chain(in_ranges.map(|(_, owner)| owner))
            .chain(of_ranges.map(|(owner, _)| *owner))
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
    let changed = changed.map(|change| (change.key.clone(), LockMode::Exclusive));
    let read = batch
        .conditions
        .iter()
        .map(|op| &op.key)
        .chain(&batch.reads);
    let read = read.map(|key| (key.clone(), LockMode::Shared));
    let mut keys: Vec<_> = changed.chain(read).collect();
    keys.sort_unstable();
    keys.dedup_by(|weaker, kept| weaker.0 == kept.0);
    let ranges = ranges.to_vec();
    LockSet { keys, ranges }
}

/// Returns the locks that a write within one shard must not conflict with.
pub(super) fn locks_of(command: &Command) -> LockSet {
    match command {
        Command::Write { key, .. } => exclusive_locks([key]),
        Command::Batch(batch) => locks_of_batch(batch, &[]),
        Command::Transaction(transaction) => locks_of_batch(&transaction.batch, &[]),
        Command::LoadRows(rows) => exclusive_locks(rows.iter().map(|row| &row.key)),
        Command::OpenSession | Command::CloseSession(_) | Command::RaiseVersions(_) => {
            LockSet::default()
        }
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
            let mut claims = Claims::default();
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
}
