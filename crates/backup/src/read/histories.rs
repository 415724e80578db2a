//! Finds the shards of a backup and the splits that connect them.
//!
//! The config object may lag behind the logs, since nodes complete a split without the masters. A
//! shard therefore also counts if a split record or a checkpoint mentions it, unless a forced thaw
//! lies between that mention and the config.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::{ClusterConfig, KeyRange};
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::record::Group;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};

use super::{Backup, unless_unavailable};
use crate::catalog::Catalog;
use crate::lineage::History;
use crate::store::BackupError;

/// The shards that are listed at once.
const LISTINGS_AT_ONCE: usize = 16;

/// The end of the recovery epochs of the newest config.
pub(super) const NO_LATER_THAW: Epoch = Epoch::new(u64::MAX);

/// The state of a walk over all shards.
struct Histories<'a> {
    backup: &'a Backup,
    config: &'a ClusterConfig,
    /// The recovery epochs whose splits apply to `config`.
    epochs: Range<Epoch>,
    /// The shards that have not been returned yet, by their first key.
    remaining: BTreeMap<Bytes, ShardId>,
    /// The listings of some of the remaining shards.
    listed: BTreeMap<ShardId, Catalog>,
    /// The latest history, after those of its ancestors. In key order, a shard's descendants follow
    /// it directly, so no other listing has to stay in memory.
    path: Vec<Arc<History>>,
}

impl Backup {
    /// Streams the histories of all shards, in key order. Their ranges cover the key space without
    /// overlap.
    pub(super) fn histories<'a>(
        &'a self,
        config: &'a ClusterConfig,
    ) -> BoxStream<'a, Result<Arc<History>, BackupError>> {
        self.histories_until(config, NO_LATER_THAW)
    }

    /// Like [`Self::histories`], for a config from before the forced thaw at epoch `until`.
    pub(super) fn histories_until<'a>(
        &'a self,
        config: &'a ClusterConfig,
        until: Epoch,
    ) -> BoxStream<'a, Result<Arc<History>, BackupError>> {
        let epochs = config.forced_thaw..until;
        let entries = self.checkpoints.values().flatten();
        let reported = entries.flat_map(|it| &it.shards);
        let reported = reported.filter(|entry| epochs.contains(&Epoch::new(entry.recovered)));
        let reported = reported.map(|it| (Bytes::from(it.start.clone()), ShardId::new(it.shard)));
        let configured = config.chains.values();
        let configured = configured.map(|it| (it.range.start.clone(), it.shard));
        let walk = Histories {
            backup: self,
            config,
            remaining: reported.chain(configured).collect(),
            epochs: epochs.clone(),
            listed: BTreeMap::new(),
            path: Vec::new(),
        };
        let step = |mut walk: Histories<'a>| async move {
            Ok(walk.next().await?.map(|history| (history, walk)))
        };
        stream::try_unfold(walk, step).boxed()
    }
}

impl Histories<'_> {
    /// Lists the next shard.
    async fn next(&mut self) -> Result<Option<Arc<History>>, BackupError> {
        let Some((start, shard)) = self.remaining.pop_first() else {
            return Ok(None);
        };
        let own = self.catalog(shard).await?;
        self.add_children(shard, &start, &own).await?;
        let end = self.remaining.keys().next().cloned();
        let mut history = History::new(shard, KeyRange { start, end }, own);
        self.path
            .truncate(self.parent_of(shard).map_or(0, |at| at + 1));
        if let Some(parent) = self.path.last() {
            let mut copies = Vec::new();
            for copy in parent.catalog.copies.iter().copied() {
                // Without the split record, only a copy's manifest shows whether it came first.
                if parent.split_of(shard).is_none() {
                    let manifest = self.backup.manifest(parent.owners.of_copy(copy), copy);
                    let manifest = unless_unavailable(manifest.await)?;
                    if !manifest.is_ok_and(|it| it.covers(&history.range)) {
                        continue;
                    }
                }
                copies.push(copy);
            }
            history.inherit(parent, copies);
        }
        self.path.push(Arc::new(history));
        Ok(self.path.last().cloned())
    }

    /// Returns the listing of `shard`. Lists the next shards along with it.
    async fn catalog(&mut self, shard: ShardId) -> Result<Catalog, BackupError> {
        if !self.listed.contains_key(&shard) {
            let next = self.remaining.values().take(LISTINGS_AT_ONCE - 1).copied();
            let next = next.filter(|next| !self.listed.contains_key(next));
            let shards: Vec<_> = [shard].into_iter().chain(next).collect();
            let listings =
                try_join_all(shards.iter().map(|shard| self.backup.catalog(*shard))).await?;
            self.listed.extend(shards.into_iter().zip(listings));
        }
        Ok(self.listed.remove(&shard).unwrap_or_default())
    }

    /// Adds the shards that only the split records in `own` mention. If such a record is
    /// unreadable, the shard keeps the child's keys, and no restore gets past the record.
    async fn add_children(
        &mut self,
        shard: ShardId,
        start: &Bytes,
        own: &Catalog,
    ) -> Result<(), BackupError> {
        for name in own.segments.iter().map(|it| it.name) {
            let is_new = |child| !self.remaining.values().any(|known| *known == child);
            if name.child.is_some_and(is_new)
                && self.epochs.contains(&name.recovered)
                && let Ok(segment) = unless_unavailable(self.backup.segment(shard, name).await)?
                && let Some(child) = segment.groups.iter().find_map(Group::split)
                && child.range.start > start
            {
                self.remaining
                    .entry(child.range.start)
                    .or_insert(child.shard);
            }
        }
        Ok(())
    }

    /// Returns the index in `path` of the shard from which `shard` was split off.
    fn parent_of(&self, shard: ShardId) -> Option<usize> {
        let find =
            |is_parent: &dyn Fn(&History) -> bool| self.path.iter().rposition(|it| is_parent(it));
        let is_original =
            self.config.chains.contains_key(&shard) && !self.config.parents.contains_key(&shard);
        // A child gets the highest ID, so its parent is the nearest older shard before it.
        find(&|it| it.split_of(shard).is_some())
            .or_else(|| find(&|it| !is_original && it.owners.shard < shard))
    }
}
