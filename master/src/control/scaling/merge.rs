//! Starts the merges that are due, while the cluster is healthy and within the limits on
//! concurrency.
//!
//! Merges have no budget per minute. Each removes a boundary that a split has made, so the budget
//! of splits bounds them too, and emptied shards go as fast as they can appear.

use std::time::Duration;

use crate::control::limits::{REBALANCE_AFTER, SPLITS_PER_MINUTE_MIN};
use crate::control::merge::Pair;
use crate::control::observe::scaling::quiet::{Candidate, MergeReason};
use crate::control::observe::scaling::trouble;
use crate::control::round::Round;
use crate::state::ledger::is_within;
use crate::state::{Change, Controller, MasterState, ScalingStep, WallMs};

/// Counts the automatic merges that began within `window` before `wall`.
pub(crate) fn automatic_merges(desired: &MasterState, window: Duration, wall: WallMs) -> usize {
    let events = desired.events().rev();
    let recent = events.take_while(|event| is_within(Some(event.at), window, wall));
    recent
        .filter(|event| event.by == Controller::Scaling && event.is_merge_request())
        .count()
}

/// Rejects the splits that have failed their trial, and starts the merges that are due.
pub(super) fn run(round: &mut Round<'_>) {
    let tracker = round.observed.scaling();
    for trial in tracker
        .trials
        .open
        .iter()
        .filter(|trial| trial.has_failed())
    {
        if let Some(how) = trial
            .regression
            .as_ref()
            .filter(|_| trial.is_open(round.desired))
        {
            let cause = format!("the split that made shard {} is undone: {how}", trial.shard);
            let range = trial.range.clone();
            round.propose(cause, Change::Scale(ScalingStep::Reject { range }));
        }
    }
    let candidates = tracker.quiet.candidates.iter();
    let mut due = candidates
        .take_while(|candidate| candidate.remaining().is_zero())
        .peekable();
    if due.peek().is_none() || hold(round).is_some() {
        return;
    }
    let mut in_flight = round.desired.merge_requests().count();
    for candidate in due {
        let Candidate { left, right, .. } = *candidate;
        if round.is_changed(left)
            || round.is_changed(right)
            || delay(round, candidate, in_flight).is_some()
        {
            continue;
        }
        in_flight += 1;
        round.mark_changed(left);
        round.mark_changed(right);
        // Undoing a split says nothing about the pauses of the load, so it must cause no backoff of
        // later merges.
        let is_quiet = candidate.reason != MergeReason::Regression;
        let step = ScalingStep::Merge {
            left,
            right,
            quiet_s: is_quiet.then_some(candidate.lasted.as_secs()),
        };
        round.propose(candidate.to_string(), Change::Scale(step));
    }
}

/// Returns the reason why no merge may start now.
pub(in crate::control) fn hold(round: &Round<'_>) -> Option<String> {
    if let Some(paused) = Pair::paused_controller(round.desired) {
        return Some(paused);
    }
    if let Some(fault) = trouble(round.desired, round.found) {
        return Some(format!("the cluster is not healthy ({fault})"));
    }
    is_within(round.ledger.member_lost_at, REBALANCE_AFTER, round.wall)
        .then(|| "a chain has lost a member within the last minute".to_owned())
}

/// Returns the reason why a due merge cannot start beside `in_flight` others.
pub(in crate::control) fn delay(
    round: &Round<'_>,
    candidate: &Candidate,
    in_flight: usize,
) -> Option<String> {
    let Candidate { left, right, .. } = *candidate;
    // As many as there may be splits in a minute, which is longer than an empty shard's merge
    // takes.
    let limit = SPLITS_PER_MINUTE_MIN.max(round.config.nodes.len());
    if in_flight >= limit {
        return Some(format!("the limit is {limit} merges at a time"));
    }
    let mut sides = [left, right].into_iter();
    if let Some(shard) = sides.find(|shard| round.desired.wanted_merge(*shard).is_some()) {
        return Some(format!("shard {shard} is being merged"));
    }
    if let Err(why) = round.desired.check_merge(left, right) {
        return Some(why.to_string());
    }
    let pair = Pair::of(round.desired, round.observed, (left, right), round.now)?;
    // A split or a merge since then would have changed the keys that were measured.
    if [pair.left.epoch, pair.right.epoch] != candidate.epochs {
        return Some("their chains have changed since the last measurement".to_owned());
    }
    // A request that cannot proceed would keep both shards from being split or moved.
    if let Some((_, why)) = pair.obstacle() {
        return Some(why);
    }
    let alignment = match pair.alignment() {
        Ok(alignment) => alignment?,
        Err(why) => return Some(why),
    };
    if let Some(why) = alignment.drawback(round.desired) {
        return Some(why);
    }
    let copies = candidate.reason == MergeReason::Idle && !alignment.joining.is_empty();
    (copies && in_flight > 0).then(|| "it copies data, and so waits for all other merges".into())
}
