//! Finds the neighbors that can be merged, by timing how long each automatic boundary has been of
//! no use.
//!
//! Only complete and current measurements count, and a single busy one starts the wait again. The
//! times belong to one leader, so a new one waits longer, never shorter.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::load::ShardLoad;
use catena_proto::split_policy::HOT_REQUESTS_PER_S_DEFAULT;
use catena_proto::time::Mono;

use super::size::shard_bytes_max;
use crate::control::discrepancy::Size;
use crate::control::observe::Observed;
use crate::state::{Boundary, MasterState, Origin, ScalingPolicy};

/// The time for which two small shards must be idle. A load that pauses for less keeps its shards.
pub(in crate::control) const IDLE_MERGE_AFTER: Duration = Duration::from_secs(10 * 60);
/// The shorter wait before a merge if one of the two shards is empty, so that no data moves. It
/// spans several measurements.
const EMPTY_MERGE_AFTER: Duration = Duration::from_secs(10);
/// The time for which the halves of a rejected split must be measured. It spaces the attempts if
/// their merge is canceled.
const REGRESSION_MERGE_AFTER: Duration = Duration::from_secs(5);
/// The time without a measurement after which a wait starts again. A shorter gap only pauses it.
const GAP_MAX: Duration = Duration::from_secs(60);
/// The largest shard size, as a multiple of the largest result of a merge.
const SIZE_MARGIN: u64 = 3;
/// The rate of a hot shard, as a multiple of that of an idle one.
const RATE_MARGIN: u64 = 8;
/// The largest shard size, as a multiple of what an emptied shard may still hold.
const EMPTY_MARGIN: u64 = 64;

/// Returns the size of two shards together up to which they are small. It does not follow an automatic
/// size, or removing a node would start merges, and the moves that they need.
pub(in crate::control) const fn small_bytes_max(policy: &ScalingPolicy) -> u64 {
    *policy.shard_bytes_bounds().start() / SIZE_MARGIN
}

/// Returns the request rate up to which a shard is idle. An operator who raises the rate of a hot
/// shard wants fewer splits, and has not declared busy shards idle.
pub(in crate::control) fn idle_requests_per_s_max(policy: &ScalingPolicy) -> u64 {
    policy.hot_requests_per_s.min(HOT_REQUESTS_PER_S_DEFAULT) / RATE_MARGIN
}

/// The reason for a merge, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MergeReason {
    /// The split has caused a regression.
    Regression,
    /// One of the shards is empty.
    Empty,
    /// Both shards are small and idle.
    Idle,
}

impl MergeReason {
    /// Returns the name of the kind, for JSON output.
    pub(crate) const fn kind(self) -> &'static str {
        match self {
            Self::Regression => "regression",
            Self::Empty => "empty",
            Self::Idle => "idle",
        }
    }
}

/// Two neighbors that will be merged if they stay as they are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) left: ShardId,
    pub(crate) right: ShardId,
    pub(crate) reason: MergeReason,
    /// The epochs in which both were last measured.
    pub(in crate::control) epochs: [Epoch; 2],
    /// The size of both shards together.
    bytes: u64,
    /// The time for which the reason has held, and for which it must hold.
    pub(in crate::control) lasted: Duration,
    wait: Duration,
    /// True if the wait is long because an earlier merge of these keys did not last.
    is_backoff: bool,
}

impl Candidate {
    pub(crate) const fn remaining(&self) -> Duration {
        self.wait.saturating_sub(self.lasted)
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (size, lasted) = (Size(self.bytes), self.lasted.as_secs());
        write!(f, "shards {} and {} ", self.left, self.right)?;
        match self.reason {
            MergeReason::Regression => f.write_str("come from a split that caused a regression"),
            MergeReason::Empty => write!(f, "have been quiet for {lasted} s, and one is empty"),
            MergeReason::Idle => write!(f, "have been idle for {lasted} s, and hold {size}"),
        }?;
        if !self.remaining().is_zero() {
            write!(f, ": the condition must last {} s", self.wait.as_secs())?;
            if self.is_backoff {
                f.write_str(", because their keys had to be split again after a merge")?;
            }
        }
        Ok(())
    }
}

/// The number of boundaries that are no candidates, by the reason.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::control) struct Kept {
    pub(in crate::control) large: usize,
    pub(in crate::control) busy: usize,
    pub(in crate::control) unmeasured: usize,
}

/// The time for which each reason has held at one boundary.
#[derive(Clone, Debug)]
struct Timers {
    read_at: Mono,
    lasted: BTreeMap<MergeReason, Duration>,
}

