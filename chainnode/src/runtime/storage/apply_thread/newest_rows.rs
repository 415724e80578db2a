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
    index: HashTable<u32>,
}

impl NewestRows {
    pub(crate) fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            index: HashTable::with_capacity(rows),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut RowChange> {
        let at = self
            .index
            .find(hash(key), |at| self.rows[*at as usize].key == key)?;
        Some(&mut self.rows[*at as usize])
    }

    pub(crate) fn set(&mut self, change: RowChange) {
        let key = |at: &u32| &self.rows[*at as usize].key;
        let is_same = |at: &u32| *key(at) == change.key;
        match self
            .index
            .entry(hash(&change.key), is_same, |at| hash(key(at)))
        {
            Entry::Occupied(entry) => self.rows[*entry.get() as usize] = change,
            Entry::Vacant(entry) => {
                entry.insert(self.rows.len() as u32);
                self.rows.push(change);
            }
        }
    }

    pub(crate) fn into_rows(self) -> Vec<RowChange> {
        self.rows
    }
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}
