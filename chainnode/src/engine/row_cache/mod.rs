//! The row cache: recently read or written rows, in decoded form.
//!
//! It gets most of a node's memory. A hit needs no table search, no checksum and no thread of the
//! read pool, and a cached row does not bring the rest of its block along.
//!
//! Coherence rule: a writer calls [`RowCache::update`] or [`RowCache::invalidate`] after its commit
//! and before it reports the commit. A row that is being read concurrently is then not inserted,
//! because its bucket's change counter has advanced.
//!
//! Every write on every member passes through the cache, so it minimizes CPU cache misses. Rows are
//! stored consecutively in a ring buffer, and are found through a lossy index. This is the design
//! of MICA's cache mode. Both parts grow with use. Keys are spread over shards with a lock each.
//!
//! Two rules keep the hot rows in a full cache:
//!
//! - **Admission.** A row enters only at its second miss within a short time. A sweep that reads
//!   each key once evicts nothing, and takes no write lock. Scans do not use the cache at all.
//! - **Eviction** follows CLOCK: the oldest row leaves only if it has not been read since it
//!   entered or was last the oldest.

mod entry;
mod index;
mod ring;
#[cfg(test)]
mod tests;

use std::hash::BuildHasher;
use std::num::NonZero;

use bytes::Bytes;
use foldhash::quality::RandomState;
use parking_lot::{Mutex, RwLock};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use self::index::{Hash, Index};
use self::ring::{Ring, UNIT_BYTES};
use super::prefetch::prefetch;
use super::{RowChange, StoredRow};

/// Longest value that a write adds to the cache, in bytes. A longer one is cached once it is read,
/// because the copy would slow down every member's writes.
const WRITTEN_BYTES_MAX: usize = 4 << 10;
/// Shards for each core, so that a reader seldom meets a writer, and their limit.
const SHARDS_PER_CORE: usize = 2;
const SHARDS_MAX: usize = 64;
/// The least size of a shard, whose segments then hold the largest rows.
const SHARD_BYTES_MIN: usize = 8 << 20;
/// Number of rows that are prefetched together and updated under one lock, which blocks readers for
/// a few microseconds.
const ROWS_AT_ONCE: usize = 32;
/// Bytes that are prefetched from the start of an entry, whose length is not known yet.
const PREFETCHED_BYTES: usize = 128;
/// The part of the cache that large values may take is its size divided by this.
const LARGE_DIVISOR: usize = 4;
/// The granularity with which they take it, because each change locks all shards.
const LARGE_STEP_BYTES: u64 = 1 << 20;
/// Divisor of the cache size that gives the size of the index: one slot per 64-byte row.
const INDEX_DIVISOR: usize = 8;
/// The most entries that the hand passes to make room for one row, while readers of the shard wait:
/// this many, and one for each [`UNITS_PER_STEP`] of the row. If that is not enough, it is not
/// cached.
const HAND_STEPS_MAX: u16 = 32;
const UNITS_PER_STEP: u16 = 2;

/// A cache of decoded rows with a bounded size.
pub(super) struct RowCache {
    hasher: RandomState,
    /// The independently locked parts of the cache. Their number is a power of two.
    shards: Box<[ShardLock]>,
    large: LargeValues,
    lent: Mutex<Lent>,
}

/// The memory that the rings leave to others, in bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Lent {
    store_bytes: u64,
    large_bytes: u64,
}

/// The alignment keeps the locks of two shards out of one CPU cache line.
#[repr(align(128))]
struct ShardLock(RwLock<Shard>);

