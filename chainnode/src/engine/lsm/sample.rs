//! A sample of the live entries, which estimates their total size without a read before a write.
//!
//! An entry is in the sample with a probability proportional to its size, decided by the hash of
//! its key, and stands for [`UNIT_BYTES`] or its own size, whichever is larger. The sample is
//! stored in the tables, in the same flush as the entries that it describes.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

use bytes::Bytes;
use catena_table::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::cursor::Merge;
use super::error::Error;
use super::keys::{
    KeySpan, SAMPLE, {self},
};
use super::sstable::entry_bytes;
use super::version::Version;

/// The sampling interval: on average one key is kept in memory for this many bytes of data. The
/// estimate's standard error is 10 % at 25 MiB, and 1 % at 2.5 GiB.
pub(super) const UNIT_BYTES: u64 = 256 << 10;
/// The memory of a sampled key beyond its bytes: its entries in two half-full trees and a hash set,
/// and the headers of its allocations.
const KEY_OVERHEAD_BYTES: u64 = 256;

/// The sampled keys and the estimates derived from them.
#[derive(Debug, Default)]
pub(super) struct ByteSample {
    /// Table keys, and the bytes that each stands for.
    weights: BTreeMap<Bytes, u64>,
    key_bytes: u64,
    live_bytes: u64,
    dead_bytes: u64,
}

/// The changes that a flush makes to the sample.
#[derive(Debug, Default)]
pub(super) struct SampleChanges {
    /// The new weight of each changed key, in key order; `None` removes the key from the sample.
    weights: Vec<(Bytes, Option<u64>)>,
    tombstone_bytes: u64,
}

impl ByteSample {
    /// Reads the sample from the tables.
    pub(super) fn load(version: &Version) -> Result<Self, Error> {
        let (mut sample, keys) = (Self::default(), keys::of_prefixes(SAMPLE, SAMPLE));
        let mut entries = Merge::new(&version.runs, &keys, false);
        while let Some(entry) = entries.advance()? {
            let raw = entry.value().and_then(Value::plain);
            let weight = raw.and_then(|raw| raw.try_into().ok());
            let key = Bytes::copy_from_slice(&entry.key()[1..]);
            sample.set(key, weight.map(u64::from_le_bytes));
        }
        Ok(sample)
    }

    /// Returns the estimated size of the live entries.
    pub(super) const fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the estimated size of all tombstones written, and entries overwritten or removed,
    /// since the store was opened.
    pub(super) const fn dead_bytes(&self) -> u64 {
        self.dead_bytes
    }

    /// Returns the memory of this sample, and of the row sample that has the same keys.
    pub(super) fn memory_bytes(&self) -> u64 {
        2 * self.key_bytes + KEY_OVERHEAD_BYTES * self.weights.len() as u64
    }

    /// Returns at most `count` table keys, each of which stands for an equal share of the live data.
    pub(super) fn spread(&self, count: u64) -> Vec<Bytes> {
        let (share, mut keys, mut passed) = (self.live_bytes.div_ceil(count), Vec::new(), 0);
        for (key, weight) in &self.weights {
            passed += weight;
            keys.resize((passed / share.max(1)) as usize, key.clone());
        }
        keys
    }

    /// Returns the sampled rows among the table keys `keys`, under their own keys, each with the bytes
    /// that it stands for.
    pub(super) fn rows(&self, keys: KeySpan) -> Vec<(Bytes, u64)> {
        let rows = self.weights.range(keys);
        rows.map(|(key, weight)| (key.slice(1..), *weight))
            .collect()
    }

