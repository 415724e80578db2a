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
//! stored consecutively in a ring buffer in which the newest overwrite the oldest, and are found
//! through a lossy index. This is the design of MICA's cache mode. Both parts grow with use.

mod entry;
mod index;
mod ring;
#[cfg(test)]
mod tests;

use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::quality::RandomState;
use parking_lot::RwLock;

use self::index::{Hash, Index};
use self::ring::Ring;
use super::prefetch::prefetch;
use super::{RowChange, StoredRow};

/// Longest value that a write adds to the cache, in bytes. A longer one is cached once it is read,
/// because the copy would slow down every member's writes.
const WRITTEN_BYTES_MAX: usize = 4 << 10;
/// Divisor of the cache size that gives the size of the index: one slot per 64-byte row.
const INDEX_DIVISOR: usize = 8;
/// Number of rows that are prefetched together and updated under one lock, which blocks readers for
/// a few microseconds.
const ROWS_AT_ONCE: usize = 32;
/// Bytes that are prefetched from the start of an entry, whose length is not known yet.
const PREFETCHED_BYTES: usize = 128;

/// A cache of decoded rows with a bounded size.
pub(super) struct RowCache {
    hasher: RandomState,
    rows: RwLock<Rows>,
}

impl RowCache {
    /// Creates an empty cache that uses at most `bytes` of memory.
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let rows = Rows {
            index: Index::new(bytes / INDEX_DIVISOR),
            ring: Ring::new(bytes - bytes / INDEX_DIVISOR),
            clears: 0,
        };
        Self {
            hasher: RandomState::default(),
            rows: RwLock::new(rows),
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
        let changes = {
            let rows = self.rows.read();
            if let Some(row) = rows
                .find(hash)
                .and_then(|held| entry::decode(held, key, copy))
            {
                return Ok(row);
            }
            rows.changes(hash)
        };
        let row = read()?;
        let mut rows = self.rows.write();
        if rows.changes(hash) == changes {
            rows.put(hash, key, row.as_ref());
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
            let mut rows = self.rows.write();
            for (RowChange { key, row, .. }, hash) in changes.iter().zip(hashes) {
                rows.index.count_change(hash);
                let row = row.as_ref();
                if row.is_some_and(|row| row.value.len() > WRITTEN_BYTES_MAX) {
                    rows.index.remove(hash);
                } else if entry::units(key, row).is_some_and(|units| rows.ring.has_room(units))
                    || rows.find(hash).is_some()
                {
                    rows.put(hash, key, row);
                }
            }
        }
    }

    /// Removes a row that changed in the store.
    pub(super) fn invalidate(&self, key: &[u8]) {
        let (hash, mut rows) = (self.hash(key), self.rows.write());
        rows.index.count_change(hash);
        rows.index.remove(hash);
    }

    /// Empties the cache. Used when the store has changed and the changed keys are not known.
    pub(super) fn clear(&self) {
        let mut rows = self.rows.write();
        rows.clears += 1;
        let _freed_without_the_lock = rows.ring.clear();
        drop(rows);
    }

    /// Leaves `bytes` of the cache's memory to the store, in place of the previous amount.
    pub(super) fn lend(&self, bytes: u64) {
        let mut rows = self.rows.write();
        let _freed_without_the_lock = rows.ring.lend(bytes.try_into().unwrap_or(usize::MAX));
        drop(rows);
    }

    /// Hashes keys, and prefetches their buckets and rows.
    fn fetch<'a>(&self, keys: impl ExactSizeIterator<Item = &'a [u8]>) -> [Hash; ROWS_AT_ONCE] {
        let (mut hashes, count) = ([Hash::default(); ROWS_AT_ONCE], keys.len());
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hash(key);
        }
        let rows = self.rows.read();
        for hash in &hashes[..count] {
            std::hint::black_box(rows.index.changes(*hash));
        }
        let mut entries = [&[][..]; ROWS_AT_ONCE];
        for (entry, hash) in entries.iter_mut().zip(&hashes[..count]) {
            let held = rows.find(*hash).unwrap_or_default();
            *entry = &held[..held.len().min(PREFETCHED_BYTES)];
        }
        entries.into_iter().for_each(prefetch);
        hashes
    }

    fn hash(&self, key: &[u8]) -> Hash {
        Hash::new(self.hasher.hash_one(key))
    }
}

/// The contents of the cache, which one lock guards.
struct Rows {
    index: Index,
    ring: Ring,
    clears: u64,
}

impl Rows {
    /// Returns a number that grows whenever the row of `hash` may have changed in the store.
    fn changes(&self, hash: Hash) -> u64 {
        self.clears + self.index.changes(hash)
    }

    /// Returns bytes that start with the entry of `hash`.
    fn find(&self, hash: Hash) -> Option<&[u8]> {
        self.ring.at(self.index.find(hash)?)
    }

    /// Replaces any entry of `key` with `row`, or only removes it if the row is too large.
    fn put(&mut self, hash: Hash, key: &[u8], row: Option<&StoredRow>) {
        let Some(units) = entry::units(key, row) else {
            return self.index.remove(hash);
        };
        let held = self.index.find(hash).and_then(|at| self.ring.at_mut(at));
        if let Some(held) = held.filter(|held| entry::capacity(held) >= units) {
            return entry::encode(held, entry::capacity(held), key, row);
        }
        self.index.remove(hash);
        if self.ring.is_worn_out() {
            self.index.clear();
            self.ring.restart();
        }
        if let Some((position, space)) = self.ring.allocate(units) {
            entry::encode(space, units, key, row);
            self.index.insert(hash, position);
        }
    }
}
