//! In-memory samples of the prefixes that have a quota, each as fine as its size needs.
//!
//! A sample starts from the durable one, which is too coarse for a small quota and includes the
//! overhead of rows. Those keys are *rough* until a background read has replaced them.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use foldhash::fast::FixedState;

use super::EngineError;
use super::lsm::{ROWS_PREFIX, SAMPLE_UNIT_BYTES};
use crate::space::quota::Limit;
use crate::space::quota::sampling::{
    DURABLE_UNIT_BYTES, HASHED_PREFIX, Hashing, Reading, Unit, Weights,
};

const _: () = assert!(DURABLE_UNIT_BYTES == SAMPLE_UNIT_BYTES && HASHED_PREFIX == ROWS_PREFIX);

/// The factor by which a prefix may outgrow its unit. It bounds a sample at about 16,000 keys.
const GROWTH_MAX: u64 = 2;
/// The same while the size is rough, and may consist mostly of the overhead of tiny rows.
const ROUGH_GROWTH_MAX: u64 = 8;
/// The rows that one step reads by their keys.
const STEP_KEYS_MAX: usize = 64;

/// An engine's estimates of the keys and values under prefixes. Every method may block.
pub trait PrefixSizes {
    /// Keeps a sample of suitable density for each of `limits`, and no others. Returns true if
    /// some rows are rough. `seed` is a new random number, which no client may learn.
    fn track(&self, limits: &[Limit], seed: u64) -> bool;

    /// Returns the size of `range`, which lies within `prefix`, if that is tracked.
    fn reading(&self, prefix: &[u8], range: &KeyRange) -> Option<Reading>;

    /// Reads a bounded number of rough rows. Returns true if writers may be waiting for the next
    /// step. Calls must not overlap.
    ///
    /// # Errors
    /// [`EngineError`]. The unreadable range keeps its first estimate, and is not read again.
    fn refine(&self) -> Result<bool, EngineError>;
}

#[derive(Debug)]
pub(super) struct PrefixSample {
    pub(super) prefix: Bytes,
    pub(super) unit: Unit,
    pub(super) hashing: Hashing,
    /// The selected keys, and the sizes of their rows.
    rows: BTreeMap<Bytes, u64>,
    /// The bytes that each stands for. Heads share it, so the first change after a reading copies it.
    weights: Arc<Weights>,
    pub(super) bytes: u64,
    /// The size for which the unit was chosen.
    pub(super) tuned_bytes: u64,
    rough: VecDeque<KeyRange>,
    /// The hashes of the keys that have changed during a step; `None` if no valid step runs.
    changed: Option<HashSet<u64, FixedState>>,
}

/// The next rough rows to read.
pub(super) struct Step {
    pub(super) prefix: Bytes,
    pub(super) range: KeyRange,
    /// The first keys of the range, if no other row can be selected.
    pub(super) keys: Option<Vec<Bytes>>,
}

/// The result of a step.
#[derive(Default)]
pub(super) struct StepRows {
    /// The keys, each with the size of its key and value.
    pub(super) sizes: Vec<(Bytes, u64)>,
    /// The start of the unread rest of the range, if any.
    pub(super) next: Option<Bytes>,
}

impl PrefixSample {
    /// Returns an empty sample for about `bytes`.
    pub(super) fn new(prefix: Bytes, bytes: u64, hashing: Hashing) -> Self {
        Self {
            prefix,
            unit: Unit::for_size(bytes),
            hashing,
            rows: BTreeMap::new(),
            weights: Arc::default(),
            bytes: 0,
            tuned_bytes: bytes,
            rough: VecDeque::new(),
            changed: None,
        }
    }

    /// Returns true if the sample has too many keys.
    pub(super) fn is_dense(&self) -> bool {
        let growth_max = if self.is_rough() {
            ROUGH_GROWTH_MAX
        } else {
            GROWTH_MAX
        };
        Unit::for_size(self.bytes / growth_max) > self.unit
    }

    /// Drops the keys that a sample for about `bytes` does not select. It selects no others, so no
    /// row has to be read.
    pub(super) fn thin_out(&mut self, bytes: u64) {
        (self.unit, self.tuned_bytes) = (Unit::for_size(bytes).max(self.unit), bytes);
        (self.weights, self.bytes) = (Arc::default(), 0);
        for (key, row_bytes) in std::mem::take(&mut self.rows) {
            self.set(&key, self.hashing.of(&key), row_bytes);
        }
    }

    /// Returns the size for which a new sample should be made, if this one has too few keys.
    pub(super) fn too_sparse_for(&self, limit_bytes: u64) -> Option<u64> {
        let bytes = self.bytes.max(limit_bytes);
        // Far above its limit, a size that wavers must not start one sample after another.
        let has_shrunk = bytes == limit_bytes || bytes < self.tuned_bytes / 2;
        (has_shrunk && Unit::for_size(bytes) < self.unit && !self.is_rough()).then_some(bytes)
    }

