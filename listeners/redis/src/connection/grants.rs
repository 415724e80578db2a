//! The rows that a connection's user may read. The feed reads as the node itself, so no node has
//! checked them for its mail.

use bytes::Bytes;
use catena_proto::range::KeyRange;

use crate::Access;
use crate::commands::messaging::{KEYEVENT, KEYSPACE, channel_row, is_notification};
use crate::commands::{Topic, glob};
use crate::info::DATABASE_ROWS;
use crate::keyspace::Database;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Grants(Vec<KeyRange>);

/// Returns the bytes with which all channels of a subscription start.
pub(super) fn start_of(topic: Topic, name: &[u8]) -> &[u8] {
    match topic {
        Topic::Pattern => glob::literal_prefix(name),
        _ => name,
    }
}

/// Returns true if a subscription may receive keyspace notifications.
pub(super) fn covers_notifications(topic: Topic, name: &[u8]) -> bool {
    let start = start_of(topic, name);
    let is_open = |channels: &&str| start != name && channels.as_bytes().starts_with(start);
    topic != Topic::ShardChannel
        && (is_notification(start) || [KEYSPACE, KEYEVENT].iter().any(is_open))
}

/// Returns the row of the key that a channel such as `__keyspace@0__:k` names.
pub(super) fn row_named_by(channel: &[u8]) -> Option<Bytes> {
    let rest = channel.strip_prefix(KEYSPACE.as_bytes())?;
    Database::all().find_map(|database| {
        let key = rest.strip_prefix(format!("{}__:", database.index()).as_bytes())?;
        database.row(key).ok()
    })
}

impl Grants {
    pub(super) fn of(access: &dyn Access) -> Self {
        Self(access.readable(&KeyRange::all()))
    }

    pub(super) fn may_read(&self, row: &[u8]) -> bool {
        self.0.iter().any(|range| range.contains(row))
    }

    /// Returns true if the user may receive some of a subscription's messages.
    pub(super) fn admits(&self, topic: Topic, name: &[u8]) -> bool {
        let start = start_of(topic, name);
        let overlaps = |rows: &KeyRange| self.0.iter().any(|range| range.overlap(rows).is_some());
        let reaches = |row: Bytes| match topic {
            Topic::Pattern => overlaps(&KeyRange::prefix(row)),
            _ => self.may_read(&row),
        };
        let has_keys = || row_named_by(start).map_or_else(|| overlaps(&DATABASE_ROWS), reaches);
        covers_notifications(topic, name) && has_keys()
            || !is_notification(start) && reaches(channel_row(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_needs_a_grant_on_its_channel_or_on_the_keys_that_it_names() {
        use Topic::{Channel, Pattern};
        for (grant, topic, name, is_admitted) in [
            ("resp/channels/a.", Channel, "a.1", true),
            ("resp/channels/a.", Channel, "a", false),
            ("resp/channels/a.", Pattern, "*.1", true),
            ("resp/channels/a.", Pattern, "b*", false),
            ("resp/channels/", Channel, "__keyevent@0__:del", false),
            ("resp/0/a.", Channel, "a.1", false),
            ("resp/0/a.", Channel, "__keyevent@0__:del", true),
            ("resp/0/a.", Channel, "__keyspace@0__:a.1", true),
            ("resp/0/a.", Channel, "__keyspace@1__:a.1", false),
            ("resp/0/a.", Pattern, "__keyspace@0__:b*", false),
            ("resp/0/a.", Pattern, "__key*", true),
        ] {
            let grants = Grants(vec![KeyRange::prefix(grant.into())]);
            assert_eq!(
                grants.admits(topic, name.as_bytes()),
                is_admitted,
                "{grant} {name}"
            );
        }
    }
}
