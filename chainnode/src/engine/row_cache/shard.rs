//! The rows of one shard of the cache, and the choice of those to evict.

use std::hash::BuildHasher;

use foldhash::quality::RandomState;

use super::super::StoredRow;
use super::entry;
use super::index::{Hash, Index};
use super::ring::{Ring, UNIT_BYTES};

/// Divisor of the cache size that gives the size of the index: one slot per 64-byte row.
const INDEX_DIVISOR: usize = 8;
/// The most entries that the hand passes to make room for one row, while readers of the shard wait:
/// this many, and one for each [`UNITS_PER_STEP`] of the row. If that is not enough, it is not
/// cached.
const HAND_STEPS_MAX: u16 = 32;
const UNITS_PER_STEP: u16 = 2;

/// The contents of a shard, which one lock guards.
pub(super) struct Shard {
    pub(super) index: Index,
    pub(super) ring: Ring,
    pub(super) clears: u32,
    hasher: RandomState,
    /// The entry that is being moved.
    moved: Vec<u8>,
}

impl Shard {
    pub(super) fn new(bytes: usize, hasher: RandomState) -> Self {
        Self {
            index: Index::new(bytes / INDEX_DIVISOR),
            ring: Ring::new(bytes - bytes / INDEX_DIVISOR),
            clears: 0,
            hasher,
            moved: Vec::new(),
        }
    }

    /// Returns a number that differs whenever the row of `hash` may have changed in the store.
    pub(super) fn changes(&self, hash: Hash) -> u32 {
        self.clears.wrapping_add(self.index.changes(hash))
    }

    /// Returns bytes that start with the entry of `hash`.
    pub(super) fn find(&self, hash: Hash) -> Option<&[u8]> {
        self.ring.at(self.index.find(hash)?)
    }

    /// Returns true if caching the row would evict nothing.
    pub(super) fn has_room_for(&self, key: &[u8], row: Option<&StoredRow>) -> bool {
        entry::units(key, row).is_some_and(|units| self.ring.has_room(units))
    }

    /// Replaces any entry of `key` with `row`, or only removes it if there is no room for the row.
    pub(super) fn put(&mut self, hash: Hash, key: &[u8], row: Option<&StoredRow>) {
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
