//! Removes what is left of the shards that have ended: their objects, for which no tail is
//! responsible any more, and their entries in the checkpoint.

use catena_proto::config::ClusterConfig;
use catena_proto::ids::ShardId;

use super::{Shipper, millis};
use crate::metadata::has_ended;
use crate::names::{CopyName, PartName, SegmentName};
use crate::objects::Checkpoint;
use crate::read::Backup;
use crate::store::BackupError;

/// The ended shards that a checkpoint keeps, which is uploaded in every round. A restore needs the
/// entry of one only if the backup lacks its merge record.
pub(super) const ENDED_MAX: usize = 256;

/// Drops the entries of ended shards that have expired, and the oldest beyond [`ENDED_MAX`].
pub(super) fn trim(checkpoint: &mut Checkpoint, config: &ClusterConfig) {
    let has_ended = has_ended(config);
    let ended = checkpoint
        .shards
        .iter()
        .filter(|entry| has_ended(ShardId::new(entry.shard)));
    let mut times = Vec::from_iter(ended.map(|entry| entry.complete_ms));
    times.sort_unstable();
    let excess_ms = times
        .iter()
        .rev()
        .nth(ENDED_MAX)
        .map(|at_ms| at_ms.saturating_add(1));
    let from_ms = checkpoint.cutoff_ms.max(excess_ms.unwrap_or(0));
    checkpoint
        .shards
        .retain(|entry| entry.complete_ms >= from_ms || !has_ended(ShardId::new(entry.shard)));
}

impl Shipper {
    /// Deletes the objects of the ended shards that retention no longer needs. The node that backs
    /// up the first key does that once per interval between copies, because it lists the whole
    /// backup.
    pub(super) async fn sweep(&self) -> Result<(), BackupError> {
        let now_ms = self.source.wall_ms();
        {
            let mut state = self.state.lock();
            let mut all = state
                .duties
                .values()
                .filter_map(|duty| duty.progress.as_ref());
            let is_recent = |at_ms| now_ms.abs_diff(at_ms) < millis(self.options.full_interval);
            if state.swept_ms.is_some_and(is_recent)
                || !all.any(|progress| progress.start.is_empty())
            {
                return Ok(());
            }
            state.swept_ms = Some(now_ms);
        }
        let config = self.source.metadata().config;
        let mut ended = self.store.list_shards().await?;
        let has_ended = has_ended(&config);
        ended.retain(|shard| has_ended(*shard));
        if ended.is_empty() {
            return Ok(());
        }
        let cutoff_ms = self.confirmed_expiry().await?.cutoff_ms;
        let backup = Backup::read(self.store.clone()).await?;
        for shard in backup.expired_shards(&ended, cutoff_ms).await? {
            tracing::info!(
                shard = shard.get(),
                "deleting the expired backup of an ended shard"
            );
            // Manifests first, so that every copy that is still listed can be restored.
            self.delete_unless(shard, |_: CopyName| false).await?;
            self.delete_unless(shard, |_: PartName| false).await?;
            self.delete_unless(shard, |_: SegmentName| false).await?;
            self.store.remove_shard(shard).await?;
        }
        Ok(())
    }

    /// Returns true if the shard has neither a copy nor a log in the store.
    pub(super) async fn has_no_objects(&self, shard: ShardId) -> Result<bool, BackupError> {
        let copies = self.store.list_shard::<CopyName>(shard, None).await?;
        Ok(copies.is_empty()
            && self
                .store
                .list_shard::<SegmentName>(shard, None)
                .await?
                .is_empty())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use catena_proto::ids::{ClusterId, ConfigVersion, Epoch};
    use catena_proto::merge::RetiredShard;

    use super::*;
    use crate::objects::ShardCheckpoint;

    #[test]
    fn a_checkpoint_keeps_the_newest_ended_shards_until_they_expire() {
        let mut config = ClusterConfig::empty(ClusterId::new(1));
        let retired = RetiredShard {
            start: Bytes::new(),
            into: ShardId::new(1),
            recovered: Epoch::ZERO,
            version: ConfigVersion::new(1),
        };
        config.retired.insert(ShardId::new(1000), retired);
        // Shard 1001 is a child that the config does not have yet.
        let entries = (1..=1001).map(|shard| ShardCheckpoint {
            shard,
            complete_ms: shard % 1001,
            ..ShardCheckpoint::default()
        });
        let mut checkpoint = Checkpoint {
            shards: entries.collect(),
            ..Checkpoint::default()
        };
        trim(&mut checkpoint, &config);
        assert_eq!(checkpoint.shards.len(), ENDED_MAX + 1);
        checkpoint.cutoff_ms = 1000;
        trim(&mut checkpoint, &config);
        assert!(
            checkpoint
                .shards
                .iter()
                .map(|entry| entry.shard)
                .eq([1000, 1001])
        );
    }
}
