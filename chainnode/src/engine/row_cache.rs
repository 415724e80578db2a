//! The row cache: recently read or written rows, in decoded form.
//!
//! The block cache saves disk reads. This cache saves the table search, the checksum and the
//! decoding, which are most of a read's cost.
//!
//! Coherence rule: a writer calls [`RowCache::update`] or [`RowCache::invalidate`] after its commit
//! and before it reports the commit. A row that is being read concurrently is then not inserted,
//! because its bucket's change counter has advanced.
//!
//! Every write on every member passes through the cache, so it minimizes CPU cache misses. Rows are
//! stored consecutively in a ring buffer in which the newest overwrite the oldest, and are found
//! through a lossy index. This is the design of MICA's cache mode.

use std::hash::BuildHasher;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits::KEY_BYTES_MAX;
use foldhash::quality::RandomState;
use parking_lot::RwLock;

use super::prefetch::prefetch;
use super::{RowChange, StoredRow};

/// Longest value that is cached, in bytes. Copying a longer one costs more than searching the
/// store.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// Divisor of the cache size that gives the size of the index: one slot per 64-byte row.
const INDEX_DIVISOR: usize = 8;
/// The unit of ring offsets and entry sizes.
const UNIT_BYTES: usize = 16;
/// Maximum length of the ring, in units of `UNIT_BYTES`. It is far below the range of a slot's
/// 32-bit offset.
const RING_UNITS_MAX: usize = 1 << 30;
/// Size of an entry's header: key length, value length, kind, version and deadline.
const HEAD_BYTES: usize = 2 + 2 + 1 + 8 + 8;
const ABSENT: u8 = 0;
const NO_TTL: u8 = 1;
const EXPIRES: u8 = 2;
/// Number of rows that are prefetched together and updated under one lock, which blocks readers for
/// a few microseconds.
const ROWS_AT_ONCE: usize = 32;

/// A fixed-size cache of decoded rows.
pub(super) struct RowCache {
    hasher: RandomState,
    ring: RwLock<Ring>,
}

impl RowCache {
    /// Creates an empty cache that uses at most `bytes` of memory.
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let buckets = (bytes / INDEX_DIVISOR / size_of::<Bucket>()).max(1);
        let units = ((bytes - bytes / INDEX_DIVISOR) / UNIT_BYTES).clamp(1, RING_UNITS_MAX);
        let ring = Ring {
            buckets: vec![Bucket::default(); buckets],
            bytes: vec![0; units * UNIT_BYTES],
            units: units as u32,
            end: 0,
        };
        Self {
            hasher: RandomState::default(),
            ring: RwLock::new(ring),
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
        let hash = self.hash(key);
        let changes = {
            let ring = self.ring.read();
            if let Some(row) = ring.find(hash).and_then(|slot| decode(ring.at(slot), key)) {
                return Ok(row);
            }
            ring.bucket(hash).changes
        };
        let row = read()?;
        let mut ring = self.ring.write();
        if ring.bucket(hash).changes == changes {
            ring.put(hash, key, row.as_ref());
        }
        Ok(row)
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
            let mut ring = self.ring.write();
            for (change, hash) in changes.iter().zip(hashes) {
                ring.bucket_mut(hash).changes += 1;
                if ring.end < ring.units / 8 * 7 || ring.find(hash).is_some() {
                    ring.put(hash, &change.key, change.row.as_ref());
                }
            }
        }
    }

    /// Removes a row that changed in the store.
    pub(super) fn invalidate(&self, key: &[u8]) {
        let (hash, mut ring) = (self.hash(key), self.ring.write());
        ring.bucket_mut(hash).changes += 1;
        ring.remove(hash);
    }

    /// Empties the cache. Used when the store has changed and the changed keys are not known.
    pub(super) fn clear(&self) {
        /// Number of buckets cleared under one lock, which blocks readers for a few microseconds.
        const BUCKETS_AT_ONCE: usize = 4096;
        let count = self.ring.read().buckets.len();
        for first in (0..count).step_by(BUCKETS_AT_ONCE) {
            let mut ring = self.ring.write();
            for bucket in ring.buckets[first..].iter_mut().take(BUCKETS_AT_ONCE) {
                bucket.slots.fill(Slot::default());
                bucket.changes += 1;
            }
        }
    }

    /// Hashes keys, and prefetches their buckets and rows.
    fn fetch<'a>(&self, keys: impl ExactSizeIterator<Item = &'a [u8]>) -> [Hash; ROWS_AT_ONCE] {
        let (mut hashes, count) = ([Hash::default(); ROWS_AT_ONCE], keys.len());
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key);
        }
        let ring = self.ring.read();
        for hash in &hashes[..count] {
            std::hint::black_box(ring.bucket(*hash).changes);
        }
        let mut rows = [&[][..]; ROWS_AT_ONCE];
        for (row, hash) in rows.iter_mut().zip(&hashes[..count]) {
            *row = ring.find(*hash).map_or(&[][..], |slot| ring.at(slot));
        }
        rows.into_iter().for_each(prefetch);
        hashes
    }

    fn hash(&self, key: &[u8]) -> Hash {
        let hash = self.hasher.hash_one(key);
        Hash {
            bucket: (hash >> 32) as u32,
            tag: (hash as u16).max(1),
        }
    }
}

