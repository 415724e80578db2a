//! The log lines for the events of replicas.

use catena_proto::ids::ShardId;

use crate::replica::Event;

/// Logs a replica event for operators.
pub(super) fn log_event(shard: ShardId, event: &Event) {
    let shard = shard.get();
    match event {
        Event::EpochEntered { epoch } => tracing::info!(shard, %epoch, "epoch entered"),
        Event::ConfigRefused(why) => tracing::warn!(shard, %why, "config refused"),
        Event::InSync {
            epoch,
            joined_epoch,
        } => {
            tracing::info!(shard, %epoch, %joined_epoch, "in sync");
        }
        Event::DebtsPaid { epoch } => {
            tracing::info!(shard, %epoch, "leases of older epochs have expired")
        }
        Event::LogCut { from, to } => {
            tracing::info!(shard, %from, %to, "log truncated to match the predecessor")
        }
        Event::LogExtended { from, to } => {
            tracing::info!(shard, %from, %to, "adopted the records that only other members had")
        }
        Event::LinkUp { to, learner } => tracing::info!(shard, %to, learner, "link up"),
        Event::Scan { done } => {
            tracing::info!(shard, done, "state transfer from the predecessor")
        }
        Event::Deleting => tracing::info!(shard, "deleting the removed replica (rule M5)"),
        Event::Split { child, at } => tracing::info!(shard, %child, %at, "shard split"),
        Event::Ceded => tracing::info!(shard, "gave up keys that were split off (rule P5)"),
        Event::Orphaned => tracing::info!(
            shard,
            "stopped: the shard was merged, or restored masters have lost its split (rule P9)"
        ),
        Event::Sealed { at } => tracing::info!(shard, %at, "shard sealed for a merge"),
        Event::Merged { right, at } => tracing::info!(shard, %right, %at, "shards merged"),
        Event::MissedMerge => {
            tracing::info!(shard, "missed a merge; needs a state transfer (rule J6)");
        }
        Event::PeerRefused { from, why } => tracing::warn!(shard, %from, why, "message refused"),
        Event::Fenced { evidence } => {
            tracing::error!(
                shard,
                evidence,
                "ALARM: the replica is fenced; it stops serving and keeps its data"
            );
        }
        Event::Unfenced { evidence } => {
            tracing::warn!(
                shard,
                evidence,
                "the replica is no longer fenced: an operator selected its data"
            );
        }
        Event::Damaged { what } => {
            tracing::error!(
                shard,
                what,
                "corrupt data: the replica is unsynced until it is repaired from a peer"
            );
        }
    }
}
