//! A table of fixed size with the last use of each key, by its hash.
//!
//! A full bucket forgets its oldest entry, so a key without an entry is among the least recently
//! used. Two keys of a bucket share an entry with a probability of 2⁻²⁴, which can only make one of
//! them look older or younger than it is.

use std::ops::Range;

use catena_proto::time::Mono;

/// The entries of a bucket, which have the size of a cache line.
const BUCKET_ENTRIES: usize = 8;
/// The bits of an entry that hold a time in milliseconds, enough for 34 years. The others hold the
/// high bits of the hash.
const TIME_MASK: u64 = (1 << 40) - 1;
const EMPTY: u64 = 0;

/// The last uses of the most recently used keys.
#[derive(Debug)]
pub(crate) struct LastUses(Vec<u64>);

impl LastUses {
    /// Creates a table that takes about `bytes` of memory, 8 for each key.
    pub(crate) fn new(bytes: usize) -> Self {
        let buckets = (bytes / size_of::<[u64; BUCKET_ENTRIES]>()).max(1);
        Self(vec![EMPTY; buckets * BUCKET_ENTRIES])
    }

    pub(crate) fn record(&mut self, hash: u64, now: Mono) {
        let oldest = || self.bucket(hash).min_by_key(|at| self.0[*at] & TIME_MASK);
        if let Some(at) = self.position(hash).or_else(oldest) {
            self.0[at] = (hash & !TIME_MASK) | now.as_millis().clamp(1, TIME_MASK);
        }
    }

    /// Frees the entry of a deleted key.
    pub(crate) fn forget(&mut self, hash: u64) {
        if let Some(at) = self.position(hash) {
            self.0[at] = EMPTY;
        }
    }

    pub(crate) fn get(&self, hash: u64) -> Option<Mono> {
        Some(Mono::from_millis(self.0[self.position(hash)?] & TIME_MASK))
    }

    fn position(&self, hash: u64) -> Option<usize> {
        let is_match = |entry: u64| entry != EMPTY && entry ^ hash <= TIME_MASK;
        self.bucket(hash).find(|at| is_match(self.0[*at]))
    }

    /// Returns the entries that the low 32 bits of a hash select.
    fn bucket(&self, hash: u64) -> Range<usize> {
        let first = (hash as u32 as usize % (self.0.len() / BUCKET_ENTRIES)) * BUCKET_ENTRIES;
        first..first + BUCKET_ENTRIES
    }
}
