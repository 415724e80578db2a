//! What keys held before they were changed, for watches that want to be told.
//!
//! The log has only what became of a key. So while such a watch is open, the apply thread looks at the row that it is
//! about to replace and keeps it for a while. What was applied before the watch came to this node, or has been dropped
//! since, is not known; the watch says so (as etcd does when a revision is compacted).

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::limits;
use parking_lot::Mutex;

use crate::engine::StoredRow;

/// A change of a key.
type Change = (ShardId, Seq, Bytes);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct PrevValues {
    /// How many watches want it: without any, applying costs a look at this number.
    wanted: AtomicUsize,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    ranges: BTreeMap<u64, (ShardId, KeyRange)>,
    made: u64,
    rows: BTreeMap<Change, Option<StoredRow>>,
    /// The oldest first.
    order: VecDeque<Change>,
    bytes: usize,
}

impl Kept {
    fn weight(key: &Bytes, row: Option<&StoredRow>) -> usize {
        size_of::<Change>() + key.len() + row.map_or(0, |row| row.value.len())
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.order.pop_front()
            && let Some(row) = self.rows.remove(&oldest)
        {
            self.bytes -= Self::weight(&oldest.2, row.as_ref());
        }
    }
}

/// A watch that wants previous values, for as long as it lives.
#[derive(Debug)]
pub(crate) struct Wish<'a> {
    earlier: &'a PrevValues,
    number: u64,
}

impl Drop for Wish<'_> {
    fn drop(&mut self) {
        let mut kept = self.earlier.kept.lock();
        kept.ranges.remove(&self.number);
        if kept.ranges.is_empty() {
            *kept = Kept {
                made: kept.made,
                ..Kept::default()
            };
        }
        self.earlier.wanted.fetch_sub(1, Ordering::SeqCst);
    }
}

impl PrevValues {
    /// From now on the rows of these keys are kept when they are replaced.
    pub(crate) fn want(&self, shard: ShardId, range: KeyRange) -> Wish<'_> {
        let mut kept = self.kept.lock();
        kept.made += 1;
        let number = kept.made;
        kept.ranges.insert(number, (shard, range));
        self.wanted.fetch_add(1, Ordering::SeqCst);
        let earlier = self;
        Wish { earlier, number }
    }

    /// Whether anybody wants to know what this key held.
    pub(crate) fn is_wanted(&self, shard: ShardId, key: &[u8]) -> bool {
        self.wanted.load(Ordering::SeqCst) > 0
            && self
                .kept
                .lock()
                .ranges
                .values()
                .any(|(of, range)| *of == shard && range.contains(key))
    }

    /// The record at `seq` replaces this row.
    pub(crate) fn keep(&self, shard: ShardId, seq: Seq, key: Bytes, row: Option<StoredRow>) {
        let mut kept = self.kept.lock();
        kept.bytes += Kept::weight(&key, row.as_ref());
        let change = (shard, seq, key);
        kept.order.push_back(change.clone());
        kept.rows.insert(change, row);
        while kept.bytes > limits::PREV_VALUES_BYTES_MAX && kept.order.len() > 1 {
            kept.drop_oldest();
        }
    }

    /// What the record at `seq` replaced; `None` if that is not known (any more).
    pub(crate) fn row(&self, shard: ShardId, seq: Seq, key: &Bytes) -> Option<Option<StoredRow>> {
        let kept = self.kept.lock();
        kept.rows.get(&(shard, seq, key.clone())).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId::new(1);

    fn row(bytes: usize) -> Option<StoredRow> {
        Some(StoredRow {
            value: vec![0; bytes].into(),
            version: Seq::new(1),
            expires: None,
        })
    }

    #[test]
    fn rows_are_kept_while_somebody_wants_them_and_never_too_many() {
        let earlier = PrevValues::default();
        assert!(!earlier.is_wanted(SHARD, b"a"));
        let wish = earlier.want(SHARD, KeyRange::all());
        assert!(earlier.is_wanted(SHARD, b"a"));
        assert!(!earlier.is_wanted(ShardId::new(2), b"a"));
        let half = limits::PREV_VALUES_BYTES_MAX / 2;
        for seq in 1..=3 {
            earlier.keep(SHARD, Seq::new(seq), "a".into(), row(half));
        }
        let known = |seq| earlier.row(SHARD, Seq::new(seq), &"a".into()).is_some();
        assert_eq!([1, 2, 3].map(known), [false, false, true]);
        drop(wish);
        assert!(!known(3) && !earlier.is_wanted(SHARD, b"a"));
    }
}