impl RowCache {
    /// Creates an empty cache that uses at most `bytes` of memory.
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let shards = (SHARDS_PER_CORE * cores).min(bytes / SHARD_BYTES_MIN);
        let shards = 1 << shards.clamp(1, SHARDS_MAX).ilog2();
        let hasher = RandomState::default();
        let shard = |_| ShardLock(RwLock::new(Shard::new(bytes / shards, hasher.clone())));
        Self {
            shards: (0..shards).map(shard).collect(),
            hasher,
            large: LargeValues::new(bytes / LARGE_DIVISOR),
            lent: Mutex::default(),
        }
    }

    /// Returns the row of `key` from the cache, or else from `read`. Absent keys are cached too.
    ///
    /// # Errors
    /// Those of `read`.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        self.get_with(key, Bytes::copy_from_slice, read)
    }

    /// Like [`Self::get`]. `copy` copies a cached value, under the cache's lock.
    pub(super) fn get_with<E>(
        &self,
        key: &[u8],
        copy: impl FnOnce(&[u8]) -> Bytes,
        read: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        let hash = self.hash(key);
        let lock = self.shard(hash);
        let changes = {
            let shard = lock.read();
            let held = shard
                .index
                .find_to_read(hash)
                .and_then(|at| shard.ring.at(at));
            let large = || self.large.get(key);
            if let Some(row) = held.and_then(|held| entry::decode(held, key, copy, large)) {
                return Ok(row);
            }
            shard.changes(hash)
        };
        let row = read()?;
        if let Some(row) = row.as_ref().filter(|row| entry::is_large(row)) {
            self.admit_large(hash, changes, key, row);
            return Ok(Some(row.clone()));
        }
        let is_admitted = {
            let shard = lock.read();
            shard.has_room_for(key, row.as_ref()) || shard.index.note_miss(hash)
        };
        if is_admitted {
            let mut shard = lock.write();
            if shard.changes(hash) == changes {
                shard.put(hash, key, row.as_ref());
            }
        }
        Ok(row)
    }

    /// Caches a large row at its second miss, even if there is free space, because that costs a copy.
    #[cold]
    fn admit_large(&self, hash: Hash, changes: u32, key: &[u8], row: &StoredRow) {
        let lock = self.shard(hash);
        if !self.large.accepts(&row.value) || !lock.read().index.note_miss(hash) {
            return;
        }
        let value = Bytes::copy_from_slice(&row.value);
        let mut shard = lock.write();
        if shard.changes(hash) == changes {
            self.large.insert(key, value);
            shard.put(hash, key, Some(row));
        }
        drop(shard);
        self.lend_to_large_values();
    }

    fn lend_to_large_values(&self) {
        self.change_lent(|lent| {
            lent.large_bytes = self.large.bytes().next_multiple_of(LARGE_STEP_BYTES);
        });
    }

    /// Prefetches the entries of keys that are about to be read.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        for keys in keys.chunks(ROWS_AT_ONCE) {
            self.fetch(keys.iter().copied());
        }
    }

    /// Updates rows that changed in the store. Written rows are often read soon, so they fill free
    /// space, but a full cache only updates keys that it already has.
    pub(super) fn update(&self, changes: &[RowChange]) {
        for changes in changes.chunks(ROWS_AT_ONCE) {
            let hashes = self.fetch(changes.iter().map(|change| &change.key[..]));
            for no in self.shards_of(&hashes[..changes.len()]) {
                let mut shard = self.shards[no].0.write();
                let own = changes
                    .iter()
                    .zip(hashes)
                    .filter(|(_, hash)| self.shard_no(*hash) == no);
                for (RowChange { key, row, .. }, hash) in own {
                    shard.index.count_change(hash);
                    let row = row.as_ref();
                    if row.is_some_and(|row| row.value.len() > WRITTEN_BYTES_MAX) {
                        shard.index.remove(hash);
                    } else if shard.has_room_for(key, row) || shard.find(hash).is_some() {
                        shard.put(hash, key, row);
                    }
                }
            }
        }
    }

    /// Removes a row that changed in the store.
    pub(super) fn invalidate(&self, key: &[u8]) {
        let hash = self.hash(key);
        let mut shard = self.shard(hash).write();
        shard.index.count_change(hash);
        shard.index.remove(hash);
    }

    /// Empties the cache. Used when the store has changed and the changed keys are not known.
    pub(super) fn clear(&self) {
        for ShardLock(lock) in &self.shards {
            let mut shard = lock.write();
            shard.clears = shard.clears.wrapping_add(1);
            let _freed_without_the_lock = shard.ring.clear();
            drop(shard);
        }
        self.large.clear();
        self.lend_to_large_values();
    }

    /// Leaves `bytes` of the cache's memory to the store, in place of the previous amount.
    pub(super) fn lend(&self, bytes: u64) {
        self.change_lent(|lent| lent.store_bytes = bytes);
    }

    fn change_lent(&self, change: impl FnOnce(&mut Lent)) {
        let mut lent = self.lent.lock();
        let before = *lent;
        change(&mut lent);
        if *lent == before {
            return;
        }
        let bytes = lent.store_bytes + lent.large_bytes;
        let share = (usize::try_from(bytes).unwrap_or(usize::MAX)).div_ceil(self.shards.len());
        for ShardLock(lock) in &self.shards {
            let _freed_without_the_lock = lock.write().ring.lend(share);
        }
    }

    /// Returns keys whose rows have been read since they entered, of up to `bytes_max` together.
    /// Each counts with the memory of its handle. Writers wait meanwhile.
    pub(super) fn hot_keys(&self, bytes_max: usize) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for ShardLock(lock) in &self.shards {
            let (shard, mut bytes) = (lock.read(), 0);
            let entries = shard
                .index
                .read_positions()
                .filter_map(|at| shard.ring.at(at));
            let own = entries.map(entry::key).take_while(|key| {
                bytes += size_of::<Bytes>() + key.len();
                bytes <= bytes_max / self.shards.len()
            });
            keys.extend(own.map(Bytes::copy_from_slice));
        }
        keys
    }

    /// Hashes keys, and prefetches their buckets and rows.
    fn fetch<'a>(&self, keys: impl ExactSizeIterator<Item = &'a [u8]>) -> [Hash; ROWS_AT_ONCE] {
        let (mut hashes, count) = ([Hash::default(); ROWS_AT_ONCE], keys.len());
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key);
        }
        // Taking a lock waits for all earlier loads, so the locks come first. A busy shard is
        // skipped.
        let mut guards = [const { None }; SHARDS_MAX];
        for no in self.shards_of(&hashes[..count]) {
            guards[no] = self.shards[no].0.try_read();
        }
        let locked = || {
            let hashes = hashes[..count].iter();
            hashes.filter_map(|hash| Some((guards[self.shard_no(*hash)].as_deref()?, *hash)))
        };
        for (shard, hash) in locked() {
            std::hint::black_box(shard.index.changes(hash));
        }
        let mut entries = [&[][..]; ROWS_AT_ONCE];
        for (entry, (shard, hash)) in entries.iter_mut().zip(locked()) {
            let held = shard.find(hash).unwrap_or_default();
            *entry = &held[..held.len().min(PREFETCHED_BYTES)];
        }
        entries[..count].iter().copied().for_each(prefetch);
        hashes
    }

    fn hash(&self, key: &[u8]) -> Hash {
        Hash::new(self.hasher.hash_one(key))
    }

    const fn shard_no(&self, hash: Hash) -> usize {
        hash.shard as usize & (self.shards.len() - 1)
    }

    fn shard(&self, hash: Hash) -> &RwLock<Shard> {
        &self.shards[self.shard_no(hash)].0
    }

    /// Iterates over the numbers of the shards that have any of `hashes`.
    fn shards_of(&self, hashes: &[Hash]) -> impl Iterator<Item = usize> + use<> {
        let bits = hashes
            .iter()
            .fold(0_u64, |bits, hash| bits | 1 << self.shard_no(*hash));
        (0..self.shards.len()).filter(move |no| bits >> no & 1 == 1)
    }
}

