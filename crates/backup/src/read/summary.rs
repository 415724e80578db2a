//! The contents of a backup, from its listings alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::ids::{Seq, ShardId};
use futures::TryStreamExt;

use super::{Backup, unless_unavailable};
use crate::catalog::intersect;
use crate::lineage::History;
use crate::names::{CopyName, PartName};
use crate::store::BackupError;

/// The shards whose parts are listed at once.
const SHARDS_AT_ONCE: usize = 16;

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
        while let Some(history) = histories.try_next().await? {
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
        let mut problems = Vec::new();
        let metadata = self.newest_metadata(&mut problems).await?;
        let configured_from = self.configs.first().map_or(0, |it| it.written_ms);
        let mut summary = Summary {
            windows: vec![(configured_from, u64::MAX)],
            shards: Vec::new(),
        };
        // Every restore needs the newest config object, for the revocations.
        summary.windows.retain(|_| problems.is_empty());
        let inspect = |history: Arc<History>| async move {
            let incomplete = self.incomplete_copies(&history).await?;
            Ok((history, incomplete))
        };
        let histories = self.histories(&metadata.config).map_ok(inspect);
        let mut histories = histories.try_buffered(SHARDS_AT_ONCE);
        let mut incomplete = BTreeSet::new();
        while let Some((history, own)) = histories.try_next().await? {
            let (shard, catalog) = (history.owners.shard, &history.own);
            incomplete.extend(own.into_iter().map(|copy| (shard, copy)));
            let mut usable = history.catalog.clone();
            usable
                .copies
                .retain(|copy| !incomplete.contains(&(history.owners.of_copy(*copy), *copy)));
            let windows = usable.windows();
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

    /// Returns the shard's own copies whose parts are smaller than their names say.
    async fn incomplete_copies(&self, history: &History) -> Result<Vec<CopyName>, BackupError> {
        let mut sizes = BTreeMap::new();
        for part in self
            .store
            .list_shard::<PartName>(history.owners.shard, None)
            .await?
        {
            *sizes.entry(part.name.copy).or_insert(0) += part.bytes;
        }
        let copies = history.own.copies.iter().copied();
        Ok(copies
            .filter(|copy| sizes.get(&copy.id) < Some(&copy.bytes))
            .collect())
    }
}
