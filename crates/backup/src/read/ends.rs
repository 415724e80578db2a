//! Decides whether a restore includes a log position that a record names. No I/O, and no clocks.

use std::collections::BTreeMap;

use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::internal::transaction::{Dependencies, LogPosition};

use super::cut::Cut;

/// The forced thaws that a restore knows. Each starts a new history of every shard, like a recovery.
#[derive(Clone, Copy)]
pub(super) struct Thaws {
    /// The epoch of the latest one before the restored time.
    pub(super) before: Epoch,
    /// The epoch of the latest one of all.
    pub(super) newest: Epoch,
}

impl Thaws {
    /// Returns the recovery epoch under which the backup has the record at `position`.
    fn history_of(self, position: LogPosition) -> Epoch {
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
pub(super) struct Ends {
    /// For each shard, the ends of the plans that stop within its log or before it.
    by_shard: BTreeMap<ShardId, Vec<End>>,
    thaws: Thaws,
}

impl Ends {
    /// Nothing of the `omitted` shards is restored, so they hold no other shard back.
    pub(super) fn new(cuts: &[Cut], omitted: &[ShardId], thaws: Thaws) -> Self {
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
                    let ends = by_shard.entry(owner).or_default();
                    ends.extend(has_ended.then_some(end));
                }
            }
        }
        Self { by_shard, thaws }
    }

    /// Returns true if the restore lacks the record at `position`, and the cluster did not.
    pub(super) fn excludes(&self, position: LogPosition) -> bool {
        let recovered = self.thaws.history_of(position);
        let excludes = |end: &End| end.excludes(recovered, position.seq);
        match self.by_shard.get(&position.shard) {
            Some(ends) => ends.iter().any(excludes),
            // The child of a split that the backup has not reached, or that a thaw has undone.
            None => recovered >= self.thaws.before,
        }
    }

    /// Returns a shard in which `named` has an excluded position.
    pub(super) fn first_excluded(&self, named: &Dependencies) -> Option<ShardId> {
        let excluded = named.positions().find(|position| self.excludes(*position));
        excluded.map(|position| position.shard)
    }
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