/// A key's bucket and tag. Keys with equal hashes share a slot and evict each other, so a write
/// need not compare keys.
#[derive(Clone, Copy, Default)]
struct Hash {
    bucket: u32,
    tag: u16,
}

/// A bucket of the index; one CPU cache line.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Bucket {
    slots: [Slot; 7],
    /// Number of changes in the store to keys of this bucket.
    changes: u64,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    /// The ring's `end` when the row was inserted.
    start: u32,
    units: u16,
    /// Part of the key's hash; zero marks a free slot.
    tag: u16,
}

struct Ring {
    buckets: Vec<Bucket>,
    bytes: Vec<u8>,
    /// The length of `bytes`, in units of `UNIT_BYTES`.
    units: u32,
    /// Units allocated over all laps. An entry that starts more than one lap earlier has been
    /// overwritten.
    end: u32,
}

impl Ring {
    fn bucket_no(&self, hash: Hash) -> usize {
        ((u64::from(hash.bucket) * self.buckets.len() as u64) >> 32) as usize
    }

    fn bucket(&self, hash: Hash) -> &Bucket {
        &self.buckets[self.bucket_no(hash)]
    }

    fn bucket_mut(&mut self, hash: Hash) -> &mut Bucket {
        let no = self.bucket_no(hash);
        &mut self.buckets[no]
    }

    fn find(&self, hash: Hash) -> Option<Slot> {
        let slot = self
            .bucket(hash)
            .slots
            .iter()
            .find(|slot| slot.tag == hash.tag)?;
        (self.end - slot.start <= self.units).then_some(*slot)
    }

    fn range(&self, slot: Slot) -> Range<usize> {
        let start = (slot.start % self.units) as usize * UNIT_BYTES;
        start..start + usize::from(slot.units) * UNIT_BYTES
    }

    fn at(&self, slot: Slot) -> &[u8] {
        &self.bytes[self.range(slot)]
    }

    fn remove(&mut self, hash: Hash) {
        let slots = &mut self.bucket_mut(hash).slots;
        if let Some(slot) = slots.iter_mut().find(|slot| slot.tag == hash.tag) {
            *slot = Slot::default();
        }
    }

    /// Replaces any entry of `key` with `row`, or only removes it if the row is too large.
    fn put(&mut self, hash: Hash, key: &[u8], row: Option<&StoredRow>) {
        let value = row.map_or(0, |row| row.value.len());
        let bytes = HEAD_BYTES + key.len() + value;
        if key.len() > KEY_BYTES_MAX || value > VALUE_BYTES_MAX || bytes > self.bytes.len() {
            return self.remove(hash);
        }
        let units = bytes.div_ceil(UNIT_BYTES) as u16;
        let held = self.find(hash).filter(|slot| slot.units >= units);
        let slot = held.unwrap_or_else(|| self.allocate(hash, units));
        let range = self.range(slot);
        encode(&mut self.bytes[range], key, row);
    }

