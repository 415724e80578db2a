//! Coalescing of row changes: the newest change of each key in one engine batch.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::engine::RowChange;

/// Row changes, at most one per key. They stay in log order, which is the order of their bytes in
/// memory; the hash table holds only indexes.
#[derive(Default)]
pub(crate) struct NewestRows {
    rows: Vec<RowChange>,
    index: HashTable<Slot>,
}

/// A row's index, with its hash, so that the table grows without reading the keys again.
struct Slot {
    at: u32,
    hash: u32,
}

impl NewestRows {
    pub(crate) fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            index: HashTable::with_capacity(rows),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut RowChange> {
        let is_same = |slot: &Slot| self.rows[slot.at as usize].key == key;
        let slot = self.index.find(widen(hash(key)), is_same)?;
        Some(&mut self.rows[slot.at as usize])
    }

    pub(crate) fn set(&mut self, change: RowChange) {
        let (at, hash) = (self.rows.len() as u32, hash(&change.key));
        let is_same =
            |slot: &Slot| slot.hash == hash && self.rows[slot.at as usize].key == change.key;
        match self
            .index
            .entry(widen(hash), is_same, |slot| widen(slot.hash))
        {
            Entry::Occupied(entry) => self.rows[entry.get().at as usize] = change,
            Entry::Vacant(entry) => {
                entry.insert(Slot { at, hash });
                self.rows.push(change);
            }
        }
    }

    pub(crate) fn into_rows(self) -> Vec<RowChange> {
        self.rows
    }
}

fn hash(key: &[u8]) -> u32 {
    FixedState::default().hash_one(key) as u32
}

/// The table uses the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << u32::BITS | u64::from(hash)
}
