//! One round of a node's backup: the metadata, the log of each shard, and then the checkpoint.

use std::sync::atomic::Ordering;

use catena_proto::ids::ShardId;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use prost::Message;

use super::{Activity, Duty, Shipper};
use crate::names::checkpoint_path;
use crate::objects::{Checkpoint, ShardCheckpoint};
use crate::store::BackupError;

/// Shards whose logs are uploaded at once. Each holds up to two segments in memory.
const SHARDS_AT_ONCE: usize = 8;

impl Shipper {
    /// Runs one round: uploads the metadata, the records that are committed now, and the node's
    /// checkpoint. Returns true if a backlog is left that another round should continue at once.
    pub fn ship_logs(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let mut written = self.checkpoint.lock().await;
            let duties = self.source.duties();
            let now_ms = self.source.wall_ms();
            let shards: Vec<ShardId> = {
                let mut state = self.state.lock();
                for shard in &duties {
                    state.duties.entry(*shard).or_insert(Duty {
                        progress: None,
                        complete_ms: now_ms,
                        lost_after: None,
                    });
                }
                state.duties.keys().copied().collect()
            };
            let round = match shards.is_empty() {
                true => Ok(false),
                false => self.round(&mut written, shards).await,
            };
            // A shard that has moved on got a last upload, as its new tail may have a shorter log.
            let is_kept = |shard: &ShardId, _: &mut Duty| duties.binary_search(shard).is_ok();
            self.state.lock().duties.retain(is_kept);
            self.record(Activity::Log, round.as_ref().err());
            round.unwrap_or(false)
        })
    }

    async fn round(
        &self,
        written: &mut Option<Checkpoint>,
        mut shards: Vec<ShardId>,
    ) -> Result<bool, BackupError> {
        let path = checkpoint_path(self.node);
        let stored = match self.store.get::<Checkpoint>(&path).await {
            Err(why) if why.object().is_none() => return Err(why),
            stored => stored.ok(),
        };
        if written.is_some() && *written != stored {
            self.forget_store().await;
        }
        written.clone_from(&stored);
        let config = self.ship_config().await?.to_string();
        let mut checkpoint = stored.unwrap_or_default();
        if written.is_none() {
            // A reader expects a checkpoint from every writer.
            self.put(&path, checkpoint.encode_to_vec()).await?;
            *written = Some(checkpoint.clone());
        }
        // After a failure, a slow link gets one upload at a time, and another shard goes first.
        let has_failed = self.state.lock().failures.contains_key(&Activity::Log);
        let first = self.failures.load(Ordering::Relaxed) % shards.len() as u64;
        shards.rotate_left(first as usize);
        let mut uploads = stream::iter(shards)
            .map(|shard| async move { (shard, self.ship_log(shard).await) })
            .buffer_unordered(if has_failed { 1 } else { SHARDS_AT_ONCE });
        let (mut outcome, mut uploaded) = (Ok(false), Vec::new());
        while let Some((shard, shipped)) = uploads.next().await {
            if let Some(entry) = self.progress(shard, |it| it.checkpoint(shard)) {
                uploaded.push((shard, entry.complete_ms));
                update(&mut checkpoint, entry, self.source.wall_ms());
            }
            match shipped {
                // The other shards would each wait for the same timeout.
                Err(why @ BackupError::Unavailable(_)) => return Err(why),
                Err(why) => outcome = Err(BackupError::Local(format!("shard {shard}: {why}"))),
                Ok(is_behind) => outcome = outcome.map(|others| others || is_behind),
            }
        }
        self.merge_splits(&mut checkpoint).await?;
        uploaded.retain(|(shard, _)| self.is_restorable(*shard));
        let now_ms = self.source.wall_ms();
        checkpoint.config = config;
        checkpoint.cutoff_ms = checkpoint.cutoff_ms.max(self.retention_start(now_ms));
        self.put(&path, checkpoint.encode_to_vec()).await?;
        self.announced_cutoff_ms
            .store(checkpoint.cutoff_ms, Ordering::Relaxed);
        *written = Some(checkpoint);
        for (shard, complete_ms) in uploaded {
            self.duty(shard, |duty| {
                duty.complete_ms = later(duty.complete_ms, complete_ms, now_ms)
            });
        }
        outcome
    }

    /// Discards all knowledge of the store, which was emptied or replaced, or completed a write that
    /// had timed out.
    async fn forget_store(&self) {
        tracing::warn!("the backup store differs from what this node wrote; listing it again");
        *self.config.lock().await = None;
        self.announced_cutoff_ms.store(0, Ordering::Relaxed);
        let mut state = self.state.lock();
        state.resets += 1;
        state.splits.clear();
        state
            .duties
            .values_mut()
            .for_each(|duty| duty.progress = None);
    }
}

/// Returns the later of two times, unless the old one comes from a clock that was ahead.
fn later(old_ms: u64, new_ms: u64, now_ms: u64) -> u64 {
    if old_ms <= now_ms {
        old_ms.max(new_ms)
    } else {
        new_ms
    }
}

/// Replaces the entry of the same shard and recovery. The other entries stay, also those of shards
/// that the node has handed over: they may be the only evidence that a shard was idle.
fn update(checkpoint: &mut Checkpoint, mut entry: ShardCheckpoint, now_ms: u64) {
    let key = |it: &ShardCheckpoint| (it.shard, it.recovered);
    match checkpoint.shards.binary_search_by_key(&key(&entry), key) {
        Ok(at) => {
            let old = &mut checkpoint.shards[at];
            if old.position <= entry.position {
                entry.complete_ms = later(old.complete_ms, entry.complete_ms, now_ms);
            }
            *old = entry;
        }
        Err(at) => checkpoint.shards.insert(at, entry),
    }
}