    /// Allocates space at the ring's end, in a free slot of the bucket or else its oldest one.
    fn allocate(&mut self, hash: Hash, units: u16) -> Slot {
        self.remove(hash);
        if self.end > u32::MAX - 2 * u32::from(u16::MAX) {
            // The offset is about to overflow: reset the cache. This happens once per 64 GiB of new
            // rows.
            self.buckets
                .iter_mut()
                .for_each(|bucket| bucket.slots.fill(Slot::default()));
            self.end = 0;
        }
        let left_of_lap = self.units - self.end % self.units;
        if left_of_lap < u32::from(units) {
            self.end += left_of_lap;
        }
        let slot = Slot {
            start: self.end,
            units,
            tag: hash.tag,
        };
        self.end += u32::from(units);
        let slots = self.bucket_mut(hash).slots.iter_mut();
        if let Some(oldest) = slots.min_by_key(|slot| (slot.start, slot.tag)) {
            *oldest = slot;
        }
        slot
    }
}

fn encode(mut into: &mut [u8], key: &[u8], row: Option<&StoredRow>) {
    let value = row.map_or(&[][..], |row| &row.value);
    let (kind, expires) = match row.map(|row| row.expires) {
        None => (ABSENT, LogTime::ZERO),
        Some(None) => (NO_TTL, LogTime::ZERO),
        Some(Some(at)) => (EXPIRES, at),
    };
    into.put_u16_le(key.len() as u16);
    into.put_u16_le(value.len() as u16);
    into.put_u8(kind);
    into.put_u64_le(row.map_or(0, |row| row.version.get()));
    into.put_u64_le(expires.get());
    into.put_slice(key);
    into.put_slice(value);
}

