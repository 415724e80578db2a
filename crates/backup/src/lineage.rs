//! The history of a shard's keys across splits, from the names of objects. No I/O.
//!
//! A child's log continues its parent's at the split record, so the parent's objects up to that
//! record, limited to the child's keys, are the child's backup before it has one of its own. A
//! history never passes through a merge record's right shard, which has a history of its own.

use catena_proto::ids::{Epoch, Seq, ShardId};

use crate::catalog::{Catalog, position_of};
use crate::names::{CopyName, Position, SegmentName};

pub(crate) const END: Position = (Epoch::new(u64::MAX), Seq::new(u64::MAX));

/// The shards in whose directories the objects of one history are.
#[derive(Clone, Debug)]
pub(crate) struct Owners {
    pub(crate) shard: ShardId,
    /// The ancestors, oldest first, each with the last position that the history takes from it.
    ancestors: Vec<(ShardId, Position)>,
}

impl Owners {
    pub(crate) const fn new(shard: ShardId) -> Self {
        let ancestors = Vec::new();
        Self { shard, ancestors }
    }

    /// Returns the ancestors, oldest first, and then the shard.
    pub(crate) fn all(&self) -> impl Iterator<Item = ShardId> {
        self.ancestors
            .iter()
            .map(|ancestor| ancestor.0)
            .chain([self.shard])
    }

    pub(crate) fn of_record(&self, position: Position) -> ShardId {
        let ancestor = self
            .ancestors
            .iter()
            .find(|ancestor| position <= ancestor.1);
        ancestor.map_or(self.shard, |ancestor| ancestor.0)
    }

    pub(crate) fn of_segment(&self, segment: SegmentName) -> ShardId {
        self.of_record((segment.recovered, segment.last))
    }

    /// Returns the shard under which `copy` is stored. A parent's copy that reaches the split
    /// record may lack the child's keys, or have later ones.
    pub(crate) fn of_copy(&self, copy: CopyName) -> ShardId {
        let position = (copy.id.recovered, copy.ceiling);
        let ancestor = self.ancestors.iter().find(|ancestor| position < ancestor.1);
        ancestor.map_or(self.shard, |ancestor| ancestor.0)
    }
}

/// The backup of one shard's keys.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) owners: Owners,
    /// The objects that the shard wrote.
    pub(crate) own: Catalog,
    /// The inherited objects, followed by the shard's own.
    pub(crate) catalog: Catalog,
}

impl History {
    /// Returns the history of a shard that inherits nothing.
    pub(crate) fn new(shard: ShardId, own: Catalog) -> Self {
        Self {
            owners: Owners::new(shard),
            catalog: own.clone(),
            own,
        }
    }

    /// Prepends the history of `parent` up to the split, if its record is known. The parent must
    /// have no copies that are known to lack this shard's keys.
    pub(crate) fn inherit(&mut self, parent: Self, split: Option<Position>) {
        // The split is not later than the first position that the shard's own objects mention.
        let own_start = self.own.extents().map(|(first, _)| first).min();
        let mut last = split.or(own_start).unwrap_or(END);
        let (mut catalog, owners) = (parent.catalog, parent.owners);
        catalog
            .copies
            .retain(|copy| (copy.id.recovered, copy.ceiling) < last);
        if catalog.copies.is_empty() {
            return;
        }
        // If the parent's uploads have not reached the split yet, the child's are of no use so far.
        let is_parent_behind = !catalog.has_later(last.0, last.1.prev());
        let own = if self.own.copies.is_empty() && is_parent_behind {
            last = END;
            Catalog::default()
        } else {
            self.own.clone()
        };
        // Only the split record leads from one log to the other.
        let is_inherited = |at: Position| at < last || Some(at) == split;
        let kept = catalog
            .segments
            .partition_point(|segment| is_inherited(segment.name.position()));
        catalog.segments.truncate(kept);
        catalog.truncate_jumps(last);
        // A parent that is idle at the split record is no evidence that its child is.
        catalog
            .checkpoints
            .retain(|entry| position_of(entry) < last);
        for entry in &mut catalog.checkpoints {
            // The objects that they name are checked with the parent.
            (entry.segment, entry.copy) = Default::default();
        }
        catalog.copies.extend(own.copies);
        catalog.segments.extend(own.segments);
        catalog.checkpoints.extend(own.checkpoints);
        catalog.jumps.extend(own.jumps);
        self.catalog = catalog;
        let ancestors = owners.ancestors.into_iter().chain([(owners.shard, END)]);
        self.owners.ancestors = ancestors
            .map(|(owner, end)| (owner, end.min(last)))
            .collect();
    }
}
