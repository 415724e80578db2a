//! In-memory samples of the prefixes that have a quota, each as fine as its size needs.
//!
//! A sample starts from the durable one, which is too coarse for a small quota and includes the
//! overhead of rows. Those keys are *rough* until a background read has replaced them.
//!
//! That read takes seconds for millions of rows, and writers near a limit wait for a rough size. So
//! the durable keys are first *weighed*: their rows are read, and the overhead is taken out. The size
//! then counts as soon as it rests on enough keys, which for a large prefix is at once.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use foldhash::fast::FixedState;

use super::EngineError;
use super::lsm::{ROWS_PREFIX, SAMPLE_UNIT_BYTES, row_bytes};
use super::rows::data_bytes;
use crate::space::quota::Limit;
use crate::space::quota::sampling::{
    DURABLE_UNIT_BYTES, HASHED_PREFIX, Hashing, Reading, Unit, Weights, hash_of,
};

const _: () = assert!(DURABLE_UNIT_BYTES == SAMPLE_UNIT_BYTES && HASHED_PREFIX == ROWS_PREFIX);

/// The factor by which a prefix may outgrow its unit. It bounds a sample at about 16,000 keys.
const GROWTH_MAX: u64 = 2;
/// The same while the size is rough, and may consist mostly of the overhead of tiny rows.
const ROUGH_GROWTH_MAX: u64 = 8;
/// The rows that one step reads by their keys.
const STEP_KEYS_MAX: usize = 64;
/// A size counts once it is this many standard errors: the documented tenth is then four of them.
const ERRORS_PER_SIZE_MIN: u64 = 40;
/// The durable keys that are added to the error, since rows without any such key show none.
const UNSEEN_KEYS: u64 = 4;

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
    /// The durable keys that remain to be weighed; `None` if only reading `rough` can tell its size.
    unweighed: Option<Vec<Bytes>>,
    /// The hashes of the keys that have changed during a step; `None` if no valid step runs.
    changed: Option<HashSet<u64, FixedState>>,
}

/// The next rough rows to read.
pub(super) struct Step {
    pub(super) prefix: Bytes,
    pub(super) range: KeyRange,
    /// The first keys of the range, if no other row can be selected.
    pub(super) keys: Option<Vec<Bytes>>,
    /// The sample's unit, if `keys` are durable ones that the step only weighs.
    weighs_for: Option<Unit>,
}

impl Step {
    /// Returns the size with which the encoded `row` of one of [`Self::keys`] enters the sample.
    pub(super) fn size_of(&self, key: &[u8], row: &[u8]) -> u64 {
        let bytes = data_bytes(key, row);
        let Some(unit) = self.weighs_for else {
            return bytes;
        };
        let stored_bytes = row_bytes(key, row.len()).min(DURABLE_UNIT_BYTES);
        // A key stands for at least a unit, so only a share of the lighter ones may stay.
        if hash_of(key) % DURABLE_UNIT_BYTES * unit.bytes() < bytes * DURABLE_UNIT_BYTES {
            bytes * DURABLE_UNIT_BYTES / stored_bytes
        } else {
            0
        }
    }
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
            unweighed: None,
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
        self.stop_weighing();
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

    /// Returns true if the size is within the documented error, even if rows are still rough.
    pub(super) fn is_reliable(&self) -> bool {
        let standard_error = || {
            let weights = self.weights.values().copied();
            let sampled = weights.filter(|weight| *weight < DURABLE_UNIT_BYTES);
            let variance: u64 = sampled.map(|weight| weight.pow(2)).sum();
            (variance + UNSEEN_KEYS * DURABLE_UNIT_BYTES.pow(2)).isqrt()
        };
        let is_weighed = self.unweighed.as_ref().is_some_and(Vec::is_empty);
        !self.is_rough() || (is_weighed && self.bytes >= ERRORS_PER_SIZE_MIN * standard_error())
    }

    /// Makes the next steps weigh the keys of a sample that has just started from the durable one.
    pub(super) fn start_weighing(&mut self) {
        // With a larger unit, the steps read only those keys anyway.
        let is_finer = self.unit.bytes() < DURABLE_UNIT_BYTES;
        self.unweighed = is_finer.then(|| self.rows.keys().cloned().collect());
    }

    fn stop_weighing(&mut self) {
        if self.unweighed.take().is_some_and(|keys| !keys.is_empty()) {
            self.changed = None;
        }
    }

