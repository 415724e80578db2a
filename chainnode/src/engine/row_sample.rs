//! An in-memory sample of the live rows, which estimates the size and quantiles of any key range.
//!
//! It follows the rule of the LSM store's durable sample, from which it starts, but changes with
//! every commit instead of every flush. It has several levels, each eight times sparser than the
//! one before, so that an estimate visits a few thousand keys however large the range is.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::quota::QUOTA_BYTES_MIN;
use catena_proto::range::KeyRange;
use foldhash::fast::FixedState;
use parking_lot::Mutex;

use super::lsm::{SAMPLE_UNIT_BYTES, row_bytes};
use super::prefix_sample::{PrefixSample, Step};
use super::rows::data_bytes;
use super::store::{ChangeList, Space, Span, span_of};
use crate::space::quota::Limit;
use crate::space::quota::sampling::{Hashing, hash_of};

/// The number of levels. The sparsest has one key per GiB.
const LEVELS: usize = 5;
/// An estimate uses the sparsest level with this many keys in the range, for a standard error of
/// 3 %.
const ESTIMATE_KEYS_MIN: usize = 1024;
/// The check takes over if it is larger by the size divided by this: almost four standard errors of
/// the difference, and within the documented tenth.
const TOLERANCE_DIVISOR: u64 = 12;

/// The sample of one store. Its lock is never held during I/O.
#[derive(Debug, Default)]
pub(super) struct RowSample(Mutex<Levels>);

#[derive(Debug, Default)]
struct Levels {
    /// The keys of each level, and the bytes that each stands for. The first level has all keys.
    levels: [BTreeMap<Bytes, u64>; LEVELS],
    /// The hashes of the keys, which spare almost every write a search of the first level.
    hashes: HashSet<u64, FixedState>,
    prefixes: Vec<CheckedSample>,
}

impl RowSample {
    /// Adds the durable sample's keys of `span`, each with the bytes that it stands for.
    pub(super) fn extend(&self, span: Span<'_>, rows: Vec<(Bytes, u64)>) {
        let mut sample = self.0.lock();
        for prefix in &mut sample.prefixes {
            prefix.sample.add_rough(&span.to_range(), &rows);
            prefix.check.add_rough(&span.to_range(), &[]);
        }
        for (key, weight) in rows {
            let hash = hash_of(&key);
            sample.insert(&key, hash, weight);
        }
    }

    /// Follows the row changes of a commit.
    pub(super) fn observe(&self, changes: &ChangeList) {
        let mut sample = self.0.lock();
        for change in changes.iter().filter(|change| change.space == Space::Rows) {
            let hash = hash_of(change.key);
            for prefix in &mut sample.prefixes {
                if change.key.starts_with(&prefix.sample.prefix) {
                    let bytes = change.value.map_or(0, |row| data_bytes(change.key, row));
                    for sample in prefix.both() {
                        sample.observe(change.key, bytes);
                    }
                }
            }
            sample.remove(change.key, hash);
            let bytes = change
                .value
                .map_or(0, |row| row_bytes(change.key, row.len()));
            if hash % SAMPLE_UNIT_BYTES < bytes {
                sample.insert(&Bytes::copy_from_slice(change.key), hash, bytes);
            }
        }
    }

    /// Removes the keys of a span.
    pub(super) fn remove(&self, span: Span<'_>) {
        let mut sample = self.0.lock();
        for prefix in sample.prefixes.iter_mut().flat_map(CheckedSample::both) {
            prefix.remove(&span.to_range());
        }
        for (key, _) in within(&sample.levels[0], span) {
            let hash = hash_of(&key);
            sample.remove(&key, hash);
        }
    }

    /// Returns ascending keys of `span`, each with the bytes that it stands for.
    pub(super) fn rows(&self, span: Span<'_>) -> Vec<(Bytes, u64)> {
        self.0.lock().rows(span)
    }

    /// See [`super::PrefixSizes::track`].
    pub(super) fn track(&self, limits: &[Limit], seed: u64) -> bool {
        let mut levels = self.0.lock();
        let mut old = std::mem::take(&mut levels.prefixes);
        for Limit { prefix, bytes, .. } in limits {
            let kept = old.extract_if(.., |old| old.sample.prefix == prefix).next();
            let mut checked = kept.map(|kept| kept.corrected(seed)).unwrap_or_else(|| {
                let rows = levels.rows(span_of(&KeyRange::prefix(prefix.clone())));
                let held_bytes: u64 = rows.iter().map(|(_, weight)| weight).sum();
                // A sample for the limit would show a small prefix as empty.
                let bytes = held_bytes.max(QUOTA_BYTES_MIN).min(*bytes);
                CheckedSample::new(levels.sample_of(prefix, bytes.max(held_bytes / 2)), seed)
            });
            for sample in checked.both() {
                if sample.is_dense() {
                    sample.thin_out(sample.bytes);
                }
            }
            if let Some(bytes) = checked.sample.too_sparse_for(*bytes) {
                let sample = match checked.sample.hashing {
                    Hashing::Public => levels.sample_of(prefix, bytes),
                    Hashing::Secret(_) => checked.sample.retuned(bytes),
                };
                checked = CheckedSample::new(sample, seed);
            }
            levels.prefixes.push(checked);
        }
        let mut samples = levels.prefixes.iter_mut().flat_map(CheckedSample::both);
        samples.any(|sample| sample.is_rough())
    }

    pub(super) fn with_prefix<T>(
        &self,
        prefix: &[u8],
        work: impl FnOnce(&mut CheckedSample) -> T,
    ) -> Option<T> {
        let mut levels = self.0.lock();
        levels
            .prefixes
            .iter_mut()
            .find(|checked| checked.sample.prefix == prefix)
            .map(work)
    }

