//! The meaning of one log record for a namespace.

use bytes::Bytes;
use catena_client::{KeyChange, WatchEvent};

use crate::index::{LIVE, Record};
use crate::rows::{Name, Rows, State, decode_value};
use crate::store::revision_of;

/// The changes of one log record.
#[derive(Debug, Default)]
pub(super) struct Commit<'a> {
    pub(super) position: i64,
    /// True if the position is a revision.
    pub(super) is_revision: bool,
    /// The values that were written or replaced, each with its key.
    pub(super) values: Vec<(&'a [u8], Record, Bytes)>,
    /// The replaced values that were deleted, as key and revision.
    pub(super) purged: Vec<(&'a [u8], i64)>,
    pub(super) state: Option<State>,
    pub(super) is_anchor_deleted: bool,
    pub(super) ended_timers: Vec<i64>,
    pub(super) deleted_leases: Vec<i64>,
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
        let (mut changes_keys, mut puts_anchor) = (false, false);
        for event in events {
            let contents = match &event.now {
                KeyChange::Put(contents) => Some(contents.clone()),
                KeyChange::Deleted | KeyChange::Expired => None,
                KeyChange::Longer { .. } => return None,
            };
            match (rows.parse(&event.key), contents) {
                (Name::Key(key), Some(contents)) => {
                    let (record, value) = decode_value(contents, position, LIVE)?;
                    commit.values.push((key, record, value));
                }
                (Name::Replaced { modified, key }, Some(contents)) => {
                    let (record, value) = decode_value(contents, modified, position)?;
                    commit.values.push((key, record, value));
                }
                // The row of the replaced value has all that the index needs.
                (Name::Key(_), None) => changes_keys = true,
                (Name::Replaced { modified, key }, None) => commit.purged.push((key, modified)),
                (Name::Revision, Some(_)) => commit.is_revision = true,
                (Name::State, Some(contents)) => commit.state = Some(State::decode(&contents)?),
                (Name::Revision | Name::State, None) => return None,
                (Name::Anchor, Some(_)) => puts_anchor = true,
                (Name::Anchor, None) => commit.is_anchor_deleted = true,
                (Name::Timer(id), None) => commit.ended_timers.push(id),
                (Name::Lease(id), None) => commit.deleted_leases.push(id),
                (Name::Timer(_) | Name::Lease(_), Some(_)) | (Name::Other, _) => {}
            }
        }
        changes_keys |= !commit.values.is_empty();
        let is_write = commit.is_revision && commit.state.is_none();
        let is_own = (is_write || !changes_keys) && (events.len() == 1 || !puts_anchor);
        is_own.then_some(commit)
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
