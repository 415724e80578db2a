//! The meaning of one log record for a namespace.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::{KeyChange, WatchEvent};

use crate::index::{Index, Record};
use crate::rows::{Name, Rows, State, decode_current, decode_replaced};
use crate::store::revision_of;

/// The changes of one log record.
#[derive(Debug, Default)]
pub(super) struct Commit<'a> {
    pub(super) position: i64,
    /// True if the position is a revision.
    pub(super) is_revision: bool,
    /// The values that were written or replaced, each with its key. A tombstone has no bytes.
    pub(super) values: Vec<(&'a [u8], Record, Option<Bytes>)>,
    /// The values that have replaced their tombstones, as key and revision (K18).
    pub(super) moved: Vec<(&'a [u8], i64)>,
    is_deferred: bool,
    /// The replaced values that were deleted, as key and revision.
    pub(super) purged: Vec<(&'a [u8], i64)>,
    pub(super) state: Option<State>,
    pub(super) is_anchor_deleted: bool,
    pub(super) ended_timers: Vec<i64>,
    pub(super) deleted_leases: Vec<i64>,
}

/// The kinds of record that a listener writes. A restore or an import copies rows of every kind in
/// large batches, so its records break the rule of their kind.
enum Shape {
    /// Puts the row `anchor`, and nothing else.
    Anchor,
    /// Changes keys for a client. It also puts the row `revision`, and never the row `state`.
    Write,
    /// Changes no key: it concerns leases, a compaction, or the values of a large deletion.
    Upkeep,
}

impl<'a> Commit<'a> {
    /// Parses the events of one record. Returns `None` if no listener can have written it: it comes
    /// from a restore, an import or an operator (K10).
    pub(super) fn parse(rows: &Rows, events: &'a [WatchEvent]) -> Option<Self> {
        let position = revision_of(events.first()?.seq);
        let mut commit = Self {
            position,
            ..Self::default()
        };
        let mut deleted = BTreeSet::new();
        let mut puts_anchor = false;
        for event in events {
            let contents = match &event.now {
                KeyChange::Put(contents) => Some(contents.clone()),
                KeyChange::Deleted | KeyChange::Expired => None,
                // No listener appends to a row, so this record is foreign.
                KeyChange::Longer { .. } => return None,
            };
            match (rows.parse(&event.key), contents) {
                (Name::Key(key), Some(contents)) => {
                    let (record, value) = decode_current(contents, position)?;
                    commit.values.push((key, record, Some(value)));
                }
                (Name::Replaced { modified, key }, Some(contents)) => {
                    let (record, value) = decode_replaced(contents, modified, position)?;
                    // K18: a value that ended earlier only replaces its tombstone, and must not
                    // become a second event.
                    if record.ended == position {
                        commit.values.push((key, record, value));
                    } else {
                        commit.moved.push((key, modified));
                    }
                }
                // The row of the replaced value has all that the index needs.
                (Name::Key(key), None) => drop(deleted.insert(key)),
                (Name::Replaced { modified, key }, None) => commit.purged.push((key, modified)),
                (Name::Revision, Some(_)) => commit.is_revision = true,
                (Name::State, Some(contents)) => commit.state = Some(State::decode(&contents)?),
                (Name::Deferred | Name::Pending, Some(_)) => commit.is_deferred = true,
                (Name::Revision | Name::State | Name::Deferred, None) => return None,
                (Name::Anchor, Some(_)) => puts_anchor = true,
                (Name::Anchor, None) => commit.is_anchor_deleted = true,
                (Name::Timer(id), None) => commit.ended_timers.push(id),
                (Name::Lease(id), None) => commit.deleted_leases.push(id),
                (Name::Timer(_) | Name::Lease(_), Some(_))
                | (Name::Pending, None)
                | (Name::Pin(_) | Name::Other, _) => {}
            }
        }
        // A value that replaces its tombstone leaves the row of its key in the same record (K18).
        for (key, _) in &commit.moved {
            if !deleted.remove(key) {
                return None;
            }
        }
        // A compaction may delete that row together with the tombstone, which changes no key.
        for (key, _) in &commit.purged {
            deleted.remove(key);
        }
        let changes_keys = !deleted.is_empty() || !commit.values.is_empty() || commit.is_deferred;
        let shape = match (puts_anchor, changes_keys) {
            (true, _) => Shape::Anchor,
            (false, true) => Shape::Write,
            (false, false) => Shape::Upkeep,
        };
        let is_own = match shape {
            Shape::Anchor => events.len() == 1,
            Shape::Write => commit.is_revision && commit.state.is_none(),
            Shape::Upkeep => true,
        };
        is_own.then_some(commit)
    }

    /// Records the tombstones in an index that has the values.
    pub(super) fn mark_tombstones(&self, index: &mut Index) {
        if !self.is_deferred {
            return;
        }
        index.mark_deferred(self.position);
        for (key, record, value) in &self.values {
            if value.is_none() {
                index.mark_unmoved(key, record.modified);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_client::{Seq, ShardId};

    use super::*;

    #[test]
    fn only_what_a_listener_writes_is_accepted() {
        const VALUE: Option<&str> = Some("\x10\x01");
        const STATE: Option<&str> =
            Some(r#"{"format":4,"cluster":"","recovered":0,"anchor":1,"compaction":null}"#);
        const EMPTY: Option<&str> = Some("");
        let is_own = |changes: &[(&str, Option<&'static str>)]| {
            let event = |(name, contents): &(&str, Option<&'static str>)| WatchEvent {
                shard: ShardId::new(1),
                seq: Seq::new(9),
                key: format!("etcd/n/{name}").into(),
                now: contents.map_or(KeyChange::Deleted, |text| KeyChange::Put(text.into())),
                previous: None,
            };
            Commit::parse(&Rows::new("n"), &Vec::from_iter(changes.iter().map(event))).is_some()
        };
        assert!(is_own(&[("k/a", VALUE), ("revision", EMPTY)]));
        assert!(is_own(&[("state", STATE), ("revision", EMPTY)]));
        assert!(is_own(&[("h/0000000000000002/a", None)]));
        assert!(is_own(&[("anchor", EMPTY)]));
        let moved = ("h/0000000000000002/a", Some("\x10\x01\x40\x05"));
        assert!(is_own(&[moved, ("k/a", None)]));
        assert!(is_own(&[(moved.0, None), ("k/a", None)]));
        assert!(!is_own(&[moved]));
        assert!(!is_own(&[(moved.0, None), ("k/b", None)]));
        assert!(!is_own(&[("deferred", EMPTY)]));
        assert!(is_own(&[("k/", None)]) && !is_own(&[("k/", EMPTY)]));
        assert!(!is_own(&[("k/a", VALUE)]));
        assert!(!is_own(&[("k/a", None)]));
        assert!(!is_own(&[("k/a", Some("text")), ("revision", EMPTY)]));
        assert!(!is_own(&[
            ("k/a", VALUE),
            ("revision", EMPTY),
            ("state", STATE)
        ]));
        assert!(!is_own(&[
            ("anchor", EMPTY),
            ("revision", EMPTY),
            ("state", STATE)
        ]));
        assert!(!is_own(&[("state", None)]));
    }
}
