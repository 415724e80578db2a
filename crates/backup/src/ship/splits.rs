//! Splits, as the writers of a backup see them: a child is restorable before its first copy, and
//! its parent keeps the objects that this takes.

use std::collections::BTreeSet;

use catena_proto::ids::ShardId;

use super::ended::ENDED_MAX;
use super::progress::Progress;
use super::{Shipper, State};
use crate::catalog::{Expiry, Retained};
use crate::metadata::has_ended;
use crate::names::{CopyName, Position, SegmentName, checkpoint_path};
use crate::objects::{Checkpoint, Split};
use crate::store::BackupError;

impl State {
    /// Returns true if the shard's log follows a copy of its own or of an ancestor.
    pub(super) fn is_restorable(&self, shard: ShardId, progress: &Progress) -> bool {
        let start = (progress.recovered, progress.log_start);
        progress.unchecked.is_empty() && (progress.base().is_some() || self.inherits(shard, start))
    }

    /// Returns true if a log of the shard that starts at a position follows an ancestor's copy.
    pub(super) fn inherits(&self, shard: ShardId, (recovered, start): Position) -> bool {
        let split_at = |child: u64, position: u64| {
            self.splits.get(&child).filter(|split| {
                (split.recovered, split.position) == (recovered.get(), position)
                    && split.parent < child
            })
        };
        let first = split_at(shard.get(), start.get());
        let mut splits =
            std::iter::successors(first, |split| split_at(split.parent, split.log_start));
        splits.any(|split| split.has_copy)
    }

    /// Forgets the splits whose children are not `wanted`, unless a wanted one depends on them.
    fn retain_splits(&mut self, wanted: impl Fn(ShardId) -> bool) {
        let mut parents = BTreeSet::new();
        // A child has a higher ID than its parent.
        for (child, split) in std::mem::take(&mut self.splits).into_iter().rev() {
            if wanted(ShardId::new(child)) || parents.contains(&child) {
                parents.extend((!split.has_copy).then_some(split.parent));
                self.splits.insert(child, split);
            }
        }
    }

    fn add_splits(&mut self, splits: &[Split]) {
        for split in splits {
            let known = self.splits.entry(split.child).or_insert(*split);
            // A second writer may have known more of the parent's backup.
            if split.has_copy && !known.has_copy {
                *known = *split;
            }
        }
    }
}

impl Shipper {
    /// Returns true if a split created the shard. The node's config may not have it yet.
    pub(super) fn is_child(&self, shard: ShardId) -> bool {
        let config = self.source.metadata().config;
        config.parents.contains_key(&shard)
            || !(config.chains.contains_key(&shard) || config.retired.contains_key(&shard))
    }

    pub(super) fn is_restorable(&self, shard: ShardId) -> bool {
        let state = self.state.lock();
        let progress = state
            .duties
            .get(&shard)
            .and_then(|duty| duty.progress.as_ref());
        progress.is_some_and(|progress| state.is_restorable(shard, progress))
    }

    /// Remembers an uploaded segment if it is a split record.
    pub(super) fn note_split(&self, parent: ShardId, segment: SegmentName) {
        let split = segment.child.and_then(|child| {
            self.progress(parent, |progress| Split {
                child: child.get(),
                parent: parent.get(),
                recovered: segment.recovered.get(),
                position: segment.last.get(),
                log_start: progress.log_start.get(),
                has_copy: progress
                    .base()
                    .is_some_and(|copy| copy.ceiling < segment.last),
            })
        });
        self.state.lock().add_splits(split.as_slice());
    }