// The cached values that are too large for the ring. A reader shares them instead of copying.
//
// The ring has the rest of such a row, and so decides whether the value is current: a value is
// inserted and read only under the lock of its row's shard. One whose row has left the ring stays
// here until it is replaced or evicted.

#[derive(Clone)]
struct Size;

impl Weighter<Box<[u8]>, Bytes> for Size {
    fn weight(&self, key: &Box<[u8]>, value: &Bytes) -> u64 {
        (key.len() + value.len()) as u64
    }
}

struct LargeValues {
    values: Mutex<Cache<Box<[u8]>, Bytes, Size>>,
    bytes_max: usize,
}

impl LargeValues {
    fn new(bytes_max: usize) -> Self {
        let values = Cache::with_weighter(bytes_max as u64, Size);
        Self {
            values: Mutex::new(values),
            bytes_max,
        }
    }

    /// Returns true if `value` would leave room for others.
    const fn accepts(&self, value: &[u8]) -> bool {
        value.len() <= self.bytes_max / 2
    }

    #[cold]
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.values.lock().get(key).cloned()
    }

    /// Replaces the value of `key`. `value` must not keep a larger buffer alive.
    fn insert(&self, key: &[u8], value: Bytes) {
        self.values.lock().insert(key.into(), value);
    }

    fn clear(&self) {
        let _freed_without_the_lock = Vec::from_iter(self.values.lock().drain());
    }

    fn bytes(&self) -> u64 {
        self.values.lock().weight()
    }
}