    /// Starts to collect the changes of a flush.
    pub(super) fn sampler(&self) -> Sampler<'_> {
        Sampler {
            sampled: self.weights.keys().peekable(),
            changes: SampleChanges::default(),
        }
    }

    /// Applies the changes of a flush that succeeded.
    pub(super) fn apply(&mut self, changes: SampleChanges) {
        self.dead_bytes += changes.tombstone_bytes;
        for (key, weight) in changes.weights {
            self.set(key, weight);
        }
    }

    /// Removes the keys of a non-empty range, and returns the range of their stored entries.
    pub(super) fn remove(&mut self, keys: &KeySpan) -> KeySpan {
        for (key, weight) in self.weights.extract_if(keys.clone(), |_, _| true) {
            self.key_bytes -= key.len() as u64;
            self.live_bytes -= weight;
            self.dead_bytes += weight;
        }
        keys::join(SAMPLE, &keys.start)..keys::join(SAMPLE, &keys.end)
    }

    fn set(&mut self, key: Bytes, weight: Option<u64>) {
        let key_bytes = key.len() as u64;
        let old = match weight {
            Some(weight) => self.weights.insert(key, weight),
            None => self.weights.remove(&key),
        };
        self.live_bytes = self.live_bytes + weight.unwrap_or(0) - old.unwrap_or(0);
        self.key_bytes += weight.map_or(0, |_| key_bytes);
        self.key_bytes -= old.map_or(0, |_| key_bytes);
        self.dead_bytes += old.unwrap_or(0);
    }
}

/// Collects [`SampleChanges`] from entries in key order.
pub(super) struct Sampler<'a> {
    sampled: Peekable<btree_map::Keys<'a, Bytes, u64>>,
    pub(super) changes: SampleChanges,
}

impl Sampler<'_> {
    /// Notes that `key` is set to a value of this size, or removed.
    pub(super) fn observe(&mut self, key: &[u8], value: Option<usize>) {
        let mut was_sampled = false;
        while let Some(passed) = self.sampled.next_if(|other| &other[..] <= key) {
            was_sampled = passed == key;
        }
        let bytes = entry_bytes(key, value.unwrap_or(0));
        let is_sampled = value.is_some() && xxh3_64(key) % UNIT_BYTES < bytes;
        if is_sampled || was_sampled {
            let weight = is_sampled.then_some(bytes.max(UNIT_BYTES));
            let key = Bytes::copy_from_slice(key);
            self.changes.weights.push((key, weight));
        }
        if value.is_none() {
            self.changes.tombstone_bytes += bytes;
        }
    }
}

impl SampleChanges {
    pub(super) const fn is_empty(&self) -> bool {
        self.weights.is_empty()
    }

    /// Returns the table entries that store these changes, in key order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Bytes, Option<[u8; 8]>)> {
        let weights = self.weights.iter();
        weights.map(|(key, weight)| (keys::join(SAMPLE, key), weight.map(u64::to_le_bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(sample: &mut ByteSample, keys: std::ops::Range<u32>, value: Option<&[u8]>) {
        let mut sampler = sample.sampler();
        keys.for_each(|no| sampler.observe(&no.to_be_bytes(), value.map(<[u8]>::len)));
        let changes = sampler.changes;
        sample.apply(changes);
    }

    fn assert_near(estimate: u64, bytes: u64) {
        assert!(estimate.abs_diff(bytes) <= bytes / 5, "{estimate}, {bytes}");
    }

    #[test]
    fn the_estimate_follows_puts_overwrites_and_deletes_of_any_size() {
        let (mut sample, large) = (ByteSample::default(), vec![0; 4 << 20]);
        write(&mut sample, 0..100_000, Some(&[0; 1000]));
        assert_near(sample.live_bytes(), 100_000_000);
        write(&mut sample, 0..100, Some(&large));
        assert_near(sample.live_bytes(), 500_000_000);
        write(&mut sample, 0..100, Some(b"small"));
        assert_near(sample.live_bytes(), 100_000_000);
        assert_near(sample.dead_bytes(), 400_000_000);
        write(&mut sample, 0..50_000, None);
        assert_near(sample.live_bytes(), 50_000_000);
        sample.remove(&(Bytes::new()..Bytes::from_static(&[1])));
        assert_eq!((sample.live_bytes(), sample.memory_bytes()), (0, 0));
    }
}