    /// Adds the durable sample's `rows` of a range that was not written by commits.
    pub(super) fn add_rough(&mut self, range: &KeyRange, rows: &[(Bytes, u64)]) {
        if let Some(range) = range.overlap(&KeyRange::prefix(self.prefix.clone())) {
            for (key, weight) in rows.iter().filter(|(key, _)| range.contains(key)) {
                self.set(key, self.hashing.of(key), *weight);
            }
            self.rough.push_back(range);
            self.stop_weighing();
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
        let mut rough = self.rough.iter();
        let has_unread_rows = rough.any(|rough| rough.overlap(range).is_some());
        Reading {
            bytes,
            squares,
            hashing: self.hashing,
            is_rough: has_unread_rows && !self.is_reliable(),
            has_unread_rows,
            unit: self.unit,
            weights: Arc::clone(&self.weights),
        }
    }

    /// Begins a step. No commit may be under way, and the rows must be read afterward.
    pub(super) fn begin_step(&mut self) -> Option<Step> {
        let range = self.rough.front()?.clone();
        self.changed = Some(HashSet::default());
        let has_all_keys =
            self.hashing == Hashing::Public && self.unit.bytes() >= DURABLE_UNIT_BYTES;
        let unweighed = self.unweighed.as_ref();
        let to_weigh = unweighed.and_then(|keys| keys.rchunks(STEP_KEYS_MAX).next());
        let to_read = || {
            let keys = self.within(&range).take(STEP_KEYS_MAX);
            has_all_keys.then(|| keys.map(|(key, _)| key.clone()).collect())
        };
        Some(Step {
            prefix: self.prefix.clone(),
            keys: to_weigh.map(Vec::from).or_else(to_read),
            weighs_for: to_weigh.map(|_| self.unit),
            range,
        })
    }

    pub(super) fn finish_step(&mut self, read: &StepRows) {
        let Some(changed) = self.changed.take() else {
            return;
        };
        let unweighed = self.unweighed.as_mut().filter(|keys| !keys.is_empty());
        let is_weighing = unweighed.is_some();
        if let Some(keys) = unweighed {
            keys.truncate(keys.len().saturating_sub(STEP_KEYS_MAX));
        }
        for (key, row_bytes) in &read.sizes {
            let hash = self.hashing.of(key);
            // A durable key that was written before its step stands for no others any more.
            let is_current = is_weighing && self.weights.get(&hash) != Some(&DURABLE_UNIT_BYTES);
            if !is_current && !changed.contains(&hash) {
                self.set(key, hash, *row_bytes);
            }
        }
        if is_weighing {
            return;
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
    fn weighing_keeps_a_row_that_was_written_since_and_ends_with_a_transfer() {
        let (all, durable) = (KeyRange::all(), |key: &'static str| {
            (key.into(), DURABLE_UNIT_BYTES)
        });
        let mut sample = PrefixSample::new("p/".into(), 1 << 20, Hashing::Public);
        sample.add_rough(
            &all,
            &[durable("p/a"), durable("p/b"), ("p/c".into(), 99 << 20)],
        );
        sample.start_weighing();
        sample.observe(b"p/a", 5000);
        assert!(sample.reading(&all).is_rough);
        let keys = sample.begin_step().and_then(|step| step.keys);
        let sizes = keys.into_iter().flatten().map(|key| (key, 100_000));
        let (sizes, next) = (sizes.collect(), None);
        sample.finish_step(&StepRows { sizes, next });
        let reading = sample.reading(&all);
        assert_eq!(reading.bytes, 105_000 + (99 << 20));
        assert!(reading.has_unread_rows && !reading.is_rough);
        sample.add_rough(&all, &[durable("p/d")]);
        assert!(sample.reading(&all).is_rough);
    }

    #[test]
    fn weighed_keys_that_are_lighter_than_the_unit_do_not_inflate_the_size() {
        const ROWS: u64 = 1_000_000;
        let unit = Unit::for_size(512 << 20);
        let step = Step {
            prefix: Bytes::new(),
            range: KeyRange::all(),
            keys: None,
            weighs_for: Some(unit),
        };
        // An empty value, so that three quarters of each row are overhead.
        let row = [0; 13];
        let keys = (0..ROWS).map(|no| (no.to_be_bytes(), hash_of(&no.to_be_bytes())));
        let durable =
            keys.filter(|(key, hash)| hash % DURABLE_UNIT_BYTES < row_bytes(key, row.len()));
        let weights = durable.map(|(key, hash)| unit.weight(hash, step.size_of(&key, &row)));
        let bytes: u64 = weights.sum();
        assert!((5 * ROWS..11 * ROWS).contains(&bytes), "{bytes}");
    }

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