/// The result of the last reading.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuietBoundaries {
    /// The timers of the boundaries at which a reason holds, by their right shard.
    timers: BTreeMap<ShardId, Timers>,
    /// The candidates for a merge. Those that are due come first, ordered by urgency.
    pub(crate) candidates: Vec<Candidate>,
    pub(in crate::control) kept: Kept,
}

impl QuietBoundaries {
    /// Returns the candidates whose merge has neither begun nor ended since the last reading.
    pub(crate) fn upcoming(&self, desired: &MasterState) -> impl Iterator<Item = &Candidate> {
        self.candidates.iter().filter(move |candidate| {
            let exists = |shard| desired.shard(shard).is_some();
            let has_begun =
                desired.wanted_merge(candidate.right) == Some((candidate.left, candidate.right));
            exists(candidate.left) && exists(candidate.right) && !has_begun
        })
    }

    /// Takes a reading of `chains`, which are in key order, `elapsed` after the last one.
    pub(super) fn record(
        &mut self,
        desired: &MasterState,
        observed: &Observed,
        chains: &[&ChainConfig],
        (now, elapsed): (Mono, Duration),
    ) {
        let mut before = std::mem::take(self).timers;
        let (policy, bytes_max) = (desired.scaling(), shard_bytes_max(desired, observed));
        for pair in chains.windows(2) {
            let (left, right) = (pair[0].shard, pair[1].shard);
            let boundary = removable_boundary(desired, right);
            let is_merging = desired.wanted_merge(right) == Some((left, right));
            let Some(boundary) = boundary.filter(|_| !is_merging) else {
                continue;
            };
            let timers = before
                .remove(&right)
                .filter(|timers| now.since(timers.read_at) <= GAP_MAX);
            let load = |chain| observed.current_shard_load(chain, now);
            // Every reconfiguration leaves a gap in the measurements. It neither counts as quiet
            // nor discards the time so far.
            let Some(loads) = load(pair[0]).zip(load(pair[1])).map(<[_; 2]>::from) else {
                self.kept.unmeasured += 1;
                self.timers.extend(timers.map(|timers| (right, timers)));
                continue;
            };
            let bytes = loads[0].bytes.saturating_add(loads[1].bytes);
            let advanced = reasons(policy, bytes_max, boundary, &loads).map(|reason| {
                let held = timers
                    .as_ref()
                    .and_then(|timers| timers.lasted.get(&reason));
                (reason, held.map_or(Duration::ZERO, |held| *held + elapsed))
            });
            let lasted: BTreeMap<_, _> = advanced.collect();
            let candidates = lasted.iter().map(|(reason, lasted)| {
                let least = match reason {
                    MergeReason::Regression => REGRESSION_MERGE_AFTER,
                    MergeReason::Empty => EMPTY_MERGE_AFTER,
                    MergeReason::Idle => IDLE_MERGE_AFTER,
                };
                let wait = least.max(Duration::from_secs(boundary.backoff_s));
                Candidate {
                    left,
                    right,
                    reason: *reason,
                    epochs: [pair[0].epoch, pair[1].epoch],
                    bytes,
                    lasted: *lasted,
                    wait,
                    is_backoff: wait > least,
                }
            });
            match candidates.min_by_key(Candidate::remaining) {
                Some(candidate) => {
                    self.candidates.push(candidate);
                    let read_at = now;
                    self.timers.insert(right, Timers { read_at, lasted });
                }
                None if bytes > small_bytes_max(policy) => self.kept.large += 1,
                None => self.kept.busy += 1,
            }
        }
        self.candidates
            .sort_by_key(|candidate| (candidate.remaining(), candidate.reason, candidate.bytes));
    }
}

/// Returns the boundary at which `right` starts, if the policy lets the controller remove it.
fn removable_boundary(desired: &MasterState, right: ShardId) -> Option<Boundary> {
    let boundary = desired.automatic_boundary(right);
    boundary.filter(|boundary| desired.scaling().merges || boundary.origin == Origin::Regression)
}

/// Returns why the controller no longer wants a merge that it has requested. A lack of
/// measurements is no reason, since every change of members causes one.
pub(in crate::control) fn lapse(
    desired: &MasterState,
    observed: &Observed,
    [left, right]: [&ChainConfig; 2],
    now: Mono,
) -> Option<&'static str> {
    if !desired.is_scaling() {
        return Some("the scaling controller is off or paused");
    }
    let Some(boundary) = removable_boundary(desired, right.shard) else {
        return Some("automatic merges are off");
    };
    let load = |chain| observed.current_shard_load(chain, now);
    let loads = [load(left)?, load(right)?];
    let bytes_max = shard_bytes_max(desired, observed);
    let reason = reasons(desired.scaling(), bytes_max, boundary, &loads).next();
    reason
        .is_none()
        .then_some("the shards have become too large or too busy")
}

