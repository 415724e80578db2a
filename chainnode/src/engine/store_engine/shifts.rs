//! The deadlines of rows that a merge has moved to another shard's clock.
//!
//! Rewriting those rows would pause both shards for as long as it takes. The engine instead
//! remembers, for each range of keys, the distance between stored and real deadlines. It adds that
//! distance when it reads a row, and subtracts it when it writes one, so no other module and no
//! peer sees a stored deadline. The row cache has rows as they are stored, and the expiry index has
//! real deadlines.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use catena_proto::config::KeyRange;
use catena_proto::ids::LogTime;
use catena_proto::repair::RowDigest;

use super::{StoreEngine, span_of, walk_prefix};
use crate::engine::store::{ChangeList, Reads, Space, Store};
use crate::engine::{EngineError, RowChange, StoredRow, meta, rows};

/// Tombstones after which the search for a row in a range gives up, and takes the range as in use.
const TOMBSTONES_MAX: usize = 256;

/// The combined effect of any number of merges on a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shift {
    ms: i64,
    /// The earliest result. A merge moves a long overdue deadline no further back than log time 1,
    /// and later merges move it on from there. It is at most a second ahead of the shard's clock.
    floor: u64,
}

impl Shift {
    const NONE: Self = Self { ms: 0, floor: 1 };

    /// Returns the shift of [`catena_proto::merge::MergeRecord::deadline_after`].
    pub(super) const fn by(ms: i64) -> Self {
        Self { ms, ..Self::NONE }
    }

    pub(super) fn apply(self, deadline: LogTime) -> LogTime {
        let moved = deadline.get().saturating_add_signed(self.ms);
        LogTime::new(moved.max(self.floor))
    }

    const fn invert(self, deadline: LogTime) -> LogTime {
        LogTime::new(deadline.get().saturating_sub_signed(self.ms))
    }

    fn followed_by(self, ms: i64) -> Self {
        Self {
            ms: self.ms.saturating_add(ms),
            floor: self.floor.saturating_add_signed(ms).max(1),
        }
    }

    fn encode(self) -> Vec<u8> {
        [self.ms.to_le_bytes(), self.floor.to_le_bytes()].concat()
    }

    fn decode(mut payload: Bytes) -> Option<Self> {
        let shift = Self {
            ms: payload.try_get_i64_le().ok()?,
            floor: payload.try_get_u64_le().ok()?,
        };
        payload.is_empty().then_some(shift)
    }
}

/// The shift of each key. An entry applies from its key up to the next entry.
///
/// A merge adds at most two entries. The next merge of its shard removes those whose rows are gone,
/// and a wipe removes all of its range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Shifts(BTreeMap<Bytes, Shift>);

impl Shifts {
    /// Reads the stored entries.
    pub(super) fn load(reads: &impl Reads) -> Result<Self, EngineError> {
        let (prefix, mut found) = (meta::shift_key(&[]), BTreeMap::new());
        walk_prefix(reads, &prefix, &mut |key, raw| {
            let shift = Shift::decode(meta::payload(&key, &raw)?);
            let start = Bytes::copy_from_slice(&key[prefix.len()..]);
            found.insert(start, shift.ok_or_else(|| meta::corrupt(&key))?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Self(found))
    }

    fn of(&self, key: &[u8]) -> Shift {
        let mut up_to_key = self
            .0
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        up_to_key
            .next_back()
            .map_or(Shift::NONE, |(_, shift)| *shift)
    }

    /// Returns true if any key of `range` has a shift.
    pub(super) fn affects(&self, range: &KeyRange) -> bool {
        let mut later = self
            .0
            .range::<[u8], _>((Bound::Excluded(&range.start[..]), Bound::Unbounded));
        self.of(&range.start) != Shift::NONE
            || later.next().is_some_and(|(start, _)| range.contains(start))
    }

    /// Returns the row with its real deadline, given the stored one.
    #[inline]
    pub(super) fn read(&self, key: &[u8], mut row: StoredRow) -> StoredRow {
        if !self.0.is_empty() {
            row.expires = row.expires.map(|stored| self.of(key).apply(stored));
        }
        row
    }

    /// Decodes a stored row, and returns it with its real deadline.
    pub(super) fn decode_row(&self, key: &[u8], raw: &Bytes) -> Result<StoredRow, EngineError> {
        rows::read_row(key, raw.clone()).map(|row| self.read(key, row))
    }

    /// Returns the digest of a stored row, which may be corrupt. It is the same on every member,
    /// also on one that got the row by state transfer and so has no shift.
    pub(super) fn digest(&self, key: &[u8], raw: &Bytes) -> RowDigest {
        match self.decode_row(key, raw) {
            Ok(row) => rows::row_digest(&row),
            Err(_) => rows::corrupt_digest(raw),
        }
    }

    /// Returns the row as it must be stored.
    #[inline]
    pub(super) fn to_stored<'a>(&self, key: &[u8], row: &'a StoredRow) -> Cow<'a, StoredRow> {
        match row.expires.filter(|_| !self.0.is_empty()) {
            None => Cow::Borrowed(row),
            Some(real) => Cow::Owned(StoredRow {
                expires: Some(self.of(key).invert(real)),
                ..row.clone()
            }),
        }
    }

    /// Returns the deadline that a read finds after `real` was written: that one, or the floor.
    pub(super) fn as_read(&self, key: &[u8], real: LogTime) -> LogTime {
        real.max(LogTime::new(self.of(key).floor))
    }

