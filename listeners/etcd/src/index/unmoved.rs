//! The deleted values that are still in the rows of their keys (K17).

use super::{HistoryPoint, Index, Key, Record};

impl Index {
    /// Returns the latest revision that left values unmoved.
    pub(crate) const fn deferred(&self) -> Option<i64> {
        self.deferred
    }

    pub(crate) fn mark_deferred(&mut self, revision: i64) {
        self.deferred = self.deferred.max(Some(revision));
    }

    /// Records the tombstone of a value that the index has.
    pub(crate) fn mark_unmoved(&mut self, key: &[u8], modified: i64) {
        if let Some((key, _)) = self.keys.get_key_value(key) {
            self.unmoved.insert((key.clone(), modified));
        }
    }

    /// Records that a value has left the row of its key.
    pub(crate) fn mark_moved(&mut self, key: &[u8], modified: i64) {
        if !self.unmoved.is_empty() {
            self.unmoved.remove(&(key.into(), modified));
        }
    }

    pub(crate) fn is_unmoved(&self, key: &[u8], modified: i64) -> bool {
        !self.unmoved.is_empty() && self.unmoved.contains(&(key.into(), modified))
    }

    pub(crate) fn unmoved_count(&self) -> usize {
        self.unmoved.len()
    }

    /// Returns all unmoved values, in key order.
    pub(crate) fn unmoved(&self) -> impl Iterator<Item = (Key, Record)> {
        self.unmoved.iter().filter_map(|id| self.with_record(id))
    }

    /// Returns the deleted value that occupies the row of `key`.
    pub(crate) fn unmoved_of(&self, key: &[u8]) -> Option<(Key, Record)> {
        if self.unmoved.is_empty() {
            return None;
        }
        let next = self.unmoved.range((Key::from(key), 0)..).next();
        self.with_record(next.filter(|(found, _)| **found == *key)?)
    }

    /// Returns true if it is certain that no tombstone up to the revision `deferred` has ended the
    /// value that the revision `modified` has written.
    pub(crate) fn has_survived(&self, key: &[u8], modified: i64, deferred: i64) -> bool {
        let current = self.get(key, HistoryPoint::after(self.revision));
        // A tombstone cannot end a value that was written after it. For an older value, only an
        // index that has seen the tombstones can tell.
        modified >= deferred
            || (self.revision >= deferred && current.is_some_and(|now| now.modified == modified))
    }

    fn with_record(&self, (key, modified): &(Key, i64)) -> Option<(Key, Record)> {
        Some((key.clone(), *self.keys.get(key)?.written_at(*modified)?))
    }
}

#[cfg(test)]
mod tests {
    use super::super::LIVE;
    use super::super::tests::{empty, feed};
    use super::*;

    #[test]
    fn a_row_is_trusted_only_if_the_index_can_rule_out_a_tombstone() {
        let written = |key: &[u8], modified, ended, position| {
            let record = Record {
                modified,
                ended,
                position,
                ..Record::default()
            };
            (Key::from(key), record)
        };
        let mut index = empty();
        let puts = vec![written(b"a", 2, LIVE, 0), written(b"b", 2, LIVE, 1)];
        feed(&mut index, &(2, puts));
        // The index has not seen the revision 5, which may have deleted either key.
        assert!(!index.has_survived(b"a", 2, 5) && !index.has_survived(b"b", 2, 5));
        assert!(index.has_survived(b"c", 5, 5));

        feed(&mut index, &(5, vec![written(b"b", 2, 5, 1)]));
        index.mark_unmoved(b"b", 2);
        assert!(index.has_survived(b"a", 2, 5) && !index.has_survived(b"b", 2, 5));
        assert_eq!(index.unmoved_of(b"a"), None);
        assert_eq!(index.unmoved_of(b"b"), Some(written(b"b", 2, 5, 1)));
        // The row may have been read before the purge.
        index.forget(b"b", 2);
        assert!(!index.has_survived(b"b", 2, 5));
        assert_eq!(index.unmoved_count(), 0);
    }
}
