//! The history of a shard's keys across splits, from the names of objects. No I/O.
//!
//! A child's log continues its parent's at the split record, so the parent's objects up to that
//! record, limited to the child's keys, are the child's backup before it has one of its own.

use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, Seq, ShardId};

use crate::catalog::Catalog;
use crate::names::{CopyName, SegmentName};
use crate::objects::ShardCheckpoint;

/// A position in a log, after the epoch of the recovery that it belongs to.
type Position = (Epoch, Seq);

const END: Position = (Epoch::new(u64::MAX), Seq::new(u64::MAX));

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
        self.ancestors.iter().map(|it| it.0).chain([self.shard])
    }

    pub(crate) fn of_record(&self, position: Position) -> ShardId {
        let ancestor = self.ancestors.iter().find(|it| position <= it.1);
        ancestor.map_or(self.shard, |it| it.0)
    }

    pub(crate) fn of_segment(&self, segment: SegmentName) -> ShardId {
        self.of_record((segment.recovered, segment.last))
    }

    /// A parent's copy that reaches the split record may lack the child's keys, or have later ones.
    pub(crate) fn of_copy(&self, copy: CopyName) -> ShardId {
        let position = (copy.id.recovered, copy.ceiling);
        let ancestor = self.ancestors.iter().find(|it| position < it.1);
        ancestor.map_or(self.shard, |it| it.0)
    }
}

/// The backup of one shard's keys.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) owners: Owners,
    /// The shard's keys after all splits that the backup knows.
    pub(crate) range: KeyRange,
    /// The objects that the shard wrote.
    pub(crate) own: Catalog,
    /// The inherited objects, followed by the shard's own.
    pub(crate) catalog: Catalog,
}

impl History {
    /// Returns the history of a shard that inherits nothing.
    pub(crate) fn new(shard: ShardId, range: KeyRange, own: Catalog) -> Self {
        Self {
            owners: Owners::new(shard),
            range,
            catalog: own.clone(),
            own,
        }
    }

    /// Returns the position of the record that created `child`, if the shard's own log has it.
    pub(crate) fn split_of(&self, child: ShardId) -> Option<Position> {
        let mut segments = self.own.segments.iter().map(|it| it.name);
        let split = segments.find(|it| it.child == Some(child))?;
        Some((split.recovered, split.last))
    }

    /// Returns the first position that the shard's own objects mention. Its split is not later.
    fn own_start(&self) -> Position {
        let own = &self.own;
        let copies = own.copies.iter().map(|it| (it.id.recovered, it.id.floor));
        let segments = own.segments.iter().map(|it| it.name);
        let segments = segments.map(|it| (it.recovered, it.after));
        let all = copies.chain(segments);
        let all = all.chain(own.checkpoints.iter().map(position_of));
        all.min().unwrap_or(END)
    }

    /// Prepends the history of `parent` up to the split. `copies` are those of the parent's
    /// history, less any that are known to lack this shard's keys.
    pub(crate) fn inherit(&mut self, parent: &Self, mut copies: Vec<CopyName>) {
        let (split, own_start) = (parent.split_of(self.owners.shard), self.own_start());
        let mut last = split.unwrap_or(END).min(own_start);
        let is_before = |copy: &CopyName| (copy.id.recovered, copy.ceiling) < last;
        copies.retain(is_before);
        if copies.is_empty() {
            return;
        }
        // If the parent's uploads have not reached the split yet, the child's are of no use so far.
        let is_parent_behind = !parent.catalog.has_later(last.0, last.1.prev());
        let own = match self.own.copies.is_empty() && is_parent_behind {
            true => {
                last = END;
                Catalog::default()
            }
            false => self.own.clone(),
        };
        let segments = parent.catalog.segments.iter().copied();
        let segments = segments.filter(|it| (it.name.recovered, it.name.last) <= last);
        // A parent that is idle at the split record is no evidence that its child is.
        let checkpoints = parent.catalog.checkpoints.iter();
        let checkpoints = checkpoints.filter(|it| position_of(it) < last);
        // The objects that they name are checked with the parent.
        let checkpoints = checkpoints.map(|it| ShardCheckpoint {
            segment: String::new(),
            copy: String::new(),
            ..it.clone()
        });
        self.catalog = Catalog {
            copies: [copies, own.copies].concat(),
            segments: segments.chain(own.segments).collect(),
            checkpoints: checkpoints.chain(own.checkpoints).collect(),
        };
        let ancestors = parent.owners.ancestors.iter().copied();
        let ancestors = ancestors.chain([(parent.owners.shard, END)]);
        self.owners.ancestors = ancestors.map(|(it, end)| (it, end.min(last))).collect();
    }
}

const fn position_of(entry: &ShardCheckpoint) -> Position {
    (Epoch::new(entry.recovered), Seq::new(entry.position))
}
