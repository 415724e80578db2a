//! The boundaries that the scaling controller has made, and its memory of those that it has
//! removed.
//!
//! The memory keeps the controller from splitting and merging the same keys in a loop. It is
//! replicated, so a new leader continues each backoff. All of this state needs level 5.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::level::Level;
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use crate::state::command::{Applied, Command, Refused};
use crate::state::ledger::{legacy, wall_distance};
use crate::state::{MasterState, WallMs};

// All masters must remember alike, so a change of these values needs a protocol level.

/// The number of merges, and of regressions, that are remembered.
const ENTRIES_MAX: usize = 256;
/// The longest backoff. A weekly load then keeps its shards even if it skips a week.
const BACKOFF_MAX: Duration = Duration::from_secs(16 * 24 * 60 * 60);
/// The time for which keys are not split for load after their first regression.
const BARRED_FIRST: Duration = Duration::from_secs(30 * 60);
/// The factor by which each further regression of the same keys extends that time.
const BARRED_GROWTH: u32 = 4;

/// The reason for an automatic boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// A shard was too large.
    Size,
    /// A shard was hot.
    Load,
    /// A shard was hot, and has served its clients worse since the split.
    Regression,
}

/// The first key of a shard, if the scaling controller chose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boundary {
    pub(crate) origin: Origin,
    /// The seconds for which both sides must at least be quiet before a merge. It is zero unless
    /// the split had to reverse a merge.
    pub(crate) backoff_s: u64,
}

/// A step of the scaling controller, with the facts that the state keeps for its later decisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ScalingStep {
    /// Like `Change::SplitShard`, with a boundary that the controller may remove again.
    Split {
        /// The shard.
        shard: ShardId,
        /// The chain's epoch.
        epoch: Epoch,
        /// The first key of the new shard.
        key: Bytes,
        /// True if the shard is hot, and false if it is too large.
        is_hot: bool,
    },
    /// Like `Change::MergeShards`, for a boundary that the controller has made.
    Merge {
        /// The shard that stays.
        left: ShardId,
        /// The right neighbor, which the merge retires.
        right: ShardId,
        /// The seconds for which both have been quiet; `None` for the undoing of a regression.
        quiet_s: Option<u64>,
    },
    /// Records that the splits for load inside a former shard have caused a regression.
    Reject {
        /// The keys of that shard.
        range: KeyRange,
    },
}

/// Keys whose shards were merged because they were quiet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QuietRange {
    range: KeyRange,
    since: WallMs,
}

/// Keys whose splits for load have caused regressions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BarredRange {
    range: KeyRange,
    /// The number of regressions, and the time of the last one.
    count: u32,
    at: WallMs,
}

impl BarredRange {
    fn backoff(&self) -> Duration {
        let factor = BARRED_GROWTH.saturating_pow(self.count.saturating_sub(1));
        BARRED_FIRST.saturating_mul(factor).min(BACKOFF_MAX)
    }
}

/// The controller's memory. Each map has its entries by number, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScalingMemory {
    merged: SharedMap<u64, QuietRange>,
    barred: SharedMap<u64, BarredRange>,
}

impl ScalingMemory {
    pub(in crate::state) const fn is_empty(&self) -> bool {
        self.merged.is_empty() && self.barred.is_empty()
    }

    /// Returns the time for which no shard may be split for load at `key`, if there is any left.
    pub(crate) fn barred_for(&self, key: &[u8], wall: WallMs) -> Option<Duration> {
        let entries = self
            .barred
            .values()
            .filter(|barred| barred.range.contains(key));
        let left = entries.map(|barred| {
            barred
                .backoff()
                .saturating_sub(wall_distance(wall, barred.at))
        });
        left.max().filter(|left| !left.is_zero())
    }

    fn record_merge(&mut self, range: KeyRange, since: WallMs) {
        // Time-ordered keys add entries without end, each of which covers the earlier ones. They
        // must not displace those of a load that returns.
        if self.merged.len() >= ENTRIES_MAX {
            let covered = self.merged.iter().find(|(no, old)| {
                let mut newer = self.merged.after(no);
                newer.any(|(_, new)| covers(&new.range, &old.range))
            });
            if let Some(no) = covered.map(|(no, _)| *no) {
                self.merged.remove(&no);
            }
        }
        push(&mut self.merged, QuietRange { range, since });
    }

