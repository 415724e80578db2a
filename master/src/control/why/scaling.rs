//! Explains the scaling controller: the shards that it will split or merge, and why it leaves
//! others alone.

use catena_proto::ids::ShardId;

use super::{Explanation, with_age};
use crate::control::discrepancy::{Discrepancy, Size};
use crate::control::observe::scaling::quiet;
use crate::control::observe::scaling::size::shard_bytes_max;
use crate::control::round::Round;
use crate::control::scaling::{
    budget, delay, merge, needs_relief, scaling_findings, spanning_percent,
};
use crate::state::SCALING;

/// The maximum number of upcoming merges that are listed.
const MERGES_MAX: usize = 8;

pub(super) fn explain(round: &Round<'_>) -> Explanation {
    let policy = round.desired.scaling();
    let near_capacity = if policy.is_hot_by_capacity() {
        "that is near its capacity and "
    } else {
        ""
    };
    let mut explanation = Explanation {
        state: format!(
            "automatic splitting is {}; a shard is too large above {}, and hot from {} requests/s \
             on a node {near_capacity}{} % above the average load",
            if policy.enabled { "on" } else { "off" },
            Size(shard_bytes_max(round.desired, round.observed)),
            policy.hot_requests_per_s,
            policy.hot_excess_percent
        ),
        ..Explanation::default()
    };
    if round.desired.is_paused(SCALING) {
        let line = format!("the {SCALING} controller is paused: no shard is split or merged");
        explanation.blocked_by.push(line);
        let line = format!("`catena controller resume {SCALING}`");
        explanation.to_do.push(line);
    }
    add_findings(round, |_| true, &mut explanation);
    add_placement(round, &mut explanation);
    if explanation.waits_for.is_empty() && explanation.blocked_by.is_empty() {
        add_busiest(round, &mut explanation);
    }
    for discrepancy in round.found {
        if matches!(discrepancy, Discrepancy::Merging { .. }) {
            explanation.waits_for.push(with_age(round, discrepancy));
        }
    }
    if policy.enabled {
        add_merge_policy(round, &mut explanation);
    }
    explanation
}

/// Adds the findings about the shards that `is_about` accepts.
pub(super) fn add_findings(
    round: &Round<'_>,
    is_about: impl Fn(ShardId) -> bool,
    explanation: &mut Explanation,
) {
    let findings = scaling_findings(round.desired, round.observed, round.now);
    for finding in findings.iter().filter(|finding| is_about(finding.shard)) {
        if let Some(advice) = finding.advice(round.desired) {
            explanation.blocked_by.push(finding.to_string());
            Explanation::add(&mut explanation.to_do, advice);
        }
    }
    for due in round.found {
        let Discrepancy::SplitDue { shard, key, .. } = due else {
            continue;
        };
        if !is_about(*shard) {
            continue;
        }
        let mut line = match delay(round, due) {
            Some(reason) => format!("{}: {reason}", with_age(round, due)),
            None => with_age(round, due),
        };
        if let Some(percent) = spanning_percent(round.observed, *shard, key) {
            line = format!("{line}; about {percent} % of its requests will then span shards");
        }
        explanation.waits_for.push(line);
        if let Err(used_up) = budget(round) {
            Explanation::add(&mut explanation.budgets, used_up);
        }
    }
}

/// Adds the splits on trial and the upcoming merges, of the shards that `is_about` accepts.
pub(super) fn add_merges(
    round: &Round<'_>,
    is_about: impl Fn(ShardId) -> bool,
    explanation: &mut Explanation,
) {
    let tracker = round.observed.scaling();
    for trial in tracker
        .trials
        .open
        .iter()
        .filter(|trial| is_about(trial.shard))
    {
        let subject = format!("the split that made shard {}", trial.shard);
        explanation.waits_for.push(match &trial.regression {
            Some(how) => format!("{subject} is undone if this lasts: {how}"),
            None => format!("{subject} is being checked for a regression"),
        });
    }
    let candidates = tracker.quiet.upcoming(round.desired);
    let candidates =
        candidates.filter(|candidate| is_about(candidate.left) || is_about(candidate.right));
    for candidate in candidates.take(MERGES_MAX) {
        let delay = || merge::delay(round, candidate, round.desired.merge_requests().count());
        let why = candidate
            .remaining()
            .is_zero()
            .then(|| merge::hold(round).or_else(delay));
        explanation.waits_for.push(match why.flatten() {
            Some(why) => format!("a merge: {candidate}, but {why}"),
            None => format!("a merge: {candidate}"),
        });
    }
}

