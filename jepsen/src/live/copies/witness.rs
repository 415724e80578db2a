//! The changes of all keys, as a watch has reported them. With these, a standby is also checked
//! against the other workloads of a run, such as locks and queues. Pure.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// The age after which a replaced change is forgotten. The backup retains less.
const KEPT_MS: u64 = 10 * 60_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    pub(super) seq: u64,
    /// False if it has removed the key.
    pub(super) exists: bool,
    /// A time by which it was committed.
    pub(super) seen_ms: u64,
}

/// The changes of each key since some time, without a gap.
#[derive(Debug, Default)]
pub(super) struct Witness(BTreeMap<Bytes, VecDeque<Change>>);

impl Witness {
    pub(super) fn record(&mut self, key: &[u8], change: Change) {
        let changes = self.0.entry(Bytes::copy_from_slice(key)).or_default();
        changes.push_back(change);
        let is_old = |next: &Change| next.seen_ms + KEPT_MS < change.seen_ms;
        while changes.get(1).is_some_and(is_old) {
            changes.pop_front();
        }
    }

    /// Checks the `versions` of a standby's keys: each key must be as the primary had it at `cut_ms`
    /// or later, and no position may be issued again after `floor`. Returns the keys checked.
    pub(super) fn check(
        &self,
        versions: &BTreeMap<Bytes, u64>,
        cut_ms: u64,
        floor: u64,
    ) -> Result<usize, String> {
        let mut checked = 0;
        for (key, changes) in &self.0 {
            let (name, version) = (key.escape_ascii(), versions.get(key).copied());
            if let Some(last) = changes.back().filter(|last| last.seq > floor) {
                return Err(format!(
                    "{name} had the version {}, and the floor is {floor}",
                    last.seq
                ));
            }
            let before = changes.partition_point(|change| change.seen_ms < cut_ms);
            // The listeners of a promoted standby do their own upkeep.
            let Some(first) = before.checked_sub(1).filter(|_| version <= Some(floor)) else {
                continue;
            };
            let mut states = changes
                .range(first..)
                .map(|change| change.exists.then_some(change.seq));
            if !states.any(|state| state == version) {
                let due = changes[first];
                return Err(format!("{name} has the version {version:?}, after {due:?}"));
            }
            checked += 1;
        }
        Ok(checked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_be_newer_than_the_cut_but_not_older_or_made_up() {
        let mut witness = Witness::default();
        for (seq, exists) in [(1, true), (2, false), (3, true), (5, true)] {
            witness.record(
                b"lock",
                Change {
                    seq,
                    exists,
                    seen_ms: 10 * seq,
                },
            );
        }
        let check = |version: Option<u64>, cut_ms, floor| {
            let versions = BTreeMap::from_iter(version.map(|seq| (Bytes::from("lock"), seq)));
            witness.check(&versions, cut_ms, floor).is_ok()
        };
        let states = [None, Some(1), Some(3), Some(4), Some(5)];
        assert_eq!(
            states.map(|state| check(state, 25, 9)),
            [true, false, true, false, true]
        );
        assert_eq!(
            states.map(|state| check(state, 35, 9)),
            [false, false, true, false, true]
        );
        assert!(!check(Some(3), 35, 4));
    }
}
