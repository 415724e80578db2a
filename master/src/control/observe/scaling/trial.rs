//! Compares the throughput and latency after a split for load with those before it.
//!
//! The measurements are those of rollouts: the clients' completed requests on the nodes that serve
//! the keys. A shard's own rate would mislead, since a batch that spans both halves counts in each.
//! The baseline is in the leader's memory, so a split whose leader changes is kept without a
//! verdict.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig, KeyRange};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::stats::{Latencies, RequestStats};
use catena_proto::time::Mono;

use crate::control::discrepancy::Discrepancy;
use crate::control::observe::window::{Window, WindowStats};
use crate::control::observe::{Observed, ShardHistory};
use crate::state::{MasterState, Origin};

/// The baseline spans once to twice this time. A shard is hot for longer before it is split.
const BASELINE_MIN: Duration = Duration::from_secs(6);
/// The length of a window after the split. Reports are up to a second old, so its rate is accurate
/// to 10 %.
const WINDOW: Duration = Duration::from_secs(10);
/// The number of windows that end a trial. This many bad windows in a row are a regression, and
/// this many other windows in total are a success.
const WINDOWS: u32 = 3;
/// The time after which a split is kept if its shards have not settled. The load may have changed.
const TRIAL_MAX: Duration = Duration::from_secs(30 * 60);
/// The maximum number of splits on trial, each of which holds the statistics of all nodes.
const TRIALS_MAX: usize = 64;
/// The rate below which the statistics may be those of the nodes' own probes.
const REQUESTS_PER_S_MIN: f64 = 20.0;
/// The throughput up to which, and the latency from which, a window is bad; both as multiples of
/// the baseline. Clients that wait for each response show the first pair, and those with a fixed
/// rate the second. A load that only drops has no higher latency, and one that rises has more
/// throughput.
const REGRESSIONS: [(f64, f64); 2] = [(0.8, 1.25), (1.1, 4.0)];

/// A split for load that awaits its verdict.
#[derive(Clone, Debug)]
pub(in crate::control) struct Trial {
    /// The new shard.
    pub(in crate::control) shard: ShardId,
    /// The keys and the members of the shard that was split. Further splits in this range are part
    /// of the outcome.
    pub(in crate::control) range: KeyRange,
    members: Vec<NodeId>,
    began: Mono,
    baseline: (WindowStats, Duration),
    /// The current window, while the shards are settled.
    window: Option<Window>,
    /// The number of bad windows in a row, and that of all other windows.
    bad: u32,
    other: u32,
    /// The description of the last window, if it was bad.
    pub(in crate::control) regression: Option<String>,
}

impl Trial {
    /// Returns true if the split must be undone.
    pub(in crate::control) const fn has_failed(&self) -> bool {
        self.bad >= WINDOWS
    }

    /// Returns true until the split is rejected, or its boundary is removed.
    pub(in crate::control) fn is_open(&self, desired: &MasterState) -> bool {
        is_for_load(desired, self.shard)
    }

    /// Continues the trial while `nodes` serve its keys undisturbed.
    fn observe(&mut self, observed: &Observed, nodes: &BTreeSet<NodeId>, now: Mono) {
        let window = self
            .window
            .get_or_insert_with(|| Window::open(observed, now));
        let length = window.age(now);
        if length < WINDOW {
            return;
        }
        let stats = window.close(observed, now);
        self.window = Some(Window::open(observed, now));
        // The requests of a missing node would look like a drop in throughput.
        if !nodes.iter().all(|node| stats.has(*node)) {
            return;
        }
        let (before, length_before) = &self.baseline;
        self.regression = regression(
            (before.of(nodes), *length_before),
            (stats.of(nodes), length),
        );
        if self.regression.is_some() {
            self.bad += 1;
        } else {
            (self.bad, self.other) = (0, self.other + 1);
        }
    }
}

/// The splits on trial, and the baseline of the next ones.
#[derive(Clone, Debug, Default)]
pub(in crate::control) struct Trials {
    /// Two windows that began in turn, the older first.
    baselines: Option<[Window; 2]>,
    /// The ID of the next new shard, as of the last reading.
    next_shard: Option<ShardId>,
    pub(in crate::control) open: Vec<Trial>,
}