    /// Returns the backoff of a new boundary. If its keys were merged before, their load has
    /// returned, and the boundary must outlast the next pause of that length.
    ///
    /// A merge counts against one split only. Its range may be that of the newest time-ordered
    /// keys, whose further boundaries are never needed again.
    fn take_backoff(&mut self, key: &[u8], at: WallMs) -> Duration {
        let entries = self.merged.iter().rev();
        let mut pauses = entries
            .filter(|(_, merged)| merged.range.contains(key))
            .map(|(no, merged)| (*no, wall_distance(at, merged.since)));
        let Some((no, pause)) = pauses.find(|(_, pause)| *pause < BACKOFF_MAX) else {
            return Duration::ZERO;
        };
        drop(pauses);
        self.merged.remove(&no);
        BACKOFF_MAX.min(2 * pause)
    }

    /// Returns the time for which the keys are now barred.
    fn record_regression(&mut self, range: KeyRange, at: WallMs) -> Duration {
        let related = self.barred.values().filter(|barred| {
            barred.range.overlap(&range).is_some() && wall_distance(at, barred.at) < 2 * BACKOFF_MAX
        });
        let earlier = related.map(|barred| barred.count).max().unwrap_or(0);
        let count = earlier.saturating_add(1);
        let entry = BarredRange { range, count, at };
        let backoff = entry.backoff();
        push(&mut self.barred, entry);
        backoff
    }
}

fn covers(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer.overlap(inner).as_ref() == Some(inner)
}

/// Appends an entry, and drops the oldest one beyond [`ENTRIES_MAX`].
fn push<T: Clone>(entries: &mut SharedMap<u64, T>, entry: T) {
    let no = entries.last().map_or(0, |(last, _)| last + 1);
    entries.insert(no, entry);
    if entries.len() > ENTRIES_MAX {
        entries.pop_first();
    }
}

impl MasterState {
    /// Returns the boundary at which `shard` starts, if the scaling controller is known to have
    /// made it.
    pub(crate) fn automatic_boundary(&self, shard: ShardId) -> Option<Boundary> {
        self.shards.get(&shard)?.boundary
    }

    pub(crate) const fn scaling_memory(&self) -> &ScalingMemory {
        &self.scaling_memory
    }