    /// Merges the splits in this node's checkpoint with those in memory. For a child that is not
    /// known to be restorable, also reads those of the nodes that may have backed up its parent.
    pub(super) async fn merge_splits(&self, own: &mut Checkpoint) -> Result<(), BackupError> {
        self.state.lock().add_splits(&own.splits);
        let shards: Vec<ShardId> = self.state.lock().duties.keys().copied().collect();
        let (config, mut peers) = (self.source.metadata().config, BTreeSet::new());
        for shard in shards {
            if !self.is_restorable(shard)
                && self.is_child(shard)
                && let Some(start) = self.progress(shard, |progress| progress.start.clone())
            {
                let parent = config.parents.get(&shard);
                let chains = config.chains.values();
                let chains = chains
                    .filter(|chain| chain.range.contains(&start) || Some(&chain.shard) == parent);
                peers.extend(
                    chains
                        .flat_map(|chain| &chain.members)
                        .map(|member| member.node),
                );
            }
        }
        peers.remove(&self.node);
        for peer in peers {
            match self.store.get::<Checkpoint>(&checkpoint_path(peer)).await {
                Ok(theirs) => self.state.lock().add_splits(&theirs.splits),
                Err(why) if why.object().is_some() => {}
                Err(why) => return Err(why),
            }
        }
        // The check of a merge record needs the split of a right shard without a copy.
        let mut held = self.source.replicas();
        held.sort_unstable();
        held.drain(..held.len().saturating_sub(config.chains.len() + ENDED_MAX));
        let (has_ended, mut state) = (has_ended(&config), self.state.lock());
        state.retain_splits(|child| !has_ended(child) || held.binary_search(&child).is_ok());
        own.splits = state.splits.values().copied().collect();
        Ok(())
    }

    /// Extends `retained` to the objects that the shard's descendants still need. Returns `None` if
    /// they need all.
    pub(super) async fn retain_for_children<'a>(
        &self,
        shard: ShardId,
        copies: &'a [CopyName],
        mut retained: Retained<'a>,
        expiry: Expiry,
    ) -> Result<Option<Retained<'a>>, BackupError> {
        for (split, child) in self.list_splits(shard).await? {
            let extended = retained.extended_for(split, copies);
            let oldest = extended.as_ref().map(Retained::oldest);
            if oldest != Some(retained.oldest()) && self.needs_parent(split, child, expiry).await? {
                self.progress(shard, |progress| {
                    progress.kept_for_child_ms = Some(expiry.now_ms)
                });
                match extended {
                    Some(extended) => retained = extended,
                    None => return Ok(None),
                }
            }
        }
        Ok(Some(retained).filter(|retained| !retained.keeps_copy(copies[0])))
    }

    /// Returns true unless every key that `child` took is in a copy from before the cutoff, or in a
    /// shard that has ended and expired. One that is still needed has at least its seal.
    async fn needs_parent(
        &self,
        split: SegmentName,
        child: ShardId,
        expiry: Expiry,
    ) -> Result<bool, BackupError> {
        let mut descendants = vec![(split, child)];
        while let Some((creation, shard)) = descendants.pop() {
            let copies = self.store.list_shard::<CopyName>(shard, None).await?;
            let copies = copies.into_iter().map(|copy| copy.name);
            let old = expiry.old_copies(copies, creation.complete_ms);
            let Some(copy) = old.first() else {
                let has_ended = has_ended(&self.source.metadata().config)(shard);
                if has_ended && self.has_no_objects(shard).await? {
                    continue;
                }
                return Ok(true);
            };
            for (split, child) in self.list_splits(shard).await? {
                if (split.recovered, split.last) <= (copy.id.recovered, copy.ceiling) {
                    descendants.push((split, child));
                }
            }
        }
        Ok(false)
    }

    /// Returns the split records in a shard's backup, each with its child, except those that a
    /// forced thaw has undone.
    async fn list_splits(
        &self,
        shard: ShardId,
    ) -> Result<Vec<(SegmentName, ShardId)>, BackupError> {
        let segments = self.store.list_shard::<SegmentName>(shard, None).await?;
        let splits = segments
            .iter()
            .filter_map(|segment| Some((segment.name, segment.name.child?)));
        let config = self.source.metadata().config;
        let splits = splits.filter(|(split, child)| {
            *child > shard
                && (split.recovered >= config.forced_thaw || config.chains.contains_key(child))
        });
        let mut splits: Vec<_> = splits.collect();
        // Two writers may both have uploaded a record.
        splits.dedup_by_key(|(_, child)| *child);
        Ok(splits)
    }
}