    /// Begins a step for the smallest rough prefix, which is soonest done and least exact.
    /// Reliable samples come later, and checks last. Returns the step, and true if it is that of a
    /// check.
    pub(super) fn begin_step(&self) -> Option<(Step, bool)> {
        let mut levels = self.0.lock();
        let samples = levels
            .prefixes
            .iter_mut()
            .flat_map(|checked| checked.both().into_iter().zip([false, true]));
        let rough = samples.filter(|(sample, _)| sample.is_rough());
        let (sample, is_check) = rough
            .min_by_key(|(sample, is_check)| (*is_check, sample.is_reliable(), sample.unit))?;
        Some((sample.begin_step()?, is_check))
    }
}

impl Levels {
    /// Starts the sample of a prefix that holds about `bytes`.
    fn sample_of(&self, prefix: &Bytes, bytes: u64) -> PrefixSample {
        let (mut sample, keys) = (
            PrefixSample::new(prefix.clone(), bytes, Hashing::Public),
            KeyRange::prefix(prefix.clone()),
        );
        // This is the sparsest level that has every key which the sample can select.
        let no = (sample.unit.bytes() / SAMPLE_UNIT_BYTES).max(1).ilog(8) as usize;
        let mut rows = within(&self.levels[no.min(LEVELS - 1)], span_of(&keys));
        rows.iter_mut()
            .for_each(|(key, weight)| *weight = self.levels[0][key]);
        sample.add_rough(&keys, &rows);
        sample.start_weighing();
        sample
    }

    fn rows(&self, span: Span<'_>) -> Vec<(Bytes, u64)> {
        let mut sparse = self.levels[1..]
            .iter()
            .rev()
            .map(|level| within(level, span));
        let enough = sparse.find(|rows| rows.len() >= ESTIMATE_KEYS_MIN);
        enough.unwrap_or_else(|| within(&self.levels[0], span))
    }

    fn insert(&mut self, key: &Bytes, hash: u64, bytes: u64) {
        self.hashes.insert(hash);
        let weight = bytes.max(SAMPLE_UNIT_BYTES);
        for (no, level) in self.levels.iter_mut().enumerate() {
            let unit_bytes = SAMPLE_UNIT_BYTES << (3 * no);
            // The low bits of the hash chose the key, so the levels must use others.
            if (hash >> 32) % unit_bytes < weight {
                level.insert(key.clone(), weight.max(unit_bytes));
            }
        }
    }

    fn remove(&mut self, key: &[u8], hash: u64) {
        if self.hashes.remove(&hash) {
            for level in &mut self.levels {
                level.remove(key);
            }
        }
    }
}

fn within(level: &BTreeMap<Bytes, u64>, span: Span<'_>) -> Vec<(Bytes, u64)> {
    if span.is_empty() {
        return Vec::new();
    }
    let end = span.end.map_or(Bound::Unbounded, Bound::Excluded);
    let rows = level.range::<[u8], _>((Bound::Included(span.start), end));
    rows.map(|(key, weight)| (key.clone(), *weight)).collect()
}

/// The check that the keys of a prefix do not avoid its sample.
///
/// A client can compute the public hash, and can learn from refusals which keys any sample selects.
/// A second sample with a secret hash therefore follows the prefix, and decides nothing. It starts
/// empty, so it is a lower bound until its rows are read. If it is clearly the larger one, it takes
/// over, and a new check begins.
#[derive(Debug)]
pub(super) struct CheckedSample {
    pub(super) sample: PrefixSample,
    pub(super) check: PrefixSample,
}

impl CheckedSample {
    pub(super) fn new(sample: PrefixSample, seed: u64) -> Self {
        let hashing = Hashing::Secret(seed);
        let mut check = PrefixSample::new(sample.prefix.clone(), sample.tuned_bytes, hashing);
        check.add_rough(&KeyRange::all(), &[]);
        Self { sample, check }
    }

    pub(super) const fn both(&mut self) -> [&mut PrefixSample; 2] {
        [&mut self.sample, &mut self.check]
    }

    /// Replaces the sample with its check if it has missed too much.
    pub(super) fn corrected(self, seed: u64) -> Self {
        let Self { sample, check } = &self;
        let unit = sample.unit.max(check.unit);
        let tolerance_bytes = sample.bytes.max(unit.tuned_bytes_min()) / TOLERANCE_DIVISOR;
        if sample.is_rough() || check.bytes <= sample.bytes + tolerance_bytes {
            return self;
        }
        Self::new(self.check, seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_visits_a_bounded_number_of_keys_at_any_size() {
        let (sample, key) = (RowSample::default(), |no: u64| no.to_be_bytes());
        let weighted = |no| (Bytes::copy_from_slice(&key(no)), SAMPLE_UNIT_BYTES);
        sample.extend(Span::ALL, (0..100_000).map(weighted).collect());
        for keys in [10, 5_000, 20_000, 100_000] {
            let rows = sample.rows(Span {
                start: &[],
                end: Some(&key(keys)),
            });
            assert!(rows.len() < 10 * ESTIMATE_KEYS_MIN, "{}", rows.len());
            let estimate: u64 = rows.iter().map(|(_, weight)| weight).sum();
            let bytes = keys * SAMPLE_UNIT_BYTES;
            assert!(estimate.abs_diff(bytes) < bytes / 10, "{estimate}, {bytes}");
        }
        sample.remove(Span::ALL);
        let left = sample.0.lock();
        assert!(left.hashes.is_empty() && left.levels.iter().all(BTreeMap::is_empty));
    }
}
