//! The reads and writes of one run of a transaction, and the batch that commits it. It does no
//! I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::op::Expect;

use crate::turn::Claim;
use crate::{Batch, Value};

/// The reads and the buffered writes of one run. `None` is a missing or deleted key.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    /// The stored state of each key when it was first read.
    reads: BTreeMap<Bytes, Option<Value>>,
    /// Disjoint ranges that had no keys other than those in `reads`.
    ranges: Vec<KeyRange>,
    writes: BTreeMap<Bytes, Option<Value>>,
    /// The ranges that the scans have asked for, also beyond their limits.
    requested: Vec<KeyRange>,
    /// The rows of this run's turn that it has not read yet.
    delivered: BTreeMap<Bytes, Option<Value>>,
    /// True once it has read one. Such a row may not be committed.
    has_unconfirmed_row: bool,
}

/// The part of a scan that the transaction sees.
pub(super) struct Scanned {
    pub(super) rows: Vec<(Bytes, Value)>,
    /// The keys for which `rows` is complete.
    pub(super) covered: KeyRange,
}

impl Footprint {
    /// Returns the footprint of a run that has got these rows with its turn.
    pub(super) fn with_delivered(delivered: BTreeMap<Bytes, Option<Value>>) -> Self {
        Self {
            delivered,
            ..Self::default()
        }
    }

    /// Reads `key` from the rows of the turn if it can. Returns false if it must still be read.
    pub(super) fn try_read(&mut self, key: &Bytes) -> bool {
        if self.get(key).is_some() {
            return true;
        }
        let Some(row) = self.delivered.remove(key) else {
            return false;
        };
        self.has_unconfirmed_row = true;
        self.record_read(key.clone(), row);
        true
    }

    /// Returns the state of `key` in this transaction, or `None` if it must be read first.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Value>> {
        match self.writes.get(key).or_else(|| self.reads.get(key)) {
            Some(row) => Some(row.as_ref()),
            None => self.is_scanned(key).then_some(None),
        }
    }

    fn is_scanned(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// Records the stored state of `key`, unless an earlier read has determined it.
    pub(super) fn record_read(&mut self, key: Bytes, row: Option<Value>) {
        if !self.is_scanned(&key) {
            self.reads.entry(key).or_insert(row);
        }
    }

    pub(super) fn write(&mut self, key: Bytes, row: Option<Value>) {
        self.writes.insert(key, row);
    }

    /// Returns the number of keys in `range` that this transaction has deleted.
    pub(super) fn deletes_in(&self, range: &KeyRange) -> usize {
        let writes = self.writes.range::<Bytes, _>(bounds(range));
        writes.filter(|(_, row)| row.is_none()).count()
    }

    /// Takes all `stored` rows of a non-empty `range`, and returns the first `limit` rows that the
    /// transaction sees there. Records only the keys up to the last of those, if there are so many.
    pub(super) fn record_scan(
        &mut self,
        range: KeyRange,
        stored: BTreeMap<Bytes, Value>,
        limit: usize,
        reverse: bool,
    ) -> Scanned {
        let known = [&self.reads, &self.writes].into_iter();
        let known = known.flat_map(|rows| rows.range::<Bytes, _>(bounds(&range)));
        let mut keys: Vec<&Bytes> = known.map(|(key, _)| key).chain(stored.keys()).collect();
        keys.sort_unstable();
        keys.dedup();
        if reverse {
            keys.reverse();
        }
        let visible = keys.into_iter().filter_map(|key| {
            let row = self.get(key).unwrap_or_else(|| stored.get(key))?;
            Some((key.clone(), row.clone()))
        });
        let rows: Vec<_> = visible.take(limit).collect();
        let covered = match rows.last() {
            Some((last, _)) if rows.len() == limit => up_to(range, last, reverse),
            _ => range,
        };
        for (key, row) in stored.into_iter().filter(|(key, _)| covered.contains(key)) {
            self.record_read(key, Some(row));
        }
        add_range(&mut self.ranges, covered.clone());
        Scanned { rows, covered }
    }

    /// Records the range that a scan asks for.
    pub(super) fn record_request(&mut self, range: KeyRange) {
        add_range(&mut self.requested, range);
    }

    /// Returns the keys that another run will probably use. A scan with a limit counts with its
    /// whole range, because the rows that it finds may be others by then.
    pub(super) fn claim(&self) -> Claim {
        let is_outside = |key: &&Bytes| !self.requested.iter().any(|range| range.contains(key));
        Claim {
            writes: self.writes.keys().cloned().collect(),
            reads: self.reads.keys().filter(is_outside).cloned().collect(),
            ranges: self.requested.clone(),
        }
    }

    /// Forgets the writes, so that the commit only validates the reads.
    pub(super) fn discard_writes(&mut self) {
        self.writes.clear();
    }

    /// Returns the batch that validates the reads and applies the writes, or `None` if there is no
    /// write and at most one linearizable read, which was atomic by itself.
    pub(super) fn into_batch(self) -> Option<Batch> {
        let is_atomic = self.ranges.is_empty() && self.reads.len() <= 1;
        if self.writes.is_empty() && is_atomic && !self.has_unconfirmed_row {
            return None;
        }
        let ranges = self.ranges.into_iter();
        let mut batch = ranges.fold(Batch::new(), Batch::if_no_other_keys);
        for (key, row) in self.reads {
            let expect = row.map_or(Expect::Absent, |row| Expect::Version(row.version));
            batch = batch.expect(key, expect);
        }
        for (key, row) in self.writes {
            batch = match row.map(|row| (row.value, row.ttl)) {
                Some((value, Some(ttl))) => batch.put_with_ttl(key, value, ttl),
                Some((value, None)) => batch.put(key, value),
                None => batch.delete(key),
            };
        }
        Some(batch)
    }
}

