//! Puts together the history of a shard from its own listing and those of its ancestors.

use catena_proto::ids::ShardId;

use super::family::{Family, Member};
use super::unless_unavailable;
use crate::catalog::{Catalog, position_of};
use crate::lineage::{END, History};
use crate::names::{Position, SegmentName};
use crate::objects::ShardCheckpoint;
use crate::store::BackupError;

/// The copies with which a history needs no further ancestor. A shard can have thousands, and a
/// restore uses an older copy only if the newer ones are unusable.
const COPIES_ENOUGH: usize = 4;

impl Family {
    /// Returns the history of `shard`, as far back as a restore to `to_ms` may need it.
    pub(super) async fn history(
        &self,
        shard: ShardId,
        to_ms: Option<u64>,
    ) -> Result<History, BackupError> {
        let (mut descendants, mut oldest, mut last, mut copies) = (Vec::new(), shard, END, 0);
        while let Some(member) = self.members.get(&oldest) {
            let usable = member.copies.iter().filter(|copy| {
                (copy.id.recovered, copy.ceiling) < last
                    && to_ms.is_none_or(|to_ms| copy.finished_ms <= to_ms)
            });
            copies += usable.count();
            let parent = self.parent(oldest).filter(|_| copies < COPIES_ENOUGH);
            let Some((parent, split)) = parent else {
                break;
            };
            let split = split.map(SegmentName::position);
            descendants.push((oldest, split));
            last = split
                .or(member.extent.map(|extent| extent.0))
                .unwrap_or(END)
                .min(last);
            oldest = parent;
        }
        let mut history = History::new(oldest, self.own(oldest).await?);
        for (child, split) in descendants.into_iter().rev() {
            if split.is_none() {
                self.keep_before_split(child, &mut history).await?;
            }
            let parent = history;
            history = History::new(child, self.own(child).await?);
            history.inherit(parent, split);
        }
        Ok(history)
    }

    /// Returns a shard's own objects. A merge record counts as a checkpoint at the shard's seal.
    pub(super) async fn own(&self, shard: ShardId) -> Result<Catalog, BackupError> {
        let member = self.members.get(&shard);
        let mut own = match member.and_then(|member| member.catalog.clone()) {
            Some(own) => own,
            None => self.backup.catalog(shard).await?,
        };
        for ending in member.iter().flat_map(|member| &member.endings) {
            let (recovered, seq) = ending.seal.position();
            let entries = own.checkpoints.iter();
            let entries = entries.filter(|entry| position_of(entry).0 == recovered);
            let copy = entries.map(|entry| entry.copy.clone()).max();
            own.checkpoints.push(ShardCheckpoint {
                shard: shard.get(),
                recovered: recovered.get(),
                position: seq.get(),
                complete_ms: ending.until_ms,
                segment: ending
                    .sealed
                    .map(|name| name.to_string())
                    .unwrap_or_default(),
                copy: copy.unwrap_or_default(),
                ..ShardCheckpoint::default()
            });
        }
        Ok(own)
    }

    /// Returns the record that created a shard, with the shard that has it. A later one has only
    /// undone a merge.
    pub(super) fn creation(&self, member: &Member) -> Option<(ShardId, SegmentName)> {
        let first = member.extent.map_or(END, |(first, _)| first);
        let splits = member.splits.iter().copied();
        let splits = splits.filter(|(_, split)| split.position() <= first);
        splits.min_by_key(|(_, split)| (!self.epochs.contains(&split.recovered), *split))
    }

    /// Returns the shard from which `shard` was split off, and the split record if it is known.
    pub(super) fn parent(&self, shard: ShardId) -> Option<(ShardId, Option<SegmentName>)> {
        let member = self.members.get(&shard)?;
        if let Some((parent, split)) = self.creation(member) {
            return Some((parent, Some(split)));
        }
        if let Some(parent) = self.config.parents.get(&shard) {
            return (*parent < shard).then_some((*parent, None));
        }
        // A child gets the highest ID, so its parent is the nearest older shard before it. One that
        // has ended could pass off its last state as the child's.
        let start = member.start.as_ref()?;
        let is_original = self.config.chains.contains_key(&shard);
        let leaves = if is_original {
            Vec::new()
        } else {
            self.leaves(None)
        };
        let mut older = leaves.iter().filter(|(other, _)| *other < shard);
        let parent = older.rfind(|(_, keys)| keys.start < start)?;
        Some((parent.0, None))
    }

    /// Drops the objects of `parent` that come after the split of `child`, whose record is unknown.
    async fn keep_before_split(
        &self,
        child: ShardId,
        parent: &mut History,
    ) -> Result<(), BackupError> {
        let member = self.members.get(&child);
        let Some(start) = member.and_then(|member| member.start.as_ref()) else {
            parent.catalog.copies.clear();
            return Ok(());
        };
        let first = member
            .and_then(|member| member.extent)
            .map_or(END, |extent| extent.0);
        // Positions alone do not show this: once the child is recovered, all of the parent's are
        // lower than its own.
        let existed_ms = member
            .and_then(|member| member.oldest_ms)
            .unwrap_or(u64::MAX);
        let catalog = &mut parent.catalog;
        catalog.copies.retain(|copy| copy.finished_ms < existed_ms);
        catalog
            .segments
            .retain(|segment| segment.name.complete_ms < existed_ms);
        catalog
            .checkpoints
            .retain(|entry| entry.complete_ms < existed_ms);
        // The parent's keys may have been fewer before it took over the child's.
        let endings = self.members.values().flat_map(|member| &member.endings);
        let merges = endings.filter(|ending| {
            ending
                .range
                .as_ref()
                .is_some_and(|keys| keys.contains(start))
                && ending.segment.position() < first
                && ending.segment.last <= first.1
                && parent.owners.of_segment(ending.segment) == ending.left
        });
        let merged: Option<Position> = merges.map(|ending| ending.segment.position()).max();
        let mut kept = Vec::new();
        for copy in parent.catalog.copies.iter().copied() {
            if (copy.id.recovered, copy.ceiling) >= first {
                continue;
            }
            let covers = Some((copy.id.recovered, copy.id.floor)) < merged || {
                let manifest = self.backup.manifest(parent.owners.of_copy(copy), copy);
                unless_unavailable(manifest.await)?.is_ok_and(|manifest| manifest.covers(start))
            };
            kept.extend(covers.then_some(copy));
        }
        parent.catalog.copies = kept;
        Ok(())
    }
}
