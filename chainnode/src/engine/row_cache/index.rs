//! The lossy hash index of the row cache, from a key's hash to a position in the ring.
//!
//! Random access soon touches every page of an index, so it starts small. It doubles by linear
//! hashing: an insertion splits a few buckets by one bit of their tags, and nothing pauses.

use super::ring::POSITION_BITS;

/// The bits of a slot that hold a part of the key's hash.
const TAG_BITS: u32 = u64::BITS - POSITION_BITS;
const TAG_MASK: u64 = (1 << TAG_BITS) - 1;
/// The index starts with fewer buckets than this, unless it would double too often.
const INITIAL_BUCKETS_MAX: usize = 1 << 15;
/// The most doublings. Each takes one bit from those that tell the tags of a bucket apart.
const DOUBLINGS_MAX: u32 = 10;
/// Insertions per bucket at which the index doubles. Fewer than 1 in 1,000 then find theirs full.
const LOAD_MAX: usize = 2;
/// Buckets that an insertion splits during a doubling, which so ends before the load has grown.
const SPLITS_AT_ONCE: usize = 16;

/// A key's bucket and tag. Keys with equal hashes share a slot and evict each other, so a write
/// need not compare keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Hash {
    bucket: u32,
    /// Never zero, which marks a free slot.
    tag: u32,
}

impl Hash {
    pub(super) fn new(hash: u64) -> Self {
        Self {
            bucket: (hash >> 32) as u32,
            tag: ((hash & TAG_MASK) as u32).max(1),
        }
    }

    fn is_in(self, slot: u64) -> bool {
        slot & TAG_MASK == u64::from(self.tag)
    }
}

/// A bucket of the index; one CPU cache line.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Bucket {
    /// A position above a tag, or zero. The least slot is thus a free one, or else the oldest.
    slots: [u64; 7],
    /// Number of changes in the store to keys of this bucket, or of the one that it split from.
    changes: u64,
}

pub(super) struct Index {
    buckets: Vec<Bucket>,
    initial_buckets: usize,
    /// The doublings that have begun, and their limit.
    doublings: u32,
    doublings_max: u32,
    insertions: usize,
}

impl Index {
    pub(super) fn new(bytes_max: usize) -> Self {
        let mut buckets: Vec<Bucket> = Vec::new();
        let mut buckets_max = (bytes_max / size_of::<Bucket>()).max(1);
        // This reserves only addresses, but a budget can exceed what the kernel grants.
        while buckets.try_reserve_exact(buckets_max).is_err() && buckets_max > 1 {
            buckets_max /= 2;
        }
        let is_enough = |doublings: &u32| buckets_max >> doublings < INITIAL_BUCKETS_MAX;
        let doublings_max = (0..DOUBLINGS_MAX).find(is_enough).unwrap_or(DOUBLINGS_MAX);
        let initial_buckets = buckets_max >> doublings_max;
        buckets.resize(initial_buckets, Bucket::default());
        Self {
            buckets,
            initial_buckets,
            doublings: 0,
            doublings_max,
            insertions: 0,
        }
    }

    fn bucket_no(&self, hash: Hash) -> usize {
        let initial = ((u64::from(hash.bucket) * self.initial_buckets as u64) >> 32) as usize;
        let copy = hash.tag as usize & ((1 << self.doublings) - 1);
        match initial + copy * self.initial_buckets {
            no if no < self.buckets.len() => no,
            unsplit => unsplit - self.doubled_buckets() / 2,
        }
    }

    /// Returns the number of buckets at the end of the current doubling.
    const fn doubled_buckets(&self) -> usize {
        self.initial_buckets << self.doublings
    }

    fn bucket_mut(&mut self, hash: Hash) -> &mut Bucket {
        let no = self.bucket_no(hash);
        &mut self.buckets[no]
    }

    /// Returns a number that grows with every [`Index::count_change`] of `hash`.
    pub(super) fn changes(&self, hash: Hash) -> u64 {
        self.buckets[self.bucket_no(hash)].changes
    }

    pub(super) fn count_change(&mut self, hash: Hash) {
        self.bucket_mut(hash).changes += 1;
    }

    pub(super) fn find(&self, hash: Hash) -> Option<u64> {
        let slots = &self.buckets[self.bucket_no(hash)].slots;
        let slot = slots.iter().find(|slot| hash.is_in(**slot))?;
        Some(slot >> TAG_BITS)
    }

    pub(super) fn remove(&mut self, hash: Hash) {
        let slots = &mut self.bucket_mut(hash).slots;
        if let Some(slot) = slots.iter_mut().find(|slot| hash.is_in(**slot)) {
            *slot = 0;
        }
    }

    /// Adds a hash that the index does not have, in a free slot of its bucket or else the oldest.
    pub(super) fn insert(&mut self, hash: Hash, position: u64) {
        if let Some(oldest) = self.bucket_mut(hash).slots.iter_mut().min() {
            *oldest = position << TAG_BITS | u64::from(hash.tag);
        }
        self.insertions += 1;
        if self.insertions > LOAD_MAX * self.doubled_buckets()
            && self.doublings < self.doublings_max
        {
            self.doublings += 1;
        }
        let unsplit = self.doubled_buckets() - self.buckets.len();
        (0..unsplit.min(SPLITS_AT_ONCE)).for_each(|_| self.split());
    }

    /// Splits the next bucket of the current doubling.
    fn split(&mut self) {
        let (source, bit) = (
            self.buckets.len() - self.doubled_buckets() / 2,
            1 << (self.doublings - 1),
        );
        let mut new = self.buckets[source];
        for (kept, moved) in self.buckets[source].slots.iter_mut().zip(&mut new.slots) {
            *(if *kept & bit == 0 { moved } else { kept }) = 0;
        }
        self.buckets.push(new);
    }

    /// Frees all slots.
    pub(super) fn clear(&mut self) {
        for bucket in &mut self.buckets {
            bucket.slots.fill(0);
        }
    }

    /// Returns the memory of the buckets in use.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.buckets[..])
    }
}