    /// Starts a sample for about `bytes` from the rows of this one.
    pub(super) fn retuned(&self, bytes: u64) -> Self {
        let mut sample = Self::new(self.prefix.clone(), bytes, self.hashing);
        let all = KeyRange::all();
        let rows = self.within(&all).map(|(key, weight)| (key.clone(), weight));
        sample.add_rough(&all, &Vec::from_iter(rows));
        sample
    }

    pub(super) fn is_rough(&self) -> bool {
        !self.rough.is_empty()
    }

    /// Adds the durable sample's `rows` of a range that was not written by commits.
    pub(super) fn add_rough(&mut self, range: &KeyRange, rows: &[(Bytes, u64)]) {
        if let Some(range) = range.overlap(&KeyRange::prefix(self.prefix.clone())) {
            for (key, weight) in rows.iter().filter(|(key, _)| range.contains(key)) {
                self.set(key, self.hashing.of(key), *weight);
            }
            self.rough.push_back(range);
        }
    }

    /// Follows the change of a row to `row_bytes`, which is 0 for a deletion.
    pub(super) fn observe(&mut self, key: &[u8], row_bytes: u64) {
        let hash = self.hashing.of(key);
        if let Some(changed) = &mut self.changed {
            changed.insert(hash);
        }
        self.set(key, hash, row_bytes);
    }

    pub(super) fn remove(&mut self, range: &KeyRange) {
        self.changed = None;
        let keys: Vec<Bytes> = self.within(range).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.set(&key, self.hashing.of(&key), 0);
        }
    }

    pub(super) fn reading(&self, range: &KeyRange) -> Reading {
        let (bytes, squares) = self
            .within(range)
            .fold((0, 0), |(bytes, squares), (_, weight)| {
                (bytes + weight, squares + self.unit.square(weight))
            });
        Reading {
            bytes,
            squares,
            hashing: self.hashing,
            is_rough: self
                .rough
                .iter()
                .any(|rough| rough.overlap(range).is_some()),
            unit: self.unit,
            weights: Arc::clone(&self.weights),
        }
    }

    /// Begins a step. No commit may be under way, and the rows must be read afterward.
    pub(super) fn begin_step(&mut self) -> Option<Step> {
        let range = self.rough.front()?.clone();
        self.changed = Some(HashSet::default());
        let keys = self
            .within(&range)
            .take(STEP_KEYS_MAX)
            .map(|(key, _)| key.clone());
        let has_all_keys =
            self.hashing == Hashing::Public && self.unit.bytes() >= DURABLE_UNIT_BYTES;
        Some(Step {
            prefix: self.prefix.clone(),
            keys: has_all_keys.then(|| keys.collect()),
            range: range.clone(),
        })
    }

    pub(super) fn finish_step(&mut self, read: &StepRows) {
        let Some(changed) = self.changed.take() else {
            return;
        };
        for (key, row_bytes) in &read.sizes {
            let hash = self.hashing.of(key);
            if !changed.contains(&hash) {
                self.set(key, hash, *row_bytes);
            }
        }
        if let Some((KeyRange { end, .. }, start)) = self.rough.pop_front().zip(read.next.clone()) {
            let rest = KeyRange { start, end };
            if !rest.is_empty() {
                self.rough.push_front(rest);
            }
        }
    }

    /// Returns the selected keys of `range`, and the bytes that each stands for.
    fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, u64)> {
        let from = (Bound::Included(&range.start), Bound::Unbounded);
        self.rows
            .range::<Bytes, _>(from)
            .take_while(move |(key, _)| range.contains(key))
            .map(|(key, row_bytes)| (key, self.unit.bytes().max(*row_bytes)))
    }

    fn set(&mut self, key: &[u8], hash: u64, row_bytes: u64) {
        let weight = self.unit.weight(hash, row_bytes);
        if weight == self.weights.get(&hash).copied().unwrap_or(0) {
            if weight > 0
                && let Some(known_bytes) = self.rows.get_mut(key)
            {
                *known_bytes = row_bytes;
            }
            return;
        }
        let weights = Arc::make_mut(&mut self.weights);
        let old = if weight == 0 {
            weights.remove(&hash);
            self.rows.remove(key)
        } else {
            weights.insert(hash, weight);
            self.rows.insert(Bytes::copy_from_slice(key), row_bytes)
        };
        let old_weight = old.map_or(0, |old_bytes| self.unit.bytes().max(old_bytes));
        self.bytes = self.bytes + weight - old_weight;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_does_not_bring_back_rows_that_were_removed_meanwhile() {
        let all = KeyRange::all();
        let stale = || StepRows {
            sizes: vec![("p/a".into(), 5000), ("p/b".into(), 7000)],
            next: Some("p/c".into()),
        };
        let mut sample = PrefixSample::new("p/".into(), 1 << 20, Hashing::Public);
        sample.add_rough(&all, &[]);
        sample.begin_step();
        sample.observe(b"p/a", 0);
        sample.finish_step(&stale());
        assert_eq!(sample.reading(&all).bytes, 7000);
        sample.begin_step();
        sample.remove(&all);
        sample.finish_step(&stale());
        assert_eq!(sample.reading(&all).bytes, 0);
    }
}