/// Returns the reasons for removing `boundary` that hold now. A shard is too large above
/// `bytes_max`.
fn reasons(
    policy: &ScalingPolicy,
    bytes_max: u64,
    boundary: Boundary,
    loads: &[ShardLoad; 2],
) -> impl Iterator<Item = MergeReason> {
    let bytes = loads[0].bytes.saturating_add(loads[1].bytes);
    let rate_max = idle_requests_per_s_max(policy);
    // Expiry is no request, so it does not count here.
    let is_idle = |load: &ShardLoad| load.writes_per_s.saturating_add(load.reads_per_s) <= rate_max;
    let are_idle = policy.merges && bytes <= small_bytes_max(policy) && loads.iter().all(is_idle);
    // The halves of a hot shard may have been tiny from the start.
    let is_for_size = boundary.origin == Origin::Size;
    let empty_bytes_max =
        u64::from(is_for_size) * (policy.shard_bytes_bounds().start() / EMPTY_MARGIN);
    let is_empty =
        |load: &ShardLoad| load.bytes <= empty_bytes_max && load.writes_per_s <= rate_max;
    // A consumer of time-ordered keys scans through all emptied shards, and never leaves them idle.
    let are_emptied = is_for_size && loads.iter().all(is_empty);
    // A larger result would be split again at once, for its size.
    let is_regression = boundary.origin == Origin::Regression && bytes <= bytes_max;
    let all = [
        (MergeReason::Regression, is_regression),
        (
            MergeReason::Empty,
            are_emptied || (are_idle && loads.iter().any(is_empty)),
        ),
        (MergeReason::Idle, are_idle),
    ];
    all.into_iter()
        .filter_map(|(reason, holds)| holds.then_some(reason))
}

#[cfg(test)]
mod tests {
    use super::MergeReason::{Empty, Idle, Regression};
    use super::*;

    /// Returns the reasons for two shards, each with its MiB, writes and reads.
    fn of(hot_requests_per_s: u64, origin: Origin, loads: [[u64; 3]; 2]) -> Vec<MergeReason> {
        let policy = ScalingPolicy {
            merges: true,
            hot_requests_per_s,
            ..ScalingPolicy::default()
        };
        let loads = loads.map(|[mib, writes_per_s, reads_per_s]| ShardLoad {
            bytes: mib << 20,
            writes_per_s,
            reads_per_s,
            ..ShardLoad::default()
        });
        let backoff_s = 0;
        reasons(&policy, 4 << 30, Boundary { origin, backoff_s }, &loads).collect()
    }

    #[test]
    fn the_result_of_a_merge_is_far_from_both_thresholds() {
        let small = [600, 20, 10];
        assert_eq!(of(300, Origin::Size, [small, small]), [Idle]);
        assert_eq!(of(300, Origin::Size, [small, [800, 0, 0]]), []);
        assert_eq!(of(300, Origin::Size, [small, [600, 20, 20]]), []);
        assert_eq!(of(100, Origin::Size, [small, small]), []);
        assert_eq!(of(1_000_000_000, Origin::Size, [small, [600, 0, 90]]), []);
    }

    #[test]
    fn only_a_shard_that_has_lost_its_data_is_empty() {
        let (rest, scanned) = ([30, 0, 0], [0, 0, 5_000]);
        assert_eq!(of(300, Origin::Size, [rest, [600, 0, 0]]), [Empty, Idle]);
        assert_eq!(of(300, Origin::Load, [rest, [600, 0, 0]]), [Idle]);
        assert_eq!(of(300, Origin::Size, [scanned, scanned]), [Empty]);
        assert_eq!(of(300, Origin::Load, [scanned, scanned]), []);
        assert_eq!(of(300, Origin::Size, [scanned, [0, 5_000, 0]]), []);
    }

    #[test]
    fn a_regression_is_undone_under_load_unless_the_shard_would_be_too_large() {
        let busy = [2_000, 5_000, 0];
        assert_eq!(of(300, Origin::Regression, [busy, busy]), [Regression]);
        assert_eq!(of(300, Origin::Regression, [busy, [2_100, 0, 0]]), []);
    }
}
