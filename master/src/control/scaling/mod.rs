//! The scaling controller: splits shards that are too large or hot, undoes a split that causes a
//! regression, and merges neighbors that are small and idle.
//!
//! It only changes boundaries, and placement moves the shards. Every doubt is resolved against a
//! change. While the controller is off, its findings about splits become advice.

pub(super) mod batch_marks;
mod cut;
mod findings;
pub(super) mod merge;

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::ChainConfig;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

pub use self::cut::Obstacle;
pub use self::findings::Finding;
pub(super) use self::findings::needs_relief;
pub(crate) use self::merge::automatic_merges;
use super::discrepancy::{Discrepancy, SplitReason};
use super::limits::{
    HOT_SPLIT_AFTER, LARGE_SPLIT_AFTER, NODES_ARRIVE_WITHIN, REBALANCE_AFTER, SPLIT_BUDGETS,
    SPLITS_PER_MINUTE_MIN,
};
use super::membership::MEMBERSHIP;
use super::observe::Observed;
use super::placement::PLACEMENT;
use super::placement::load::LoadModel;
use super::round::Round;
use super::split::check_split;
use crate::state::ledger::is_within;
use crate::state::{Change, MasterState, ScalingStep, WallMs};

/// Returns the shards that are too large or hot, whether or not the controller is on.
#[must_use]
pub fn scaling_findings(desired: &MasterState, observed: &Observed, now: Mono) -> Vec<Finding> {
    let mut found = findings::too_large(desired, observed);
    if let Some(model) = LoadModel::of(desired, observed, now) {
        let mut hot = findings::hot(desired, observed, &model);
        // Only a temporary lack of samples keeps these from being split.
        hot.retain(|finding| finding.cut != Err(Obstacle::NoSamples));
        let mut keys = findings::hot_keys(desired, observed, &model);
        keys.retain(|key| hot.iter().all(|finding| finding.shard != key.shard));
        found.extend(hot.into_iter().chain(keys));
    }
    found
}

/// Returns the estimated share of the requests of `shard` that would span shards after a split at `key`.
pub(crate) fn spanning_percent(observed: &Observed, shard: ShardId, key: &Bytes) -> Option<u32> {
    cut::spanning_percent(&observed.load_history().shard(shard)?.request_samples, key)
}

/// Returns a split key near the middle of `size_samples` that separates fewer batches than `key`, if
/// there is one.
pub(crate) fn cheaper_cut(
    desired: &MasterState,
    observed: &Observed,
    chain: &ChainConfig,
    size_samples: &[Bytes],
    key: &Bytes,
) -> Option<Bytes> {
    let requests = &observed.load_history().shard(chain.shard)?.request_samples;
    let cut = cut::by_size(
        size_samples,
        requests,
        &chain.range,
        desired.keep_together(),
    );
    cut.ok()
        .filter(|cut| requests.count_divided_by(cut) < requests.count_divided_by(key))
}

/// Counts the automatic splits within `window` before `wall`.
#[must_use]
pub fn automatic_splits(desired: &MasterState, window: Duration, wall: WallMs) -> usize {
    desired.ledger().splits_within(window, wall)
}

/// Returns the splits that the controller would make.
pub(super) fn compare(
    desired: &MasterState,
    observed: &Observed,
    model: &LoadModel<'_>,
) -> Vec<Discrepancy> {
    if !desired.is_scaling() {
        return Vec::new();
    }
    let found = findings::too_large(desired, observed).into_iter();
    let found = found.chain(findings::hot(desired, observed, model));
    let splits = found.filter_map(|finding| {
        Some(Discrepancy::SplitDue {
            shard: finding.shard,
            key: finding.cut.ok()?,
            reason: finding.reason,
        })
    });
    splits.collect()
}

/// Splits the shards whose discrepancies have lasted long enough, within the budget, and starts the
/// merges that are due.
pub(super) fn run(round: &mut Round<'_>) {
    split(round);
    merge::run(round);
}

fn split(round: &mut Round<'_>) {
    let mut allowed = budget(round).unwrap_or(0);
    for discrepancy in round.found {
        let Discrepancy::SplitDue { shard, key, reason } = discrepancy else {
            continue;
        };
        let Some((chain, _)) = round.shard(*shard) else {
            continue;
        };
        if allowed == 0 || round.is_changed(*shard) || delay(round, discrepancy).is_some() {
            continue;
        }
        allowed -= 1;
        round.mark_changed(*shard);
        let (shard, epoch, key) = (*shard, chain.epoch, key.clone());
        let change = Change::Scale(ScalingStep::Split {
            shard,
            epoch,
            key,
            is_hot: matches!(reason, SplitReason::Hot { .. }),
        });
        round.propose(discrepancy.to_string(), change);
    }
}

/// Returns the number of splits that may start now, or a description of the budget that is used up.
pub(super) fn budget(round: &Round<'_>) -> Result<usize, String> {
    let per_minute = SPLITS_PER_MINUTE_MIN.max(round.config.nodes.len());
    let mut allowed = usize::MAX;
    for (window, factor) in SPLIT_BUDGETS {
        let (made, limit) = (
            round.ledger.splits_within(window, round.wall),
            factor * per_minute,
        );
        if made >= limit {
            let seconds = window.as_secs();
            return Err(format!(
                "{made} automatic splits in the last {seconds} s: the limit is {limit}"
            ));
        }
        allowed = allowed.min(limit - made);
    }
    Ok(allowed)
}

/// Returns the reason why a due split cannot start yet, apart from the budget.
pub(super) fn delay(round: &Round<'_>, due: &Discrepancy) -> Option<String> {
    let Discrepancy::SplitDue { shard, key, reason } = due else {
        return None;
    };
    if awaits_refill(round, *shard) {
        return Some("its chain is refilled first".to_owned());
    }
    let mut wait = LARGE_SPLIT_AFTER;
    if let SplitReason::Hot { excess_percent, .. } = *reason {
        let mut needed = [MEMBERSHIP, PLACEMENT].into_iter();
        if let Some(name) = needed.find(|name| round.desired.is_paused(name)) {
            return Some(format!(
                "no half could move while the {name} controller is paused"
            ));
        }
        // The other nodes carry the lost member's load for now, and only seem hot.
        if is_within(round.ledger.member_lost_at, REBALANCE_AFTER, round.wall) {
            return Some("a chain has lost a member within the last minute".to_owned());
        }
        if is_within(round.ledger.registered_at, NODES_ARRIVE_WITHIN, round.wall) {
            return Some("a node has just registered, and more may follow".to_owned());
        }
        let mut trials = round.observed.scaling().trials.open.iter();
        if trials.any(|trial| trial.regression.is_some() && trial.range.contains(key)) {
            return Some("an earlier split of these keys may have caused a regression".to_owned());
        }
        // A small excess may be noise.
        wait = if excess_percent < 2 * round.desired.scaling().hot_excess_percent {
            REBALANCE_AFTER
        } else {
            HOT_SPLIT_AFTER
        };
    }
    if round.age(due) < wait {
        return Some(format!("the condition must last {} s", wait.as_secs()));
    }
    check_split(round.desired, round.observed, *shard, round.now).err()
}

/// Returns true if the chain is short, and another node could join it. A pending split would keep
/// that node out.
fn awaits_refill(round: &Round<'_>, shard: ShardId) -> bool {
    round.shard(shard).is_some_and(|(chain, _)| {
        let mut nodes = round.config.nodes.keys();
        chain.members.len() < round.desired.replicas_wanted()
            && nodes.any(|node| chain.position(*node).is_none() && round.may_stay(*node))
    })
}
