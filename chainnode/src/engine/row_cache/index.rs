//! The lossy hash index of the row cache, from a key's hash to a position in the ring.
//!
//! Random access soon touches every page of an index, so it starts small. It doubles by linear
//! hashing: an insertion splits a few buckets by one bit of their tags, and nothing pauses.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use super::ring::POSITION_BITS;

/// A slot has a position above these bits, which are the flag [`WAS_READ`] and a tag.
const POSITION_SHIFT: u32 = u64::BITS - POSITION_BITS;
const WAS_READ: u64 = 1 << (POSITION_SHIFT - 1);
/// The bits of a slot that hold a part of the key's hash.
const TAG_MASK: u64 = WAS_READ - 1;
/// The bits of a hash by which a repeated miss is recognized.
const MISSED_BITS: u32 = 14;
const MISSED_MASK: u32 = (1 << MISSED_BITS) - 1;
/// A bucket remembers its latest miss, and one in this many for longer. Fewer than a bucket has slots
/// would keep out a set of keys that take turns.
const MISSES_PER_KEPT: u32 = 8;
/// The index starts with fewer buckets than this, unless it would double too often.
const INITIAL_BUCKETS_MAX: usize = 1 << 13;
/// Maximum number of times that the index doubles. Each doubling leaves one bit fewer to
/// distinguish the tags in a bucket.
const DOUBLINGS_MAX: u32 = 9;
/// Insertions per bucket at which the index doubles. Fewer than 1 in 1,000 then find theirs full.
const LOAD_MAX: usize = 2;
/// Buckets that an insertion splits during a doubling, which so ends before the load has grown.
const SPLITS_AT_ONCE: usize = 16;

/// A key's shard, bucket and tag. Keys with equal hashes share a slot and evict each other, so a
/// write need not compare keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Hash {
    pub(super) shard: u8,
    bucket: u32,
    /// Never zero, which marks a free slot.
    tag: u32,
}

impl Hash {
    pub(super) fn new(hash: u64) -> Self {
        Self {
            shard: (hash >> POSITION_SHIFT) as u8,
            bucket: (hash >> 32) as u32,
            tag: ((hash & TAG_MASK) as u32).max(1),
        }
    }

    fn is_in(self, slot: &AtomicU64) -> bool {
        slot.load(Relaxed) & TAG_MASK == u64::from(self.tag)
    }
}

/// A bucket of the index; one CPU cache line. Readers share it, and change only its atomics.
#[derive(Default)]
#[repr(align(64))]
struct Bucket {
    /// Zero if free. Of two others, the lesser is the older one.
    slots: [AtomicU64; 7],
    /// Number of changes in the store to keys of this bucket, or of the one that it split from.
    changes: u32,
    /// Parts of the hashes of two keys that were missed and not cached, and a count of such misses.
    missed: AtomicU32,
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
        buckets.resize_with(initial_buckets, Bucket::default);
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

    /// Returns a number that differs after every [`Index::count_change`] of `hash`.
    pub(super) fn changes(&self, hash: Hash) -> u32 {
        self.buckets[self.bucket_no(hash)].changes
    }

    pub(super) fn count_change(&mut self, hash: Hash) {
        let changes = &mut self.bucket_mut(hash).changes;
        *changes = changes.wrapping_add(1);
    }

    fn slot(&self, hash: Hash) -> Option<&AtomicU64> {
        let slots = &self.buckets[self.bucket_no(hash)].slots;
        slots.iter().find(|slot| hash.is_in(slot))
    }

    pub(super) fn find(&self, hash: Hash) -> Option<u64> {
        Some(self.slot(hash)?.load(Relaxed) >> POSITION_SHIFT)
    }

    /// Like [`Self::find`], and notes that the entry has been read.
    pub(super) fn find_to_read(&self, hash: Hash) -> Option<u64> {
        let slot = self.slot(hash)?;
        let bits = slot.load(Relaxed);
        // Without a write, the cache line of a hot key stays shared among the cores.
        if bits & WAS_READ == 0 {
            slot.store(bits | WAS_READ, Relaxed);
        }
        Some(bits >> POSITION_SHIFT)
    }

    /// Returns true if `hash` has its entry at `position`, and that has been read.
    pub(super) fn was_read(&self, hash: Hash, position: u64) -> bool {
        let bits = self.slot(hash).map_or(0, |slot| slot.load(Relaxed));
        bits & WAS_READ != 0 && bits >> POSITION_SHIFT == position
    }

    /// Iterates over the positions of the entries that have been read, including evicted ones.
    pub(super) fn read_positions(&self) -> impl Iterator<Item = u64> {
        let slots = self.buckets.iter().flat_map(|bucket| &bucket.slots);
        let read = slots
            .map(|slot| slot.load(Relaxed))
            .filter(|bits| bits & WAS_READ != 0);
        read.map(|bits| bits >> POSITION_SHIFT)
    }

    /// Notes a miss, and returns true if it repeats a recent one. Concurrent calls can lose a note.
    pub(super) fn note_miss(&self, hash: Hash) -> bool {
        let missed = &self.buckets[self.bucket_no(hash)].missed;
        let (bits, own) = (missed.load(Relaxed), hash.bucket & MISSED_MASK);
        let [latest, mut kept] = [bits, bits >> MISSED_BITS].map(|tag| tag & MISSED_MASK);
        if own == latest || own == kept {
            return true;
        }
        // If each miss pushed out the older one, three keys that take turns would never be cached.
        let count = (bits >> (2 * MISSED_BITS)) + 1;
        if count >= MISSES_PER_KEPT {
            kept = own;
        }
        let count = count % MISSES_PER_KEPT;
        missed.store((count << MISSED_BITS | kept) << MISSED_BITS | own, Relaxed);
        false
    }

    pub(super) fn remove(&mut self, hash: Hash) {
        if let Some(slot) = self.slot(hash) {
            slot.store(0, Relaxed);
        }
    }

    /// Adds a hash that the index does not have. It takes a free slot of its bucket, or else the
    /// oldest that is evicted or has not been read. Entries before `first_position` are evicted.
    pub(super) fn insert(&mut self, hash: Hash, position: u64, first_position: u64) {
        let is_hot = |bits: u64| bits & WAS_READ != 0 && bits >> POSITION_SHIFT >= first_position;
        let slots = self.bucket_mut(hash).slots.iter_mut();
        let slots = slots.map(AtomicU64::get_mut);
        if let Some(oldest) = slots.min_by_key(|bits| (is_hot(**bits), **bits)) {
            *oldest = position << POSITION_SHIFT | u64::from(hash.tag);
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
        let source = &mut self.buckets[source];
        let mut new = Bucket {
            changes: source.changes,
            missed: source.missed.load(Relaxed).into(),
            ..Bucket::default()
        };
        for (kept, moved) in source.slots.iter_mut().zip(&mut new.slots) {
            if *kept.get_mut() & bit != 0 {
                std::mem::swap(kept, moved);
            }
        }
        self.buckets.push(new);
    }

    /// Frees all slots.
    pub(super) fn clear(&mut self) {
        for bucket in &mut self.buckets {
            bucket.slots = Default::default();
        }
    }

    /// Returns the memory of the buckets in use.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.buckets[..])
    }
}