    /// Checks that the cluster can store what the scaling controller needs for merges.
    pub(in crate::state) fn check_automatic_merges_level(&self) -> Result<(), Refused> {
        let level = self.created_config().level;
        if level >= Level::RELEASE_0_5 {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "automatic merges need level {}, but the cluster is at level {level}: upgrade and \
             start every master and node, and resume the `rollout` controller if it is paused",
            Level::RELEASE_0_5
        )))
    }

    /// Stores what only the event log could hold below level 5: the origins of the boundaries, and
    /// that the cluster was created with automatic merges.
    pub(in crate::state) fn begin_automatic_merges(&mut self) {
        self.scaling.merges |= legacy::was_created_with_merges(self.events());
        for (shard, origin) in legacy::automatic_splits(self.events()) {
            self.set_boundary(shard, origin, Duration::ZERO);
        }
    }

    fn set_boundary(&mut self, shard: ShardId, origin: Origin, backoff: Duration) {
        if let Some(record) = self.shards.get_mut(&shard) {
            let backoff_s = backoff.as_secs();
            record.boundary = Some(Boundary { origin, backoff_s });
        }
    }

    pub(in crate::state) fn step_scaling(
        &mut self,
        command: &Command,
        step: &ScalingStep,
    ) -> Result<Applied, Refused> {
        self.check_automatic_merges_level()?;
        match *step {
            ScalingStep::Split {
                shard,
                epoch,
                ref key,
                is_hot,
            } => {
                let child = self.next_shard_id();
                let applied = self.split_shard(command, shard, epoch, key)?;
                let backoff = self.scaling_memory.take_backoff(key, command.at);
                let origin = if is_hot { Origin::Load } else { Origin::Size };
                self.set_boundary(child, origin, backoff);
                Ok(applied)
            }
            ScalingStep::Merge {
                left,
                right,
                quiet_s,
            } => self.merge_automatically(command, (left, right), quiet_s),
            ScalingStep::Reject { ref range } => Ok(self.reject_splits(command, range)),
        }
    }

    fn merge_automatically(
        &mut self,
        command: &Command,
        (left, right): (ShardId, ShardId),
        quiet_s: Option<u64>,
    ) -> Result<Applied, Refused> {
        if self.automatic_boundary(right).is_none() {
            return Err(Refused::Invalid(format!(
                "the scaling controller has not made the boundary of shard {right}: only an \
                 operator may remove it"
            )));
        }
        let range = KeyRange {
            start: self.chain(left)?.range.start.clone(),
            end: self.chain(right)?.range.end.clone(),
        };
        // A repeated request must not count as a second merge of these keys.
        let is_new = self.wanted_merge(right).is_none();
        let applied = self.merge_shards(command, left, right)?;
        if let Some(quiet_s) = quiet_s.filter(|_| is_new) {
            let since = WallMs(command.at.0.saturating_sub(quiet_s.saturating_mul(1_000)));
            self.scaling_memory.record_merge(range, since);
        }
        Ok(applied)
    }

    fn reject_splits(&mut self, command: &Command, range: &KeyRange) -> Applied {
        let inside = self.created_config().chains.values().filter(|chain| {
            let (start, boundary) = (&chain.range.start, self.automatic_boundary(chain.shard));
            // The first key was a boundary before the split, and a boundary for size is needed
            // whatever the throughput.
            *start > range.start
                && range.contains(start)
                && boundary.is_some_and(|boundary| boundary.origin == Origin::Load)
        });
        let shards: Vec<ShardId> = inside.map(|chain| chain.shard).collect();
        if shards.is_empty() {
            return Applied::Kept;
        }
        let barred = self
            .scaling_memory
            .record_regression(range.clone(), command.at);
        let annotated = command.with_cause(&format!(
            "{} (these keys are not split for load for {} min)",
            command.cause,
            barred.as_secs() / 60
        ));
        for shard in shards {
            self.set_boundary(shard, Origin::Regression, Duration::ZERO);
            self.log(&annotated, "split-regression", &format!("shard {shard}"));
        }
        Applied::Kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange {
            start: start.to_owned().into(),
            end: Some(end.to_owned().into()),
        }
    }

    #[test]
    fn a_merge_counts_against_one_split_and_outlasts_those_of_time_ordered_keys() {
        let mut memory = ScalingMemory::default();
        memory.record_merge(range("daily/", "daily0"), WallMs(0));
        for no in 0..2 * ENTRIES_MAX {
            memory.record_merge(range("log/", &format!("log/{no:04}")), WallMs(0));
        }
        assert_eq!(memory.merged.len(), ENTRIES_MAX);
        let mut backoff = |key: &[u8]| memory.take_backoff(key, WallMs(MINUTE_MS)).as_secs();
        assert_eq!(backoff(b"log/9999"), 0);
        assert_eq!([backoff(b"daily/a"), backoff(b"daily/b")], [120, 0]);
    }

    #[test]
    fn each_regression_bars_its_keys_for_longer_up_to_a_limit() {
        let (mut memory, mut at, mut minutes) = (ScalingMemory::default(), WallMs(0), Vec::new());
        for _ in 0..2 * ENTRIES_MAX {
            let barred = memory.record_regression(range("a", "m"), at);
            assert_eq!(memory.barred_for(b"c", at), Some(barred));
            assert_eq!(memory.barred_for(b"m", at), None);
            at.0 += barred.as_secs() * 1_000;
            assert_eq!(memory.barred_for(b"c", at), None);
            minutes.push(barred.as_secs() / 60);
        }
        assert_eq!(minutes[..7], [30, 120, 480, 1_920, 7_680, 23_040, 23_040]);
        assert_eq!(memory.barred.len(), ENTRIES_MAX);
        assert_eq!(memory.record_regression(range("m", "z"), at), BARRED_FIRST);
    }
}
