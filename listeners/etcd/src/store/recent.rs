//! The values that the feed or a watch has read last. Nodes cache all others.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::index::Record;

/// The memory of an entry beside its key and value.
const ENTRY_BYTES: usize = 128;

/// A first-in, first-out cache of values, which never change.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// Each key followed by its value, by revision and position.
    entries: BTreeMap<(i64, u16), Bytes>,
    order: VecDeque<(i64, u16)>,
    bytes: usize,
    bytes_max: usize,
}

impl Recent {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub(crate) fn get(&self, key: &[u8], record: &Record) -> Option<Bytes> {
        let entry = self.entries.get(&(record.modified, record.position))?;
        // Rows that were imported in one batch can share both numbers.
        let is_same = entry.len() == key.len() + record.value_bytes as usize;
        (is_same && entry.starts_with(key)).then(|| entry.slice(key.len()..))
    }

    /// Adds a copy, because `value` may keep a larger buffer alive.
    pub(crate) fn insert(&mut self, key: &[u8], record: &Record, value: &[u8]) {
        let id = (record.modified, record.position);
        if self.entries.contains_key(&id) {
            return;
        }
        self.bytes += ENTRY_BYTES + key.len() + value.len();
        self.entries.insert(id, [key, value].concat().into());
        self.order.push_back(id);
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= ENTRY_BYTES + self.entries.remove(&oldest).map_or(0, |entry| entry.len());
        }
    }
}
