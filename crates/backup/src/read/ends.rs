//! Decides whether a restore includes a log position that a record names. No I/O, and no clocks.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::transaction::{Dependencies, LogPosition};

use super::cut::Cut;
use super::family::Family;
use crate::metadata::has_ended;

/// The forced thaws that affect a restore. Each starts a new history of every shard, like a
/// recovery.
#[derive(Clone, Copy)]
pub(super) struct Thaws {
    /// The epoch of the latest one before the restored time.
    pub(super) before: Epoch,
    /// The epoch of the latest one of all.
    pub(super) newest: Epoch,
}

impl Thaws {
    /// Returns the recovery epoch under which the backup has the record at `position`.
    pub(super) fn history_of(self, position: LogPosition) -> Epoch {
        let thaws = [self.before, self.newest].into_iter();
        let earlier = thaws.filter(|thaw| *thaw <= position.epoch);
        earlier.fold(position.recovered, Epoch::max)
    }
}

/// The last record of a shard that one plan includes.
#[derive(Clone, Copy)]
struct End {
    recovered: Epoch,
    seq: Seq,
    /// True if the copy is the shard's own. It then has every record that the recovery has kept,
    /// and the cluster itself has lost the others.
    follows_recovery: bool,
}

impl End {
    fn excludes(self, recovered: Epoch, seq: Seq) -> bool {
        let is_settled = recovered < self.recovered && self.follows_recovery;
        recovered > self.recovered || (seq > self.seq && !is_settled)
    }
}

/// The ends of all shards.
pub(super) struct Ends<'a> {
    /// For each shard, the ends of the plans that stop within its log or before it.
    by_shard: BTreeMap<ShardId, Vec<End>>,
    /// For each other shard of the backup, the last recovery that lies before the restore, if any.
    /// The restore has either all of a recovery's log, through a merge, or none of it.
    bypassed: BTreeMap<ShardId, Option<Epoch>>,
    /// Returns true for a shard that has ended according to the config.
    has_ended: Box<dyn Fn(ShardId) -> bool + Send + Sync + 'a>,
    thaws: Thaws,
}

impl<'a> Ends<'a> {
    /// Collects the ends of `cuts`. The `omitted` shards are not restored, so they do not limit the
    /// end of any other shard.
    pub(super) fn new(family: &'a Family, cuts: &[Cut], omitted: &[ShardId], thaws: Thaws) -> Self {
        let mut by_shard = BTreeMap::from_iter(omitted.iter().map(|shard| (*shard, Vec::new())));
        for cut in cuts {
            let (copy, seq) = (cut.plan.copy, cut.plan.position);
            let recovered = copy.id.recovered;
            for owners in cut.absorbed.iter().chain([&cut.plan.owners]) {
                // A child that ends with its split record has all that it needs of its parent.
                let next_owner = owners.of_record((recovered, seq.next()));
                let mut has_ended = false;
                for owner in owners.all() {
                    has_ended |= owner == next_owner;
                    let end = End {
                        recovered,
                        seq,
                        follows_recovery: owner == owners.of_copy(copy),
                    };
                    if has_ended {
                        by_shard.entry(owner).or_default().push(end);
                    }
                }
            }
        }
        Self {
            bypassed: bypassed(family, cuts, |shard| !by_shard.contains_key(&shard)),
            by_shard,
            has_ended: Box::new(has_ended(&family.config)),
            thaws,
        }
    }

    /// Returns true if the restore lacks the record at `position`, and the cluster did not.
    pub(super) fn excludes(&self, position: LogPosition) -> bool {
        let recovered = self.thaws.history_of(position);
        let excludes = |end: &End| end.excludes(recovered, position.seq);
        if let Some(ends) = self.by_shard.get(&position.shard) {
            return ends.iter().any(excludes);
        }
        let is_past = match self.bypassed.get(&position.shard) {
            Some(past) => Some(recovered) <= *past,
            // Otherwise the child of a split that the backup has not reached.
            None => (self.has_ended)(position.shard),
        };
        // A thaw may have undone the split that created the shard.
        !is_past && recovered >= self.thaws.before
    }

    /// Returns a shard in which `named` has an excluded position.
    pub(super) fn first_excluded(&self, named: &Dependencies) -> Option<ShardId> {
        let excluded = named.positions().find(|position| self.excludes(*position));
        excluded.map(|position| position.shard)
    }
}

/// Returns [`Ends::bypassed`] for the shards that are `wanted`. The positions of a key only rise
/// across splits and merges, so the cut with a shard's first key shows on which side it lies.
fn bypassed(
    family: &Family,
    cuts: &[Cut],
    wanted: impl Fn(ShardId) -> bool,
) -> BTreeMap<ShardId, Option<Epoch>> {
    const ALL: Epoch = Epoch::new(u64::MAX);
    let holders = cuts.iter().filter(|cut| cut.serves(&KeyRange::all()));
    let holders = BTreeMap::from_iter(holders.map(|cut| (&cut.plan.range.start, &cut.plan)));
    let members = family.members.iter().filter(|(shard, _)| wanted(**shard));
    let members = members.filter_map(|(shard, member)| {
        let start = member.start.as_ref()?;
        let holder = holders.range::<&Bytes, _>(..=start).next_back();
        let holder = holder.filter(|(_, plan)| plan.range.contains(start));
        // If its keys are omitted, it holds nothing back either.
        let Some((_, plan)) = holder else {
            return Some((*shard, Some(ALL)));
        };
        if member.endings.is_empty() {
            let split = family.creation(member).map(|(_, split)| split.position());
            let (_, last) = member.last().max(split)?;
            return Some((*shard, (last < plan.position).then_some(ALL)));
        }
        let earlier = member
            .endings
            .iter()
            .filter(|ending| ending.segment.last <= plan.position);
        Some((*shard, earlier.map(|ending| ending.seal.recovered).max()))
    });
    members.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_thaw_counts_as_a_recovery_of_every_shard() {
        let excludes = |restored_after: u64, shard, epoch, seq| {
            let recovered = Epoch::new(restored_after);
            let end = End {
                recovered,
                seq: Seq::new(10),
                follows_recovery: true,
            };
            let ends = Ends {
                by_shard: BTreeMap::from([(ShardId::new(1), vec![end])]),
                bypassed: BTreeMap::new(),
                has_ended: Box::new(|_| false),
                thaws: Thaws {
                    before: recovered,
                    newest: Epoch::new(500),
                },
            };
            ends.excludes(LogPosition {
                shard: ShardId::new(shard),
                recovered: Epoch::ZERO,
                epoch: Epoch::new(epoch),
                seq: Seq::new(seq),
            })
        };
        assert!(!excludes(500, 1, 499, 11), "a lost record");
        assert!(!excludes(500, 1, 500, 10), "an included record");
        assert!(excludes(500, 1, 500, 11), "a later record");
        assert!(excludes(0, 1, 500, 10), "a reused position");
        assert!(!excludes(500, 2, 499, 1), "the child of an undone split");
        assert!(excludes(500, 2, 501, 1), "the child of a later split");
    }
}