/// Adds a range, joined with those that it touches, because a batch has few ranges.
fn add_range(ranges: &mut Vec<KeyRange>, mut range: KeyRange) {
    let reaches = |a: &KeyRange, b: &KeyRange| a.end.as_ref().is_none_or(|end| *end >= b.start);
    ranges.retain(|other| {
        let touches = reaches(&range, other) && reaches(other, &range);
        if touches {
            range.start = (&range.start).min(&other.start).clone();
            range.end = (range.end.take().zip(other.end.clone())).map(|(a, b)| a.max(b));
        }
        !touches
    });
    ranges.push(range);
}

/// Returns the part of `range` that a scan has passed when it returns `last`.
pub(super) fn up_to(mut range: KeyRange, last: &Bytes, reverse: bool) -> KeyRange {
    if reverse {
        range.start = last.clone();
    } else {
        range.end = Some(key_after(last));
    }
    range
}

fn bounds(range: &KeyRange) -> (Bound<&Bytes>, Bound<&Bytes>) {
    let end = range.end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(&range.start), end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Seq, ShardId};

    fn row(version: u64) -> Value {
        Value {
            value: Bytes::new(),
            version: Seq::new(version),
            shard: ShardId::new(1),
            ttl: None,
            freshness: None,
        }
    }

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        let (start, end) = (start.into(), Some(end.into()));
        KeyRange { start, end }
    }

    /// Scans `a..z`, in which the `stored` keys have version 2. Returns the visible keys.
    fn scan(
        footprint: &mut Footprint,
        stored: &[&'static str],
        limit: usize,
        reverse: bool,
    ) -> Vec<Bytes> {
        let stored = stored.iter().map(|key| (Bytes::from(*key), row(2)));
        let scanned = footprint.record_scan(range("a", "z"), stored.collect(), limit, reverse);
        scanned.rows.into_iter().map(|(key, _)| key).collect()
    }

    fn version(version: u64) -> Expect {
        Expect::Version(Seq::new(version))
    }

    #[test]
    fn limited_scan_sees_own_writes_and_records_only_what_it_passed() {
        let mut footprint = Footprint::default();
        footprint.write("b".into(), None);
        footprint.write("c".into(), Some(row(0)));
        assert_eq!(scan(&mut footprint, &["b", "d", "e"], 2, false), ["c", "d"]);
        let expected = Batch::new()
            .if_no_other_keys(range("a", "d\0"))
            .expect("b", version(2))
            .expect("d", version(2))
            .delete("b")
            .put("c", "");
        assert_eq!(footprint.into_batch(), Some(expected));
    }

    #[test]
    fn reverse_scan_covers_the_keys_from_its_last_row() {
        let mut footprint = Footprint::default();
        assert_eq!(scan(&mut footprint, &["b", "d"], 1, true), ["d"]);
        let expected = Batch::new().if_no_other_keys(range("d", "z"));
        let expected = expected.expect("d", version(2));
        assert_eq!(footprint.into_batch(), Some(expected));
    }

    #[test]
    fn first_read_of_a_key_or_range_stays_in_effect() {
        let mut footprint = Footprint::default();
        footprint.record_read("b".into(), None);
        footprint.record_read("c".into(), Some(row(1)));
        assert_eq!(scan(&mut footprint, &["b", "d"], 9, false), ["c", "d"]);
        assert_eq!(scan(&mut footprint, &["c", "e"], 9, false), ["c", "d"]);
        assert_eq!(footprint.get(b"e"), Some(None));
        assert_eq!(footprint.get(b"z"), None);
        let expected = Batch::new()
            .if_no_other_keys(range("a", "z"))
            .expect("b", Expect::Absent)
            .expect("c", version(1))
            .expect("d", version(2));
        assert_eq!(footprint.into_batch(), Some(expected));
    }

    #[test]
    fn only_ranges_that_touch_are_joined() {
        let mut ranges = Vec::new();
        for (start, end) in [("a", "c"), ("x", "y"), ("e", "g"), ("c", "e")] {
            add_range(&mut ranges, range(start, end));
        }
        assert_eq!(ranges, [range("x", "y"), range("a", "g")]);
    }

    #[test]
    fn single_read_needs_no_validation() {
        let mut footprint = Footprint::default();
        footprint.record_read("a".into(), Some(row(1)));
        assert_eq!(footprint.into_batch(), None);
    }

    #[test]
    fn row_of_a_turn_is_validated_even_alone_and_only_if_it_is_read() {
        let rows = ["a", "b"].map(|key| (Bytes::from(key), Some(row(1))));
        let mut footprint = Footprint::with_delivered(rows.into());
        assert!(footprint.try_read(&"a".into()) && !footprint.try_read(&"c".into()));
        let expected = Batch::new().expect("a", version(1));
        assert_eq!(footprint.into_batch(), Some(expected));
    }

    #[test]
    fn claim_has_the_whole_range_of_a_limited_scan() {
        let mut footprint = Footprint::default();
        footprint.record_request(range("a", "z"));
        scan(&mut footprint, &["b", "d"], 1, false);
        footprint.write("b".into(), None);
        footprint.record_read("zz".into(), None);
        let expected = Claim {
            writes: ["b".into()].into(),
            reads: ["zz".into()].into(),
            ranges: vec![range("a", "z")],
        };
        assert_eq!(footprint.claim(), expected);
    }
}
