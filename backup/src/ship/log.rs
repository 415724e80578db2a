//! Uploads a shard's committed log as segments.

use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::record::Group;
use prost::Message;

use super::progress::Progress;
use super::{LogReadError, ReplicaState, Shipper};
use crate::catalog::Catalog;
use crate::names::{CopyName, PartName, SegmentName, ShardObject, list_offset};
use crate::objects::Segment;
use crate::store::BackupError;

/// Maximum segments per shard and round, so that a backlog does not delay the other shards.
const SEGMENTS_PER_ROUND_MAX: usize = 8;

impl Shipper {
    /// Uploads the records that are committed now. Returns true if some are left.
    pub(super) async fn ship_log(&self, shard: ShardId) -> Result<bool, BackupError> {
        // Read first: what a current replica then lacks was not acknowledged by this time.
        let now_ms = self.source.wall_ms();
        let Some(replica) = self.source.replica(shard) else {
            return Ok(false);
        };
        if self.progress(shard, |it| it.recovered) != Some(replica.recovered) {
            self.resume(shard, &replica).await?;
        }
        let read_ms = self.source.wall_ms();
        let complete_ms = replica.is_current.then_some(now_ms);
        let mut is_behind = true;
        for _ in 0..SEGMENTS_PER_ROUND_MAX {
            let Some(after) = self.progress(shard, |it| it.position) else {
                return Ok(false);
            };
            if after >= replica.commit {
                self.progress(shard, |it| {
                    it.complete_ms = complete_ms.unwrap_or(it.complete_ms)
                });
                is_behind = false;
                break;
            }
            let groups = match self.read_segment(shard, after, &replica).await {
                Ok(groups) => groups,
                Err(LogReadError::Failed(why)) => return Err(BackupError::Local(why)),
                Err(LogReadError::Lost(why)) => {
                    self.on_lost_records(shard, after, &replica, &why);
                    return Ok(false);
                }
            };
            let reaches_commit = groups.last().is_some_and(|it| it.last == replica.commit);
            let complete_ms = complete_ms.filter(|_| reaches_commit);
            self.put_segment(shard, groups, read_ms, complete_ms)
                .await?;
        }
        self.finish_copy(shard).await?;
        Ok(is_behind)
    }

    /// Finds the end of the shard's backup, which another node or process may have written.
    async fn resume(&self, shard: ShardId, replica: &ReplicaState) -> Result<(), BackupError> {
        let recovered = replica.recovered;
        let copies = self.store.list_shard::<CopyName>(shard, None).await?;
        let copies: Vec<_> = copies.into_iter().map(|it| it.name).collect();
        let base = copies.last().filter(|it| it.id.recovered == recovered);
        let offset = list_offset(recovered, base.map_or(Seq::ZERO, |it| it.id.floor));
        let parts = self
            .store
            .list_shard::<PartName>(shard, Some(offset.clone()));
        let unfinished = parts.await?.last().map(|it| it.name.copy);
        let catalog = Catalog {
            copies,
            segments: self.store.list_shard(shard, Some(offset)).await?,
            checkpoints: Vec::new(),
        };
        let progress = Progress::resume(replica, self.is_child(shard), &catalog, unfinished);
        let position = progress.position.get();
        tracing::info!(shard = shard.get(), position, "backing up the shard");
        self.duty(shard, |duty| duty.progress = Some(progress));
        Ok(())
    }

    async fn read_segment(
        &self,
        shard: ShardId,
        mut after: Seq,
        replica: &ReplicaState,
    ) -> Result<Vec<Group>, LogReadError> {
        let (mut groups, mut bytes) = (Vec::new(), 0);
        'segment: while after < replica.commit && bytes < self.options.object_bytes {
            let before = after;
            for group in self.source.read_log(shard, after, replica.commit).await? {
                if group.first != after.next() {
                    break;
                }
                // A split record is a segment of its own.
                let is_split = group.is_split();
                if !is_split || groups.is_empty() {
                    (after, bytes) = (group.last, bytes + group.weight());
                    groups.push(group);
                }
                if is_split {
                    break 'segment;
                }
            }
            if after == before {
                let why = format!("the log has no record after {after}");
                return Err(LogReadError::Failed(why));
            }
        }
        self.check_history(shard, replica.recovered)
            .map_err(LogReadError::Failed)?;
        Ok(groups)
    }

    /// Checks that what was just read from the replica belongs to the expected recovery.
    pub(super) fn check_history(&self, shard: ShardId, recovered: Epoch) -> Result<(), String> {
        match self.source.replica(shard) {
            Some(replica) if replica.recovered == recovered => Ok(()),
            _ => Err("the replica lost its sync during the read".into()),
        }
    }

    /// Handles records that the replica no longer has. The first time, it only looks at the store
    /// again, because the previous tail may still upload them.
    fn on_lost_records(&self, shard: ShardId, after: Seq, replica: &ReplicaState, why: &str) {
        self.duty(shard, |duty| {
            if duty.lost_after.replace(after) != Some(after) {
                duty.progress = None;
            } else if let Some(progress) = &mut duty.progress {
                tracing::warn!(
                    shard = shard.get(),
                    why,
                    "the backup has a gap after seq {after}; taking a new full copy"
                );
                progress.restart_at(replica.commit);
            }
        });
    }

    async fn put_segment(
        &self,
        shard: ShardId,
        groups: Vec<Group>,
        read_ms: u64,
        complete_ms: Option<u64>,
    ) -> Result<(), BackupError> {
        let known = self.progress(shard, |it| (it.recovered, it.segment, it.complete_ms));
        let (Some((recovered, previous, known_ms)), Some(first), Some(last)) =
            (known, groups.first(), groups.last())
        else {
            return Ok(());
        };
        // Later records were executed, and so acknowledged, no earlier than the last one here.
        let executed_ms = last.views().last().and_then(|record| record.wall_ms());
        let executed_ms = executed_ms.map_or(0, |at| at.min(read_ms).saturating_sub(1));
        let child = last.split().map(|child| child.shard);
        // The child's backup continues this segment, and the child may have acknowledged writes.
        let complete_ms = complete_ms.filter(|_| child.is_none());
        let name = SegmentName {
            child,
            recovered,
            last: last.last,
            after: first.first.prev(),
            complete_ms: complete_ms.unwrap_or(executed_ms.max(known_ms)),
        };
        let segment = Segment {
            previous: previous.map(|it| it.to_string()).unwrap_or_default(),
            node: self.node.get(),
            read_ms,
            groups: groups.into_iter().map(Into::into).collect(),
        };
        let payload = segment.encode_to_vec();
        drop(segment);
        let bytes = self.put(&name.path(shard), payload).await?;
        self.progress(shard, |it| it.on_segment(name, bytes));
        self.note_split(shard, name);
        Ok(())
    }
}
