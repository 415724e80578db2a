//! The check that a snapshot of a range is still current, for scans across shards.

use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::record::Group;

use crate::replica::Replica;

impl Replica {
    /// Returns true if `range` has no exclusive lock, and no effect after the position `since`,
    /// committed or not. Returns false if the records after `since` have left memory.
    ///
    /// Equal rows would not prove this: a key may have been created and deleted in between, while
    /// another shard's snapshot saw half of that. Every change has a new position, and a member
    /// with a lease has logged every record that is committed anywhere.
    pub(crate) fn is_unchanged(&self, range: &KeyRange, since: Seq) -> bool {
        if self.locked_key(range, self.last(), false).is_some() {
            return false;
        }
        if self.overlay_covers(since) {
            return self.overlay.range_wait(range, since).is_none();
        }
        // Writes to the shard's other keys move the overlay on within milliseconds.
        let touches = |group: &Group| {
            group
                .views()
                .any(|record| record.keys().any(|(key, _)| range.contains(key)))
        };
        let groups = self.log.read(since, self.last(), usize::MAX);
        groups.is_some_and(|groups| !groups.iter().any(touches))
    }
}