/// Decodes a copy of the entry; `None` if it belongs to another key.
fn decode(mut from: &[u8], key: &[u8]) -> Option<Option<StoredRow>> {
    let (key_bytes, value_bytes, kind) = (from.get_u16_le(), from.get_u16_le(), from.get_u8());
    let (version, expires) = (from.get_u64_le(), from.get_u64_le());
    let (held, value) = from.split_at(key_bytes.into());
    let row = || StoredRow {
        value: Bytes::copy_from_slice(&value[..value_bytes.into()]),
        version: Seq::new(version),
        expires: (kind == EXPIRES).then_some(LogTime::new(expires)),
    };
    (held == key).then(|| (kind != ABSENT).then(row))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(version: u64) -> Option<StoredRow> {
        Some(StoredRow {
            value: Bytes::from_static(b"value"),
            version: Seq::new(version),
            expires: None,
        })
    }

    fn read(cache: &RowCache, stored: Option<StoredRow>) -> Option<StoredRow> {
        cache
            .get(b"key", || Ok::<_, ()>(stored))
            .expect("the read succeeds")
    }

    fn write(cache: &RowCache, key: &[u8], row: Option<StoredRow>) {
        let (key, seq) = (Bytes::copy_from_slice(key), Seq::ZERO);
        cache.update(&[RowChange { key, row, seq }]);
    }

    fn holds(cache: &RowCache, key: &[u8]) -> bool {
        cache
            .get(key, || Err(super::super::rows::corrupt(key)))
            .is_ok()
    }

    proptest! {
        /// Uses a ring that wraps constantly, and whose offset may be about to overflow.
        #[test]
        fn reads_always_match_the_store(
            steps in prop::collection::vec((0..16_u8, any::<bool>(), prop::option::of(0..300_usize)), 0..300),
            bytes in 0..2_000_u64,
            is_old: bool,
        ) {
            let (cache, mut store) = (RowCache::new(bytes), vec![None; 16]);
            if is_old {
                cache.ring.write().end = u32::MAX - 2 * u32::from(u16::MAX) - 100;
            }
            for (no, (key, writes, len)) in (1..).zip(steps) {
                let stored = &mut store[usize::from(key)];
                if writes {
                    *stored = len.map(|len| StoredRow {
                        value: vec![no as u8; len].into(),
                        version: Seq::new(no),
                        expires: (no % 2 == 0).then_some(LogTime::new(no)),
                    });
                    write(&cache, &[key], stored.clone());
                } else {
                    let found = cache.get(&[key], || Ok::<_, ()>(stored.clone()));
                    prop_assert_eq!(&found.expect("the read succeeds"), stored);
                }
            }
        }
    }

    #[test]
    fn keys_that_share_a_slot_are_distinguished() {
        let cache = RowCache::new(1 << 20);
        cache
            .ring
            .write()
            .put(cache.hash(b"key"), b"other", row(1).as_ref());
        assert_eq!(read(&cache, row(2)), row(2));
    }

    /// Reads `old` from the store, and runs `happens` before the result is inserted.
    fn read_while(cache: &RowCache, key: &[u8], old: Option<StoredRow>, happens: impl FnOnce()) {
        let found = cache.get(key, || {
            happens();
            Ok::<_, ()>(old.clone())
        });
        assert_eq!(found.expect("the read succeeds"), old);
    }

    #[test]
    fn present_and_absent_rows_are_cached_until_invalidated() {
        let cache = RowCache::new(1 << 20);
        assert_eq!(read(&cache, row(1)), row(1));
        assert_eq!(read(&cache, row(2)), row(1));
        cache.invalidate(b"key");
        assert_eq!(read(&cache, None), None);
        assert_eq!(read(&cache, row(3)), None);
        cache.invalidate(b"key");
        assert_eq!(read(&cache, row(3)), row(3));
    }

    #[test]
    fn a_row_that_changes_during_its_read_is_not_cached() {
        let cache = RowCache::new(1 << 20);
        read_while(&cache, b"key", row(1), || cache.invalidate(b"key"));
        assert_eq!(read(&cache, row(2)), row(2));
    }

    #[test]
    fn a_written_row_is_cached_despite_a_concurrent_read() {
        let cache = RowCache::new(1 << 20);
        let key = Bytes::from_static(b"key");
        let renew = |row: Option<StoredRow>| write(&cache, &key, row);
        renew(row(1));
        assert_eq!(read(&cache, row(9)), row(1));
        renew(None);
        assert_eq!(read(&cache, row(9)), None);
        cache.invalidate(&key);
        read_while(&cache, &key, row(2), || renew(row(3)));
        assert_eq!(read(&cache, row(9)), row(3));
    }

    #[test]
    fn writes_evict_nothing_from_a_full_cache() {
        let cache = RowCache::new(1 << 20);
        let key = |at: u32| Bytes::copy_from_slice(&at.to_le_bytes());
        let renew = |at: u32, to: u64| write(&cache, &key(at), row(to));
        for at in 0..40_000 {
            renew(at, 1);
        }
        let held = (0..40_000).find(|at| holds(&cache, &key(*at)));
        let held = held.expect("some rows are cached");
        let end = cache.ring.read().end;
        renew(held, 2);
        renew(40_000, 2);
        assert_eq!(cache.ring.read().end, end);
        let found = cache.get(&key(held), || Ok::<_, ()>(row(9)));
        assert_eq!(found.expect("the read succeeds"), row(2));
        // A concurrent read does not insert the old row.
        read_while(&cache, &key(40_000), row(2), || renew(40_000, 3));
        let found = cache.get(&key(40_000), || Ok::<_, ()>(row(3)));
        assert_eq!(found.expect("the read succeeds"), row(3));
    }

    #[test]
    fn a_failed_read_is_not_cached() {
        let cache = RowCache::new(1 << 20);
        let failed = cache.get(b"key", || Err(super::super::rows::corrupt(b"key")));
        assert!(failed.is_err());
        assert_eq!(read(&cache, row(2)), row(2));
    }

    #[test]
    fn the_size_is_bounded_and_large_values_are_not_cached() {
        let cache = RowCache::new(1 << 20);
        for at in 0..40_000_u32 {
            let found = cache.get(&at.to_le_bytes(), || Ok::<_, ()>(row(1)));
            assert_eq!(found.expect("the read succeeds"), row(1));
        }
        let held = (0..40_000_u32).filter(|at| holds(&cache, &at.to_le_bytes()));
        assert!((10_000..(1 << 20) / 32).contains(&held.count()));
        let large = Some(StoredRow {
            value: Bytes::from(vec![0; VALUE_BYTES_MAX + 1]),
            version: Seq::new(1),
            expires: None,
        });
        assert_eq!(read(&cache, large.clone()), large);
        assert_eq!(read(&cache, row(2)), row(2));
    }
}
