//! Merges, as the writers of a backup see them. A restore that passes a merge record needs the
//! right shard's backup up to its seal. That is uploaded first, and checked afterward: if it is
//! broken, the left shard takes a new copy.

use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::merge::MergeRecord;
use catena_proto::record::Group;
use futures::future::BoxFuture;

use super::Shipper;
use crate::catalog::{Catalog, LogRun};
use crate::names::{CopyName, Seal, SegmentName, list_offset};
use crate::store::BackupError;

/// The size that a merged shard counts for beyond its objects, toward the left shard's next copy.
/// It bounds the number of shards that one restore reads.
const MERGE_OVERHEAD_BYTES: u64 = 1 << 20;

/// The state of the backups that a merge record needs.
enum Merged {
    /// A restore reads this many bytes.
    Intact(u64),
    /// A description of the loss; `None` if a shard is not known to have had a backup.
    Broken(Option<String>),
}

impl Shipper {
    /// Returns the seal of a merge record. Like a recovery, a forced thaw starts a new history.
    pub(super) fn seal_of(&self, merge: &MergeRecord) -> Seal {
        let (seal, thaw) = (merge.seal, self.source.metadata().config.forced_thaw);
        let thawed = if seal.origin.epoch >= thaw {
            thaw
        } else {
            Epoch::ZERO
        };
        Seal {
            seq: seal.seq,
            shard: seal.shard,
            recovered: seal.recovered.max(thawed),
        }
    }

    /// Returns the name of the segment with `seal`; empty if there is none.
    pub(super) async fn segment_of(&self, seal: Seal) -> Result<String, BackupError> {
        let offset = Some(list_offset(seal.recovered, seal.seq));
        let listed = self.store.list_shard::<SegmentName>(seal.shard, offset);
        let listed = listed.await?;
        let found = listed
            .iter()
            .find(|segment| segment.name.position() == seal.position());
        Ok(found
            .map(|segment| segment.name.to_string())
            .unwrap_or_default())
    }