/// Adds the upcoming merges, the rule for merges, and the reasons for which other boundaries stay.
fn add_merge_policy(round: &Round<'_>, explanation: &mut Explanation) {
    add_merges(round, |_| true, explanation);
    let policy = round.desired.scaling();
    let records = round.desired.shards();
    let automatic = records
        .filter(|(_, record)| record.has_automatic_boundary())
        .count();
    if !policy.merges {
        if automatic > 0 {
            let line = "to merge shards that are small and idle, `catena scaling set --merges on`";
            explanation.to_do.push(line.to_owned());
        }
        return;
    }
    explanation.state += "; merging is on";
    let mut line = format!(
        "neighbors to merge: at most {} together, and at most {} requests/s each for {} min or \
         one empty",
        Size(quiet::small_bytes_max(policy)),
        quiet::idle_requests_per_s_max(policy),
        quiet::IDLE_MERGE_AFTER.as_secs() / 60
    );
    let kept = round.observed.scaling().quiet.kept;
    let chosen = round.config.chains.len().saturating_sub(automatic + 1);
    let counts = [
        (chosen, "chosen by an operator or of unknown origin"),
        (kept.large, "with too much data"),
        (kept.busy, "with too many requests"),
        (kept.unmeasured, "without current measurements"),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts = Vec::from_iter(counts.map(|(count, why)| format!("{count} {why}")));
    if !counts.is_empty() {
        line = format!("{line}; boundaries that stay: {}", counts.join(", "));
    }
    if round.config.chains.len() > 1 {
        explanation.waits_for.push(line);
    }
}

/// Adds the splits and moves in progress and the next step of placement, which come before any
/// further split for load.
fn add_placement(round: &Round<'_>, explanation: &mut Explanation) {
    let (mut splitting, mut moving) = (0, 0);
    for (shard, record) in round.desired.shards() {
        let split = round.desired.pending_split(*shard);
        splitting += usize::from(split.is_some_and(|split| split.parent == *shard));
        moving += usize::from(!record.moves().is_empty());
    }
    for (count, what) in [(splitting, "split"), (moving, "moved")] {
        let line = match count {
            0 => continue,
            1 => format!("1 shard is being {what}"),
            _ => format!("{count} shards are being {what}"),
        };
        explanation.waits_for.push(line);
    }
    let steps = round.found.iter();
    for step in steps.filter(|found| matches!(found, Discrepancy::Imbalanced { .. })) {
        let line = format!("placement: {}", with_age(round, step));
        explanation.waits_for.push(line);
    }
}

/// Explains why the busiest shard is not split.
fn add_busiest(round: &Round<'_>, explanation: &mut Explanation) {
    let weights = round.observed.load_history().weights().iter();
    let rates = weights.map(|(shard, weight)| (weight.requests_per_s() as u64, *shard));
    let floor = round.desired.scaling().hot_requests_per_s;
    let Some((rate, shard)) = rates.max().filter(|(rate, _)| *rate >= floor) else {
        return;
    };
    let busiest = format!("shard {shard} is the busiest, with {rate} requests/s");
    let chain = round.config.chains.get(&shard);
    if let Some(chain) = chain.filter(|chain| !needs_relief(round.desired, round.observed, chain)) {
        explanation
            .waits_for
            .push(match round.observed.utilization_percent(chain) {
                Some(percent) => {
                    format!("{busiest}, but no member uses more than {percent} % of its capacity")
                }
                None => format!(
                    "{busiest}, but its members must be upgraded to report their utilization"
                ),
            });
        return;
    }
    let line = format!("{busiest}, but no node is idle enough to take a part of it");
    explanation.waits_for.push(line);
    let line = "for more throughput, start more nodes";
    explanation.to_do.push(line.to_owned());
}