    /// Like [`Self::to_stored`], for the rows of a batch.
    pub(super) fn all_to_stored<'a>(&self, changes: &'a [RowChange]) -> Cow<'a, [RowChange]> {
        if self.0.is_empty() {
            return Cow::Borrowed(changes);
        }
        let stored = changes.iter().map(|change| RowChange {
            key: change.key.clone(),
            row: change
                .row
                .as_ref()
                .map(|row| self.to_stored(&change.key, row).into_owned()),
            seq: change.seq,
        });
        Cow::Owned(stored.collect())
    }

    /// Moves the deadlines of `range` by `ms`.
    pub(super) fn add(&mut self, range: &KeyRange, ms: i64) {
        self.update(range, |_, shift| shift.followed_by(ms));
    }

    /// Removes the shifts of `range`, which has no rows.
    pub(super) fn clear(&mut self, range: &KeyRange) {
        self.update(range, |_, _| Shift::NONE);
    }

    /// Removes the entries within one shard's `range` that no row needs.
    pub(super) fn prune(&mut self, range: &KeyRange, reads: &impl Reads) {
        if self.0.is_empty() {
            return;
        }
        let mut previous = Shift::NONE;
        self.update(range, |part, shift| {
            if may_have_rows(reads, part) {
                previous = shift;
            }
            previous
        });
    }

    /// Replaces the shift of each part of `range` that has its own, in the order of their keys.
    fn update(&mut self, range: &KeyRange, mut new: impl FnMut(&KeyRange, Shift) -> Shift) {
        for boundary in [&range.start].into_iter().chain(&range.end) {
            self.0.insert(boundary.clone(), self.of(boundary));
        }
        let mut entries = self.0.range_mut(range.start.clone()..).peekable();
        while let Some((start, shift)) = entries.next_if(|(start, _)| range.contains(start)) {
            let part = KeyRange {
                start: start.clone(),
                end: entries.peek().map(|(next, _)| Bytes::clone(next)),
            };
            *shift = new(&part, *shift);
        }
        let mut previous = Shift::NONE;
        self.0
            .retain(|_, shift| std::mem::replace(&mut previous, *shift) != *shift);
    }
}

fn may_have_rows(reads: &impl Reads, range: &KeyRange) -> bool {
    let mut has_row = false;
    let mut visit = |_, _| {
        has_row = true;
        Ok(ControlFlow::Break(()))
    };
    let stopped = reads.walk_step(
        Space::Rows,
        span_of(range),
        false,
        TOMBSTONES_MAX,
        &mut visit,
    );
    has_row || !matches!(stopped, Ok(None))
}

impl<S: Store> StoreEngine<S> {
    /// Returns the current shifts. They stay current for a caller that holds the writer lock.
    pub(super) fn shifts(&self) -> Arc<Shifts> {
        Arc::clone(&self.shifts.read())
    }

    /// Commits `changes` and the shifts `new`, so that a reader sees both or neither. The caller
    /// holds the writer lock.
    pub(super) fn commit_with_shifts(
        &self,
        mut changes: ChangeList,
        new: Shifts,
    ) -> Result<(), EngineError> {
        let old = self.shifts();
        if new == *old {
            return changes.commit_to(&self.store);
        }
        for start in old.0.keys().filter(|start| !new.0.contains_key(*start)) {
            changes.meta(&meta::shift_key(start), None);
        }
        for (start, shift) in &new.0 {
            if old.0.get(start) != Some(shift) {
                changes.meta(&meta::shift_key(start), Some(&shift.encode()));
            }
        }
        let mut current = self.shifts.write();
        changes.commit_to(&self.store)?;
        *current = Arc::new(new);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::memory::MemoryStore;

    fn range(start: u8, end: u8) -> KeyRange {
        KeyRange {
            start: vec![start].into(),
            end: Some(vec![end].into()),
        }
    }

    proptest! {
        #[test]
        fn several_merges_have_the_effect_of_each_in_turn(
            merges in proptest::collection::vec((0..4_u8, 1..4_u8, -50..50_i64), 0..6),
            key in 0..8_u8,
            stored in 1..60_u64,
        ) {
            let (mut shifts, mut expected) = (Shifts::default(), LogTime::new(stored));
            for (start, len, ms) in merges {
                shifts.add(&range(start, start + len), ms);
                if (start..start + len).contains(&key) {
                    expected = Shift::by(ms).apply(expected);
                }
            }
            let shift = shifts.of(&[key]);
            prop_assert_eq!(shift.apply(LogTime::new(stored)), expected);
            prop_assert_eq!(shift.apply(shift.invert(expected)), expected);
        }
    }

    #[test]
    fn only_ranges_with_rows_keep_an_entry() {
        let store = MemoryStore::default();
        let mut changes = ChangeList::default();
        changes.raw(Space::Rows, &[7], Some(b"row"));
        changes.commit_to(&store).expect("a commit");
        let mut shifts = Shifts::default();
        for start in 1..100 {
            shifts.add(&range(start, start + 1), start.into());
            shifts.prune(&range(0, start + 1), &store.snapshot());
            assert!(shifts.0.len() <= 2, "{shifts:?}");
        }
        assert_eq!(shifts.of(&[7]).ms, 7);
        shifts.clear(&range(0, 100));
        assert_eq!(shifts, Shifts::default());
    }
}