    /// If `groups` are a merge record, uploads the rest of the right shard's log from this node's
    /// replica. Returns true if a backlog is left, for which the record must wait.
    pub(super) fn ship_right_log(
        &self,
        groups: &[Group],
    ) -> BoxFuture<'_, Result<bool, BackupError>> {
        let seal = groups.first().and_then(Group::merge);
        let seal = seal.map(|merge| self.seal_of(&merge));
        // Boxed, because that log can have merge records too.
        Box::pin(async move {
            let right = seal.and_then(|seal| {
                let replica = self.source.former_replica(seal.shard)?;
                (replica.recovered == seal.recovered).then_some((seal.shard, replica))
            });
            match right {
                Some((shard, replica)) => self.fill_ended(shard, &replica, true).await,
                None => Ok(false),
            }
        })
    }

    /// Checks the merge records that the shard's log has gained.
    pub(super) async fn check_merges(&self, shard: ShardId) -> Result<(), BackupError> {
        while let Some(Some(merge)) =
            self.progress(shard, |progress| progress.unchecked.last().copied())
        {
            let bytes = self.check_merge(shard, merge).await?;
            self.progress(shard, |progress| {
                progress.unchecked.retain(|other| other.last != merge.last);
                progress.log_bytes += bytes;
            });
        }
        Ok(())
    }

    /// Checks one of the merge records in `run`, another one each time.
    pub(super) async fn audit_merge(
        &self,
        shard: ShardId,
        run: &LogRun,
    ) -> Result<(), BackupError> {
        let turn = self.progress(shard, |progress| {
            progress.audits += 1;
            progress.audits
        });
        let merges = Vec::from_iter(
            run.segments
                .iter()
                .filter(|segment| segment.name.merged.is_some()),
        );
        if let Some(at) = turn.and_then(|turn| turn.checked_rem(merges.len())) {
            self.check_merge(shard, merges[at].name).await?;
        }
        Ok(())
    }

    /// Makes a copy due if no restore can pass a merge record. Otherwise returns the bytes that one
    /// reads for it.
    async fn check_merge(&self, shard: ShardId, merge: SegmentName) -> Result<u64, BackupError> {
        let is_needed = || {
            let base = self.progress(shard, |progress| {
                (progress.recovered, progress.copies.last().copied())
            });
            base.is_some_and(|(recovered, copy)| {
                recovered == merge.recovered
                    && copy.is_none_or(|copy| (copy.id.recovered, copy.id.floor) < merge.position())
            })
        };
        let Some(seal) = merge.merged.filter(|_| is_needed()) else {
            return Ok(0);
        };
        let loss = match self.inspect_merged(seal).await? {
            Merged::Intact(bytes) => return Ok(bytes),
            Merged::Broken(_) if !is_needed() => return Ok(0),
            Merged::Broken(loss) => loss,
        };
        tracing::info!(
            shard = shard.get(),
            merged = seal.shard.get(),
            "the backup of a merged shard is incomplete; taking a full copy"
        );
        let had_copy = self.progress(shard, |progress| progress.base().is_some()) == Some(true);
        let right_ms = self
            .newest_entry(seal.shard)
            .map(|entry| entry.restorable_until_ms());
        self.progress(shard, |progress| progress.on_broken_merge(merge.last));
        self.duty(shard, |duty| {
            let until_ms = right_ms.unwrap_or(u64::MAX).min(merge.complete_ms);
            duty.restorable_ms = duty.restorable_ms.min(until_ms);
        });
        if let Some(why) = loss.filter(|_| had_copy) {
            self.report_loss(format!("shard {shard}: {why}"));
        }
        Ok(0)
    }

    /// Follows the backup of a merged shard up to `seal`, and those of the shards merged into it.
    async fn inspect_merged(&self, seal: Seal) -> Result<Merged, BackupError> {
        let (mut seals, mut bytes) = (vec![seal], 0);
        while let Some(seal) = seals.pop() {
            let Seal {
                shard, recovered, ..
            } = seal;
            let copies = self.store.list_shard::<CopyName>(shard, None).await?;
            let mut copies = copies.iter().map(|copy| copy.name);
            let base =
                copies.rfind(|copy| copy.id.recovered == recovered && copy.ceiling < seal.seq);
            let Some(after) = base
                .map(|copy| copy.id.floor)
                .or_else(|| self.inherited_at(seal))
            else {
                return Ok(Merged::Broken(None));
            };
            let offset = Some(list_offset(recovered, after));
            if let Some(base) = base {
                let parts = self.store.list_shard(shard, offset.clone()).await?;
                if let Some(why) = self.inspect_copy(shard, base, &parts).await? {
                    return Ok(Merged::Broken(Some(why.to_string())));
                }
            }
            let catalog = Catalog {
                segments: self.store.list_shard(shard, offset).await?,
                ..Catalog::default()
            };
            let run = catalog.run_from(recovered, after);
            if run.end != seal.seq {
                let why = format!(
                    "the log of merged shard {shard} after seq {} is missing",
                    run.end
                );
                return Ok(Merged::Broken(Some(why)));
            }
            bytes += MERGE_OVERHEAD_BYTES + base.map_or(0, |base| base.bytes);
            bytes += run
                .segments
                .iter()
                .map(|segment| segment.bytes)
                .sum::<u64>();
            seals.extend(run.seals());
        }
        Ok(Merged::Intact(bytes))
    }

    /// Returns the position of the split that created a sealed shard, if that follows a copy.
    fn inherited_at(&self, seal: Seal) -> Option<Seq> {
        let state = self.state.lock();
        let at = Seq::new(state.splits.get(&seal.shard.get())?.position);
        state
            .inherits(seal.shard, (seal.recovered, at))
            .then_some(at)
    }
}