impl Trials {
    /// Takes a reading of `chains`, which are in key order.
    pub(super) fn record(
        &mut self,
        desired: &MasterState,
        observed: &Observed,
        (chains, found): (&[&ChainConfig], &[Discrepancy]),
        now: Mono,
    ) {
        self.begin(desired, observed, chains, now);
        let has_no_fault = self.open.is_empty() || trouble(desired, found).is_none();
        for trial in self.open.iter_mut().filter(|trial| !trial.has_failed()) {
            let first = chains.partition_point(|chain| chain.range.start < trial.range.start);
            let count =
                chains[first..].partition_point(|chain| trial.range.contains(&chain.range.start));
            let parts = &chains[first..first + count];
            let members = parts
                .iter()
                .flat_map(|chain| &chain.members)
                .map(|member| member.node);
            // The former members served these keys in the baseline, so both windows must include
            // them.
            let nodes = members.chain(trial.members.iter().copied()).collect();
            let is_calm = has_no_fault
                && parts
                    .iter()
                    .all(|chain| is_settled(desired, observed, found, chain.shard))
                && !desired
                    .config()
                    .is_some_and(|config| has_transfer(config, &nodes));
            // A fault or a move slows the clients too, and the split must not be blamed for that.
            if is_calm {
                trial.observe(observed, &nodes, now);
            } else {
                (trial.window, trial.bad) = (None, 0);
            }
        }
        self.open.retain(|trial| {
            trial.is_open(desired) && trial.other < WINDOWS && now.since(trial.began) < TRIAL_MAX
        });
    }

    /// Opens a trial for each new split for load, and advances the baseline.
    fn begin(
        &mut self,
        desired: &MasterState,
        observed: &Observed,
        chains: &[&ChainConfig],
        now: Mono,
    ) {
        let open = || Window::open(observed, now);
        let [older, newer] = self.baselines.get_or_insert_with(|| [open(), open()]);
        let first_new = self.next_shard.replace(desired.next_shard_id());
        for pair in chains.windows(2) {
            let (parent, child) = (pair[0], pair[1]);
            let is_new = first_new.is_some_and(|first| child.shard >= first);
            if !is_new || !is_for_load(desired, child.shard) || self.open.len() >= TRIALS_MAX {
                continue;
            }
            let stats = older.close(observed, now);
            let members = Vec::from_iter(parent.members.iter().map(|member| member.node));
            if older.age(now) >= BASELINE_MIN && members.iter().all(|node| stats.has(*node)) {
                self.open.push(Trial {
                    shard: child.shard,
                    range: KeyRange {
                        start: parent.range.start.clone(),
                        end: child.range.end.clone(),
                    },
                    members,
                    began: now,
                    baseline: (stats, older.age(now)),
                    window: None,
                    bad: 0,
                    other: 0,
                    regression: None,
                });
            }
        }
        // A single window could have just been reopened when a split comes. Of two, one is always
        // long enough.
        if newer.age(now) >= BASELINE_MIN {
            *older = std::mem::replace(newer, open());
        }
    }
}

/// Returns a fault of a node or a chain, if there is one. It distorts the load, and its repair
/// comes first. A slow node does not count: it may be slow because a split has given it too much.
pub(in crate::control) fn trouble<'a>(
    desired: &MasterState,
    found: &'a [Discrepancy],
) -> Option<&'a Discrepancy> {
    found.iter().find(|discrepancy| match discrepancy {
        // A move or a reordering is no fault.
        Discrepancy::Short { shard, .. } => desired
            .shard(*shard)
            .is_some_and(|record| record.moves().is_empty() && record.order().is_empty()),
        Discrepancy::SeemsDead { .. }
        | Discrepancy::LinkBroken { .. }
        | Discrepancy::PortClosed { .. }
        | Discrepancy::Refusing { .. }
        | Discrepancy::Leaving { .. }
        | Discrepancy::DiskFull { .. }
        | Discrepancy::WrongDisk { .. }
        | Discrepancy::SyncLost { .. }
        | Discrepancy::HeadUnsynced { .. }
        | Discrepancy::Blocked { .. }
        | Discrepancy::NotCommitting { .. } => true,
        _ => false,
    })
}

fn is_for_load(desired: &MasterState, shard: ShardId) -> bool {
    desired
        .automatic_boundary(shard)
        .is_some_and(|boundary| boundary.origin == Origin::Load)
}

