//! Rows that were read or written lately, as reads return them.
//!
//! A store's own cache spares the disk. This one spares the search through its tables, the checksum and the decoding,
//! which are most of what a read costs.
//!
//! One rule keeps it honest: whoever changes rows in the store calls [`RowCache::update`] or [`RowCache::invalidate`] after
//! the commit and before anybody is told of it. A row that is just being read then does not enter, since its bucket has
//! counted a change.
//!
//! Every write of every member passes through here, so it is made to wait for memory as seldom as can be: rows lie one
//! behind the other in a ring, where the newest overwrite the oldest, and are found through an index that may forget
//! (the design of MICA's cache mode; figures in `docs/decisions/043-fewer-waits-for-memory.md`).

use std::hash::BuildHasher;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits::KEY_BYTES_MAX;
use foldhash::quality::RandomState;
use parking_lot::RwLock;

use super::prefetch::prefetch;
use super::{RowChange, StoredRow};

/// Larger values stay with the store: for them a copy costs more than the search.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// The index takes this part of the memory: a slot for each row of 64 bytes.
const INDEX_PART: usize = 8;
/// Places in the ring are counted in these.
const UNIT_BYTES: usize = 16;
/// The ring is far shorter than what a slot can count.
const RING_UNITS_MAX: usize = 1 << 30;
/// Lengths of key and value, kind, version and expiry.
const HEAD_BYTES: usize = 2 + 2 + 1 + 8 + 8;
const ABSENT: u8 = 0;
const NO_TTL: u8 = 1;
const EXPIRES: u8 = 2;
/// Rows that are fetched from memory side by side, and for which readers wait: some microseconds.
const ROWS_AT_ONCE: usize = 32;

/// See the module.
pub(super) struct RowCache {
    hasher: RandomState,
    ring: RwLock<Ring>,
}

impl RowCache {
    /// An empty cache that takes `bytes` of memory at most.
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let buckets = (bytes / INDEX_PART / size_of::<Bucket>()).max(1);
        let units = ((bytes - bytes / INDEX_PART) / UNIT_BYTES).clamp(1, RING_UNITS_MAX);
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

    /// The row of `key`, from here or else from the store by `read`. A key that does not exist is remembered too.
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

    /// These keys are about to be read.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        for keys in keys.chunks(ROWS_AT_ONCE) {
            self.fetch(keys.iter().copied());
        }
    }

    /// Rows were changed in the store, to these. What is written is often read soon; it takes free room, and no place of
    /// what was read.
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

    /// A row was changed in the store.
    pub(super) fn invalidate(&self, key: &[u8]) {
        let (hash, mut ring) = (self.hash(key), self.ring.write());
        ring.bucket_mut(hash).changes += 1;
        ring.remove(hash);
    }

    /// Forgets all rows, after a change of unknown keys.
    pub(super) fn clear(&self) {
        /// Readers wait for this many buckets at most: some microseconds.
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

    /// The hashes of some keys, whose buckets and rows are at hand then.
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

/// Keys of one bucket and tag share a slot, and push each other out. So a write need not compare keys.
#[derive(Clone, Copy, Default)]
struct Hash {
    bucket: u32,
    tag: u16,
}

/// One line of the processor's cache.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Bucket {
    slots: [Slot; 7],
    /// How often one of its keys was changed in the store.
    changes: u64,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    /// What the ring's `end` was when the row came.
    start: u32,
    units: u16,
    /// 0: the slot is free.
    tag: u16,
}

struct Ring {
    buckets: Vec<Bucket>,
    bytes: Vec<u8>,
    /// The length of `bytes`.
    units: u32,
    /// Units that were given out, over all laps: what began more than a lap before is overwritten.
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

    /// Whatever was here of `key` is gone afterwards; the row takes its place if it fits.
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

    /// New room at the ring's end, under a free slot of the bucket or else its oldest one.
    fn allocate(&mut self, hash: Hash, units: u16) -> Slot {
        self.remove(hash);
        if self.end > u32::MAX - 2 * u32::from(u16::MAX) {
            // Once in 64 GiB of new rows the cache begins anew.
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

/// A copy of what is known of `key`; `None` if this is another key's.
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
            .expect("a read that works")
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
        /// In a ring that goes round all the time, and whose count may be about to run out.
        #[test]
        fn it_tells_nothing_but_what_the_store_holds(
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
                    prop_assert_eq!(&found.expect("a read that works"), stored);
                }
            }
        }
    }

    #[test]
    fn keys_that_share_a_slot_are_told_apart() {
        let cache = RowCache::new(1 << 20);
        cache
            .ring
            .write()
            .put(cache.hash(b"key"), b"other", row(1).as_ref());
        assert_eq!(read(&cache, row(2)), row(2));
    }

    /// The store gives `old`, and then something happens before the reader is back.
    fn read_while(cache: &RowCache, key: &[u8], old: Option<StoredRow>, happens: impl FnOnce()) {
        let found = cache.get(key, || {
            happens();
            Ok::<_, ()>(old.clone())
        });
        assert_eq!(found.expect("a read that works"), old);
    }

    #[test]
    fn a_row_is_read_once_until_it_changes_and_so_is_one_that_is_missing() {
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
    fn a_row_that_changes_while_it_is_read_does_not_stay() {
        let cache = RowCache::new(1 << 20);
        read_while(&cache, b"key", row(1), || cache.invalidate(b"key"));
        assert_eq!(read(&cache, row(2)), row(2));
    }

    #[test]
    fn what_is_written_is_there_to_read_even_if_its_place_was_waited_for() {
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
    fn what_is_written_takes_no_place_of_what_was_read_in_a_full_cache() {
        let cache = RowCache::new(1 << 20);
        let key = |at: u32| Bytes::copy_from_slice(&at.to_le_bytes());
        let renew = |at: u32, to: u64| write(&cache, &key(at), row(to));
        for at in 0..40_000 {
            renew(at, 1);
        }
        let held = (0..40_000).find(|at| holds(&cache, &key(*at)));
        let held = held.expect("some are there");
        let end = cache.ring.read().end;
        renew(held, 2);
        renew(40_000, 2);
        assert_eq!(cache.ring.read().end, end);
        let found = cache.get(&key(held), || Ok::<_, ()>(row(9)));
        assert_eq!(found.expect("a read that works"), row(2));
        // One that is just being read does not stay as it was.
        read_while(&cache, &key(40_000), row(2), || renew(40_000, 3));
        let found = cache.get(&key(40_000), || Ok::<_, ()>(row(3)));
        assert_eq!(found.expect("a read that works"), row(3));
    }

    #[test]
    fn a_failed_read_leaves_nothing() {
        let cache = RowCache::new(1 << 20);
        let failed = cache.get(b"key", || Err(super::super::rows::corrupt(b"key")));
        assert!(failed.is_err());
        assert_eq!(read(&cache, row(2)), row(2));
    }

    #[test]
    fn it_keeps_its_bound_and_leaves_out_large_values() {
        let cache = RowCache::new(1 << 20);
        for at in 0..40_000_u32 {
            let found = cache.get(&at.to_le_bytes(), || Ok::<_, ()>(row(1)));
            assert_eq!(found.expect("a read that works"), row(1));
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