/// The contents of a shard, which one lock guards.
struct Shard {
    index: Index,
    ring: Ring,
    clears: u32,
    hasher: RandomState,
    /// The entry that is being moved.
    moved: Vec<u8>,
}

impl Shard {
    fn new(bytes: usize, hasher: RandomState) -> Self {
        Self {
            index: Index::new(bytes / INDEX_DIVISOR),
            ring: Ring::new(bytes - bytes / INDEX_DIVISOR),
            clears: 0,
            hasher,
            moved: Vec::new(),
        }
    }

    /// Returns a number that differs whenever the row of `hash` may have changed in the store.
    fn changes(&self, hash: Hash) -> u32 {
        self.clears.wrapping_add(self.index.changes(hash))
    }

    /// Returns bytes that start with the entry of `hash`.
    fn find(&self, hash: Hash) -> Option<&[u8]> {
        self.ring.at(self.index.find(hash)?)
    }

    /// Returns true if caching the row would evict nothing.
    fn has_room_for(&self, key: &[u8], row: Option<&StoredRow>) -> bool {
        entry::units(key, row).is_some_and(|units| self.ring.has_room(units))
    }

    /// Replaces any entry of `key` with `row`, or only removes it if there is no room for the row.
    fn put(&mut self, hash: Hash, key: &[u8], row: Option<&StoredRow>) {
        let Some(units) = entry::units(key, row) else {
            return self.index.remove(hash);
        };
        let held = self.index.find(hash).and_then(|at| self.ring.at_mut(at));
        if let Some(held) = held.filter(|held| entry::capacity(held) >= units) {
            return entry::encode(held, entry::capacity(held), key, row);
        }
        self.index.remove(hash);
        if self.make_room(units)
            && let Some(space) = self.append(hash, units)
        {
            entry::encode(space, units, key, row);
        }
    }

    /// Moves the ring's hand ahead of an entry of `units`. Each entry that it passes is moved to
    /// the newest end if it has been read since it was added, and is otherwise left to be
    /// overwritten.
    fn make_room(&mut self, units: u16) -> bool {
        for _ in 0..HAND_STEPS_MAX + units / UNITS_PER_STEP {
            let Some((position, held)) = self.ring.at_hand(units) else {
                return true;
            };
            let capacity = entry::capacity(held);
            let held = &held[..usize::from(capacity) * UNIT_BYTES];
            let hash = Hash::new(self.hasher.hash_one(entry::key(held)));
            let is_hot = self.index.was_read(hash, position);
            let mut moved = std::mem::take(&mut self.moved);
            if is_hot {
                held.clone_into(&mut moved);
            }
            self.ring.advance_hand(capacity);
            if is_hot {
                self.index.remove(hash);
                if let Some(space) = self.append(hash, capacity) {
                    space.copy_from_slice(&moved);
                }
            }
            self.moved = moved;
        }
        false
    }

    /// Returns the space of a new entry for a hash that the index does not have.
    fn append(&mut self, hash: Hash, units: u16) -> Option<&mut [u8]> {
        if self.ring.is_worn_out() {
            self.index.clear();
            self.ring.restart();
        }
        let first_position = self.ring.first_position();
        let (position, space) = self.ring.allocate(units)?;
        self.index.insert(hash, position, first_position);
        Some(space)
    }
}