/// Returns true if no change of `shard` is in progress, and placement plans none.
fn is_settled(
    desired: &MasterState,
    observed: &Observed,
    found: &[Discrepancy],
    shard: ShardId,
) -> bool {
    let is_planned = |found: &Discrepancy| match found {
        Discrepancy::Imbalanced { step, .. } => step.shard == shard,
        _ => false,
    };
    let is_unchanged = desired.shard(shard).is_some_and(|record| {
        record.pending_split().is_none() && record.moves().is_empty() && record.order().is_empty()
    });
    is_unchanged
        && desired.wanted_merge(shard).is_none()
        && observed
            .load_history()
            .shard(shard)
            .is_some_and(ShardHistory::is_measured)
        && !found.iter().any(is_planned)
}

/// Returns true if one of `nodes` takes part in a state transfer, which slows it for a while.
fn has_transfer(config: &ClusterConfig, nodes: &BTreeSet<NodeId>) -> bool {
    config.learners.iter().any(|learner| {
        let members = config.chains.get(&learner.shard).into_iter();
        let mut members = members.flat_map(|chain| &chain.members);
        nodes.contains(&learner.node) || members.any(|member| nodes.contains(&member.node))
    })
}

/// Describes how `after` is clearly worse than `before`, if it is. Each has the length of its
/// window.
fn regression(before: (RequestStats, Duration), after: (RequestStats, Duration)) -> Option<String> {
    let [rate_before, rate] = [before, after].map(|(stats, length)| {
        (stats.reads.total() + stats.writes.total()) as f64 / length.as_secs_f64()
    });
    if rate_before.min(rate) < REQUESTS_PER_S_MIN {
        return None;
    }
    // Reads are faster than writes, so the baseline is weighted with the present mix of both.
    let (mut took_s, mut usual_s) = (0.0, 0.0);
    let (before, after) = (before.0, after.0);
    for (before, after) in [(before.reads, after.reads), (before.writes, after.writes)] {
        if let Some((usual, took)) = mean_s(&before).zip(mean_s(&after)) {
            took_s += took * after.total() as f64;
            usual_s += usual * after.total() as f64;
        }
    }
    let slowdown = took_s / usual_s;
    let is_reached = |(throughput, latency): &(f64, f64)| {
        rate <= throughput * rate_before && slowdown >= *latency
    };
    REGRESSIONS.iter().any(is_reached).then(|| {
        format!(
            "its nodes serve {rate:.0} requests/s, compared with {rate_before:.0} before the \
             split, and each takes {slowdown:.1} times as long"
        )
    })
}

/// Returns the mean of the buckets' bounds, in seconds, unless there are no requests.
fn mean_s(latencies: &Latencies) -> Option<f64> {
    let buckets = latencies.counts().iter().enumerate();
    let times = buckets.map(|(no, count)| Latencies::upper_bound(no).as_secs_f64() * *count as f64);
    (latencies.total() > 0).then(|| times.sum::<f64>() / latencies.total() as f64)
}

#[cfg(test)]
mod tests {
    use catena_proto::stats::LATENCY_BUCKETS;

    use super::*;

    /// Returns a second with reads of 1 ms, and with writes of `write_ms`.
    fn second(reads: u64, writes: u64, write_ms: u64) -> (RequestStats, Duration) {
        let of = |count, ms| {
            let mut counts = [0; LATENCY_BUCKETS];
            counts[Latencies::bucket(Duration::from_millis(ms))] = count;
            Latencies::new(counts)
        };
        let stats = RequestStats {
            failed: 0,
            reads: of(reads, 1),
            writes: of(writes, write_ms),
        };
        (stats, Duration::from_secs(1))
    }

    #[test]
    fn only_slower_requests_without_more_throughput_are_a_regression() {
        let before = second(1_000, 1_000, 8);
        for (after, is_bad, case) in [
            (second(500, 500, 16), true, "clients wait longer"),
            (second(1_000, 1_000, 64), true, "a fixed rate is slower"),
            (second(1_000, 1_000, 16), false, "a little slower"),
            (second(100, 100, 8), false, "the load has dropped"),
            (second(0, 1_000, 8), false, "the fast requests have ended"),
            (second(0, 5, 64), false, "the load has ended"),
            (second(2_000, 2_000, 64), false, "the load has risen"),
        ] {
            assert_eq!(regression(before, after).is_some(), is_bad, "{case}");
        }
    }
}
