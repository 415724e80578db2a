//! Collects what the apply thread must know of the replicas for a wipe.

use std::sync::Arc;

use catena_proto::ids::ShardId;
use catena_proto::record::Group;

use crate::runtime::state::topology::Shard;
use crate::runtime::storage::apply_thread::Wipe;

/// Describes the wipe of the replica `id`, whose log has just `discarded` some unapplied records.
pub(super) fn describe<'a>(
    shards: impl Iterator<Item = &'a Arc<Shard>>,
    id: ShardId,
    discarded: Vec<Group>,
) -> Box<Wipe> {
    let mut wipe = Box::new(Wipe {
        unapplied: discarded,
        ..Wipe::default()
    });
    for shard in shards {
        let replica = shard.replica.read();
        if shard.id == id {
            wipe.range = replica.keys_to_wipe();
            wipe.is_redundant = replica.is_deleted() && !replica.ownership().has_ended();
            wipe.log_time = replica.log_time();
        } else if replica.synced_chain().is_none() {
            // P5: a parent that has missed a split still has records of the keys that it has ceded.
            wipe.unapplied.extend(replica.unapplied_groups());
        }
    }
    wipe
}
