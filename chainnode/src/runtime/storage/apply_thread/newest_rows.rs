//! The newest change of each key among the records that become one batch for the engine.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::engine::RowChange;

/// Changes stay in the order of the log, which is that of their bytes in memory; the table only holds their places.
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
