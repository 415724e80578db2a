//! Key ranges known to hold only tombstones, so that a walk reads a long run of them once.
//!
//! A walk records each run that it passes, later walks jump over it, and a commit that puts a key
//! into one shrinks it. The gaps live in memory only, and any of them may be forgotten.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::key_after;

use super::super::store::{ChangeList, Space};
use super::keys::{self, KeySpan};

/// Minimum number of consecutive tombstones that are recorded as a gap. Reading fewer again is
/// cheaper than seeking past them.
pub(super) const GAP_TOMBSTONES_MIN: usize = 256;
/// Maximum number of gaps in all key spaces. The least recently extended gap is forgotten first.
const GAPS_MAX: usize = 1024;

#[derive(Clone, Debug)]
struct Gap {
    keys: KeySpan,
    /// Value of [`Gaps::inserted`] when the gap was last extended.
    insertion: u64,
}

/// Disjoint gaps in key order. No gap crosses from one space into another.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps {
    gaps: Vec<Gap>,
    inserted: u64,
}

impl Gaps {
    /// Returns the first gap that a walk over a non-empty range meets.
    pub(super) fn first_in(&self, keys: &KeySpan, reverse: bool) -> Option<&KeySpan> {
        let mut inside = self.overlapping(keys);
        let at = if reverse {
            inside.next_back()
        } else {
            inside.next()
        };
        Some(&self.gaps[at?].keys)
    }

    fn overlapping(&self, keys: &KeySpan) -> std::ops::Range<usize> {
        let first = self.gaps.partition_point(|gap| gap.keys.end <= keys.start);
        first..self.gaps.partition_point(|gap| gap.keys.start < keys.end)
    }

    /// Adds a range of one space without live keys, joined with the gaps that it touches.
    pub(super) fn insert(&mut self, mut keys: KeySpan) {
        let mut joined = self.overlapping(&keys);
        let touches =
            |one: &KeySpan, next: &KeySpan| one.end == next.start && one.start[0] == next.start[0];
        if joined.start > 0 && touches(&self.gaps[joined.start - 1].keys, &keys) {
            joined.start -= 1;
        }
        let next = self.gaps.get(joined.end);
        joined.end += usize::from(next.is_some_and(|next| touches(&keys, &next.keys)));
        for gap in &self.gaps[joined.clone()] {
            keys = keys.start.min(gap.keys.start.clone())..keys.end.max(gap.keys.end.clone());
        }
        self.inserted += 1;
        let insertion = self.inserted;
        self.gaps.splice(joined, [Gap { keys, insertion }]);
        self.forget_oldest();
    }

    /// Returns the gaps that remain after a commit, or `None` if it changes none. A gap keeps
    /// only its parts before the first new key and after the last.
    pub(super) fn after(&self, changes: &ChangeList) -> Option<Self> {
        if self.gaps.is_empty() {
            return None;
        }
        let of_space = |space| {
            let prefix = keys::prefix(space);
            self.overlapping(&keys::of_prefixes(prefix, prefix))
        };
        let (meta, rows) = (of_space(Space::Meta), of_space(Space::Rows));
        let mut filled: BTreeMap<usize, (Bytes, Bytes)> = BTreeMap::new();
        for change in changes.iter().filter(|change| change.value.is_some()) {
            let positions = match change.space {
                Space::Meta => meta.clone(),
                Space::Rows => rows.clone(),
            };
            let gaps = &self.gaps[positions.clone()];
            let started = gaps.partition_point(|gap| &gap.keys.start[1..] <= change.key);
            let Some(gap) = gaps[..started].last() else {
                continue;
            };
            let end = keys::in_space(change.space, &gap.keys).end;
            if end.is_none_or(|end| change.key < end) {
                let key = keys::join(keys::prefix(change.space), change.key);
                let entry = filled.entry(positions.start + started - 1);
                let (first, last) = entry.or_insert_with(|| (key.clone(), key.clone()));
                if key < *first {
                    *first = key;
                } else if key > *last {
                    *last = key;
                }
            }
        }
        if filled.is_empty() {
            return None;
        }
        let mut after = self.clone();
        for (at, (first, last)) in filled.into_iter().rev() {
            let Gap { keys, insertion } = self.gaps[at].clone();
            let parts = [keys.start..first, key_after(&last)..keys.end].into_iter();
            let parts = parts.filter(|keys| !keys.is_empty());
            after
                .gaps
                .splice(at..=at, parts.map(|keys| Gap { keys, insertion }));
        }
        after.forget_oldest();
        Some(after)
    }

    fn forget_oldest(&mut self) {
        while self.gaps.len() > GAPS_MAX {
            let oldest = (0..self.gaps.len()).min_by_key(|at| self.gaps[*at].insertion);
            self.gaps.remove(oldest.unwrap_or(0));
        }
    }
}
