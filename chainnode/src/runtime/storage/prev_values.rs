//! Previous values of changed keys, for watches that request them.
//!
//! The log holds only new values. While such a watch is open, the apply thread reads each row
//! before replacing it and caches it here. The previous value is unknown for changes that were
//! applied before the watch reached this node or that have been evicted; the watch then reports it
//! as unknown, as etcd does for a compacted revision.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::limits;
use parking_lot::Mutex;

use crate::engine::StoredRow;

/// The id of one change to one key. It names no shard, so that it stays valid across a split.
type Change = (Seq, Bytes);

/// A bounded cache of replaced rows.
#[derive(Debug, Default)]
pub(crate) struct PrevValues {
    /// Number of registered watches. At zero, applying a record only loads this counter.
    watchers: AtomicUsize,
    cache: Mutex<Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    ranges: BTreeMap<u64, KeyRange>,
    last_id: u64,
    rows: BTreeMap<Change, Option<StoredRow>>,
    /// The keys of `rows`, oldest first.
    order: VecDeque<Change>,
    bytes: usize,
}

impl Cache {
    fn weight(key: &Bytes, row: Option<&StoredRow>) -> usize {
        size_of::<Change>() + key.len() + row.map_or(0, |row| row.value.len())
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.order.pop_front()
            && let Some(row) = self.rows.remove(&oldest)
        {
            self.bytes -= Self::weight(&oldest.1, row.as_ref());
        }
    }
}

/// A watch's interest in previous values, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    prev_values: Arc<PrevValues>,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut cache = self.prev_values.cache.lock();
        cache.ranges.remove(&self.number);
        if cache.ranges.is_empty() {
            *cache = Cache {
                last_id: cache.last_id,
                ..Cache::default()
            };
        }
        self.prev_values.watchers.fetch_sub(1, Ordering::SeqCst);
    }
}

impl PrevValues {
    /// Starts caching the replaced rows of a range.
    pub(crate) fn register(self: &Arc<Self>, range: KeyRange) -> Registration {
        let mut cache = self.cache.lock();
        cache.last_id += 1;
        let number = cache.last_id;
        cache.ranges.insert(number, range);
        self.watchers.fetch_add(1, Ordering::SeqCst);
        let prev_values = Arc::clone(self);
        Registration {
            prev_values,
            number,
        }
    }

    /// Returns true if a watch needs the previous values of `key`.
    pub(crate) fn is_wanted(&self, key: &[u8]) -> bool {
        self.watchers.load(Ordering::SeqCst) > 0
            && self
                .cache
                .lock()
                .ranges
                .values()
                .any(|range| range.contains(key))
    }

    /// Caches the row that the record at `seq` replaces.
    pub(crate) fn keep(&self, seq: Seq, key: Bytes, row: Option<StoredRow>) {
        let mut cache = self.cache.lock();
        cache.bytes += Cache::weight(&key, row.as_ref());
        let change = (seq, key);
        cache.order.push_back(change.clone());
        cache.rows.insert(change, row);
        while cache.bytes > limits::PREV_VALUES_BYTES_MAX && cache.order.len() > 1 {
            cache.drop_oldest();
        }
    }

    /// Returns the row that the record at `seq` replaced, or `None` if it is not cached.
    pub(crate) fn row(&self, seq: Seq, key: &Bytes) -> Option<Option<StoredRow>> {
        let cache = self.cache.lock();
        cache.rows.get(&(seq, key.clone())).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(bytes: usize) -> Option<StoredRow> {
        Some(StoredRow {
            value: vec![0; bytes].into(),
            version: Seq::new(1),
            expires: None,
        })
    }

    #[test]
    fn rows_are_kept_only_while_registered_and_within_the_limit() {
        let prev_values = Arc::new(PrevValues::default());
        assert!(!prev_values.is_wanted(b"a"));
        let registration = prev_values.register(KeyRange::prefix("a".into()));
        assert!(prev_values.is_wanted(b"a"));
        assert!(!prev_values.is_wanted(b"b"));
        let half = limits::PREV_VALUES_BYTES_MAX / 2;
        for seq in 1..=3 {
            prev_values.keep(Seq::new(seq), "a".into(), row(half));
        }
        let known = |seq| prev_values.row(Seq::new(seq), &"a".into()).is_some();
        assert_eq!([1, 2, 3].map(known), [false, false, true]);
        drop(registration);
        assert!(!known(3) && !prev_values.is_wanted(b"a"));
    }
}
