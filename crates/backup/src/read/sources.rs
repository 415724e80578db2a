//! Divides the keys of a plan among the copies and logs that have their rows. No I/O.
//!
//! A key that a merge record brings has its history up to there in the right shard, whatever the
//! left shard's copy and log have of it from an earlier time.

use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};

use super::ShardPlan;
use super::ledger::Merge;

/// A copy and its log, limited to the keys that a restore takes from there.
pub(super) struct Source<'a> {
    pub(super) plan: &'a ShardPlan,
    /// The keys at the end of the log.
    keys: KeyRange,
    /// The merge records that move deadlines, from the copy to the end of the restore.
    shifts: Vec<&'a Merge>,
}

impl Source<'_> {
    /// Returns the keys for which the record at `seq` counts: those that no later merge brings.
    pub(super) fn keys_at(&self, seq: Seq) -> KeyRange {
        let later = self.plan.merges.iter().filter(|merge| merge.at > seq);
        let ends = later.map(|merge| &merge.record.range.start);
        KeyRange {
            start: self.keys.start.clone(),
            end: ends.chain(&self.keys.end).min().cloned(),
        }
    }

    /// Returns the keys that start from the copy.
    pub(super) fn copied_keys(&self) -> KeyRange {
        self.keys_at(self.plan.copy.id.floor)
    }

    /// Returns the final deadline of a copied key that had `expires` at the position `seq`.
    pub(super) fn deadline(&self, key: &[u8], seq: Seq, expires: LogTime) -> LogTime {
        let later = self.shifts.iter().filter(|merge| merge.at > seq);
        later.fold(expires, |at, merge| merge.record.deadline_after(key, at))
    }
}

impl ShardPlan {
    /// Returns the sources of `keys`, in the order of their copied keys. The error is the position
    /// of one of the plan's merge records, whose keys cannot be restored.
    pub(super) fn sources_of(&self, keys: KeyRange) -> Result<Vec<Source<'_>>, Seq> {
        let (mut sources, mut rest) = (Vec::new(), vec![(self, keys, Vec::new(), None)]);
        while let Some((plan, keys, later, via)) = rest.pop() {
            let shifts = plan
                .merges
                .iter()
                .filter(|merge| merge.record.shift_ms() != 0);
            let shifts = shifts.chain(later).collect();
            let source = Source { plan, keys, shifts };
            for merge in plan.merges.iter() {
                let Some(keys) = source.keys_at(merge.at).overlap(&merge.record.range) else {
                    continue;
                };
                let via = via.unwrap_or(merge.at);
                let right = self.merged.get(&merge.seal).ok_or(via)?;
                let later = source.shifts.iter().filter(|shift| shift.at >= merge.at);
                rest.push((&**right, keys, later.copied().collect(), Some(via)));
            }
            sources.push(source);
        }
        sources.sort_by(|a, b| a.keys.start.cmp(&b.keys.start));
        Ok(sources)
    }
}
