//! The contents of a backup, from its listings alone.

use catena_proto::ids::{Seq, ShardId};

use super::{Backup, unless_unavailable};
use crate::catalog::intersect;
use crate::store::BackupError;

/// The contents of a cluster's backup. Times are Unix milliseconds.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The inclusive spans of time to which all shards can be restored, in ascending order.
    pub windows: Vec<(u64, u64)>,
    /// Every shard of the cluster, also those without a backup.
    pub shards: Vec<ShardSummary>,
}

/// The backup of one shard.
#[derive(Clone, Debug)]
pub struct ShardSummary {
    /// The shard.
    pub shard: ShardId,
    /// The spans of time to which the shard's keys can be restored, also from before its split.
    pub windows: Vec<(u64, u64)>,
    /// The full copies, oldest first.
    pub copies: Vec<CopySummary>,
    /// The number of log segments.
    pub log_segments: usize,
    /// The size of the log segments, in bytes.
    pub log_bytes: u64,
}

/// A full copy of a shard.
#[derive(Clone, Copy, Debug)]
pub struct CopySummary {
    /// The time at which the copy was finished.
    pub finished_ms: u64,
    /// The size in bytes.
    pub bytes: u64,
}

impl Backup {
    /// Returns false if the backup shows that nothing was ever written to the cluster.
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn has_writes(&self) -> Result<bool, BackupError> {
        let Ok(metadata) = unless_unavailable(self.newest_metadata(&mut Vec::new()).await)? else {
            return Ok(true);
        };
        let mut histories = self.histories(&metadata.config);
        while let Some(history) = histories.next().await? {
            if history.own.position_max() > Seq::ZERO {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists the backup without reading its data.
    ///
    /// # Errors
    /// The store is unavailable, or no config object is intact.
    pub async fn summarize(&self) -> Result<Summary, BackupError> {
        let metadata = self.newest_metadata(&mut Vec::new()).await?;
        let configured_from = self.configs.first().map_or(0, |it| it.written_ms);
        let mut summary = Summary {
            windows: vec![(configured_from, u64::MAX)],
            shards: Vec::new(),
        };
        let mut histories = self.histories(&metadata.config);
        while let Some(history) = histories.next().await? {
            let (shard, catalog) = (history.owners.shard, &history.own);
            let windows = history.catalog.windows();
            summary.windows = intersect(&summary.windows, &windows);
            let copies = catalog.copies.iter().map(|copy| CopySummary {
                finished_ms: copy.finished_ms,
                bytes: copy.bytes,
            });
            summary.shards.push(ShardSummary {
                shard,
                windows,
                copies: copies.collect(),
                log_segments: catalog.segments.len(),
                log_bytes: catalog.segments.iter().map(|it| it.bytes).sum(),
            });
        }
        summary.shards.sort_by_key(|it| it.shard);
        Ok(summary)
    }
}
