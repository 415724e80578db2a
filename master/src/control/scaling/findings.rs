//! Finds the shards that are too large or hot, and the keys at which to split them.
//!
//! A request rate alone does not show overload, because machines differ, and a saturated node
//! serves no more than it can. A shard is hot if a member is near its capacity and clearly busier
//! than the average node, no whole shard can move off that member, and placement would move a part
//! of this one. The part is as large as the member's excess, so two chains on six nodes become
//! equal shares on nine without being split finer than necessary.

use std::fmt;

use bytes::Bytes;
use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::load::SAMPLE_KEY_BYTES_MAX;
use catena_proto::range::{KeyRange, printable};

use super::batch_marks::{PROTECTED_DAYS, is_marked};
use super::cut::{self, Obstacle};
use crate::control::balance::{Balance, MARGIN, member_nodes, member_work};
use crate::control::discrepancy::{Measure, SplitReason};
use crate::control::limits::NEAR_CAPACITY_PERCENT;
use crate::control::observe::scaling::size::shard_bytes_max;
use crate::control::observe::{Observed, ShardHistory, Weight};
use crate::control::placement::load::LoadModel;
use crate::control::placement::search::{Search, best_by};
use crate::state::{MasterState, SCALING};

/// The maximum number of findings of each kind. The largest and the busiest shards come first.
const FINDINGS_MAX: usize = 16;
/// The margin by which moving a part must pay off. It exceeds placement's, so that an error in the
/// samples does not leave a part that never moves.
const SPLIT_MARGIN: f64 = 1.25 * MARGIN;
/// The smallest share of its requests that a split takes from a shard.
const SHARE_MIN: f64 = 0.1;
/// The share of the largest size that a split leaves in a part that no longer grows. The rest
/// allows for the error of the samples.
const FILL_SHARE: f64 = 0.9;

/// A shard that exceeds a threshold of the scaling policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The shard.
    pub shard: ShardId,
    /// The threshold that the shard exceeds.
    pub reason: SplitReason,
    /// The key to split at, or the reason why there is none.
    pub cut: Result<Bytes, Obstacle>,
    /// The estimated share of its requests that would span shards after a split at the best key.
    pub spanning_percent: Option<u32>,
}

/// Returns the estimate for the key that was found, if any.
fn estimate(history: &ShardHistory, cut: &Result<Bytes, Obstacle>) -> Option<u32> {
    match cut {
        Ok(key) | Err(Obstacle::SpanningBatches(key)) => {
            cut::spanning_percent(&history.request_samples, key)
        }
        Err(_) => None,
    }
}

/// Returns true if the policy lets a split for load relieve the members of `chain`.
pub(in crate::control) fn needs_relief(
    desired: &MasterState,
    observed: &Observed,
    chain: &ChainConfig,
) -> bool {
    !desired.scaling().is_hot_by_capacity()
        || observed.utilization_percent(chain) >= Some(NEAR_CAPACITY_PERCENT)
}

/// Returns the shards that are too large: first those that can be split, and the largest first.
pub(super) fn too_large(desired: &MasterState, observed: &Observed) -> Vec<Finding> {
    let Some(config) = desired.config() else {
        return Vec::new();
    };
    let (bytes_max, loads) = (shard_bytes_max(desired, observed), observed.load_history());
    let weights = loads.weights().iter();
    let large = weights.filter(|(_, weight)| weight.bytes as u64 > bytes_max);
    let found = large.filter_map(|(shard, weight)| {
        let history = loads
            .shard(*shard)
            .filter(|history| history.is_measured())?;
        let (range, bytes) = (&config.chains.get(shard)?.range, weight.bytes as u64);
        let (requests, groups) = (&history.request_samples, desired.keep_together());
        let (sizes, share) = (
            &history.size_samples,
            FILL_SHARE * bytes_max as f64 / weight.bytes,
        );
        let cut = cut::behind_requests(sizes, requests, share, range, groups)
            .map_or_else(|| cut::by_size(sizes, requests, range, groups), Ok);
        let finding = Finding {
            shard: *shard,
            reason: SplitReason::TooLarge { bytes, bytes_max },
            spanning_percent: estimate(history, &cut),
            cut: unless_marked(cut, desired, *shard),
        };
        Some((bytes, finding))
    });
    let mut found: Vec<(u64, Finding)> = found.collect();
    // Shards that cannot be split stay too large, and would otherwise fill the list for good.
    found.sort_by_key(|(bytes, finding)| (finding.cut.is_err(), std::cmp::Reverse(*bytes)));
    found.truncate(FINDINGS_MAX);
    found.into_iter().map(|(_, finding)| finding).collect()
}

/// Returns `cut`, unless splitting `shard` could make a client's batches fail.
fn unless_marked(
    cut: Result<Bytes, Obstacle>,
    desired: &MasterState,
    shard: ShardId,
) -> Result<Bytes, Obstacle> {
    match cut {
        Ok(_) if is_marked(desired, shard) => Err(Obstacle::SingleShardBatches),
        other => other,
    }
}

/// Returns the busiest settled shards that reach the request rate of the policy.
fn busiest<'a>(
    desired: &MasterState,
    observed: &'a Observed,
    model: &LoadModel<'a>,
) -> Vec<(&'a ChainConfig, &'a ShardHistory)> {
    let floor = desired.scaling().hot_requests_per_s as f64;
    let settled = model.settled().iter();
    let all = settled
        .filter_map(|settled| Some((*settled, observed.load_history().shard(settled.shard)?)));
    let mut busy: Vec<_> = all
        .filter(|(_, history)| history.is_measured() && history.weight.requests_per_s() >= floor)
        .collect();
    busy.sort_by_key(|(_, history)| std::cmp::Reverse(history.weight.requests_per_s() as u64));
    busy.truncate(FINDINGS_MAX);
    busy
}

/// Returns the hot shards. Each split assumes that the parts of the earlier ones have moved.
pub(super) fn hot(
    desired: &MasterState,
    observed: &Observed,
    model: &LoadModel<'_>,
) -> Vec<Finding> {
    let mut busy = busiest(desired, observed, model);
    busy.retain(|(chain, _)| needs_relief(desired, observed, chain));
    // A repair or a recent split distorts the load.
    if busy.is_empty() || !model.is_stable() || model.has_estimates() {
        return Vec::new();
    }
    let nodes = model.available();
    let total: f64 = nodes
        .iter()
        .map(|node| model.balance().work_as_member(*node))
        .sum();
    let mut planner = Planner {
        desired,
        observed,
        model,
        balance: model.balance().clone(),
        average: total / nodes.len().max(1) as f64,
    };
    let found = busy.into_iter();
    found
        .filter_map(|(chain, history)| planner.examine(chain, history))
        .collect()
}

/// Returns the busy shards in which one key gets most requests. No split helps them, so they are
/// reported whether or not another node is idle.
pub(super) fn hot_keys(
    desired: &MasterState,
    observed: &Observed,
    model: &LoadModel<'_>,
) -> Vec<Finding> {
    let busy = busiest(desired, observed, model).into_iter();
    let found = busy.filter_map(|(chain, history)| {
        let key = cut::dominant_key(&history.request_samples)?;
        Some(Finding {
            shard: chain.shard,
            reason: SplitReason::Hot {
                requests_per_s: history.weight.requests_per_s() as u64,
                node: chain.head()?.node,
                excess_percent: 0,
            },
            cut: Err(Obstacle::SingleKey(key)),
            spanning_percent: None,
        })
    });
    found.collect()
}

/// The state of one search for hot shards.
///
/// It compares the nodes' work as members. Splitting only to spread the heads' additional work
/// would gain little, and would scatter the chains.
struct Planner<'a> {
    desired: &'a MasterState,
    observed: &'a Observed,
    model: &'a LoadModel<'a>,
    /// The balance after the splits and moves planned so far.
    balance: Balance,
    /// The work of the average node as a member.
    average: f64,
}

impl Planner<'_> {
    fn examine(&mut self, chain: &ChainConfig, history: &ShardHistory) -> Option<Finding> {
        let members = member_nodes(chain);
        let work = |node: &NodeId| self.balance.work_as_member(*node);
        // Of equally busy members, name the head.
        let node = members
            .iter()
            .rev()
            .max_by(|a, b| work(a).total_cmp(&work(b)))?;
        let excess = work(node) - self.average;
        let excess_percent = (100.0 * excess / self.average).round() as u64;
        if excess_percent < self.desired.scaling().hot_excess_percent {
            return None;
        }
        let targets = self.model.available().iter().filter(|to| {
            self.model.accepts_target(chain, **to)
                && self.model.keeps_zones(members.iter().copied(), *node, **to)
        });
        let room = self.average - targets.map(work).min_by(f64::total_cmp)?;
        // A split helps only if a part can move, and a move alone makes no batch span shards.
        if room <= 0.0 || self.can_move_a_shard_off(*node) {
            return None;
        }
        // A larger part would only make its new node the busy one.
        let share = self.share(member_work(history.weight, members.len()), excess.min(room));
        let (rate, groups) = (
            history.weight.requests_per_s(),
            self.desired.keep_together(),
        );
        let requests = &history.request_samples;
        let cut = cut::by_requests(requests, rate, share, &chain.range, groups);
        let cut = unless_marked(cut, self.desired, chain.shard).and_then(|key| {
            let is_barred = self.observed.scaling().is_barred(self.desired, &key);
            (!is_barred).then_some(key).ok_or(Obstacle::Regression)
        });
        if let Ok(key) = &cut {
            let (weight, after) = self.move_of_a_half(chain, history, key)?;
            // Otherwise every hot shard would be split for the same idle node.
            self.balance.shift(weight, &members, &after);
        }
        Some(Finding {
            shard: chain.shard,
            reason: SplitReason::Hot {
                requests_per_s: history.weight.requests_per_s() as u64,
                node: *node,
                excess_percent,
            },
            spanning_percent: estimate(history, &cut),
            cut,
        })
    }

    fn can_move_a_shard_off(&self, node: NodeId) -> bool {
        let search = Search::new(self.model, self.model.balance(), self.model.available());
        let step = search.best_move(|chain| chain.position(node).is_some());
        step.is_some_and(|step| step.measure == Measure::Load)
    }

    /// Returns the share to split off a shard that gives each member `work`, to shed `surplus`.
    fn share(&self, work: f64, surplus: f64) -> f64 {
        let ratio = work / self.average;
        let parts = ratio.round();
        // Halving reaches many parts in the fewest rounds. It is also exact when the shard has about
        // twice the average, where the measured surplus would add its noise.
        if parts > 2.0 || (ratio - 2.0).abs() < 0.25 {
            (parts / 2.0).floor() / parts
        } else {
            (surplus / work).clamp(SHARE_MIN, 1.0 - SHARE_MIN)
        }
    }

    /// Returns the half that placement would move after a split at `key`, with its new members.
    fn move_of_a_half(
        &self,
        chain: &ChainConfig,
        history: &ShardHistory,
        key: &Bytes,
    ) -> Option<(Weight, Vec<NodeId>)> {
        let lower = KeyRange {
            start: chain.range.start.clone(),
            end: Some(key.clone()),
        };
        let upper = KeyRange {
            start: key.clone(),
            end: chain.range.end.clone(),
        };
        let search = Search::new(self.model, &self.balance, self.model.available());
        let moves = [upper, lower].into_iter().filter_map(|half| {
            let weight = history.weight_of(&half);
            let found = search.relocation(chain, weight, SPLIT_MARGIN)?;
            (found.gain.work > 0.0).then_some((weight, found))
        });
        let (weight, found) = best_by(moves, |(_, found)| found.gain.beyond(SPLIT_MARGIN))?;
        Some((weight, found.after))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {} {}", self.shard, self.reason)?;
        let share = match self.reason {
            SplitReason::TooLarge { .. } => "most of its data is in",
            SplitReason::Hot { .. } => "most of its requests are for",
        };
        let percent = self.spanning_percent.unwrap_or_default();
        match &self.cut {
            Ok(_) if percent == 0 => Ok(()),
            Ok(_) => write!(
                f,
                "; after a split, about {percent} % of its requests would span shards"
            ),
            Err(Obstacle::SpanningBatches(_)) => write!(
                f,
                ": even at the best key, about {percent} % of its requests would span shards, which \
                 would cost more than a split gains"
            ),
            Err(Obstacle::SingleKey(key)) if key.len() >= SAMPLE_KEY_BYTES_MAX => {
                write!(f, ": {share} keys that start with `{}`", printable(key))
            }
            Err(Obstacle::SingleKey(key)) => write!(f, ": {share} the key `{}`", printable(key)),
            Err(Obstacle::KeepTogether(prefix)) => {
                let prefix = printable(prefix);
                write!(f, ": {share} the keep-together group `{prefix}`")
            }
            Err(Obstacle::SequentialKeys) => {
                f.write_str(": its requests move through the keys, so one half would get them all")
            }
            Err(Obstacle::Regression) => {
                f.write_str(": a recent split of its keys caused a regression, and was undone")
            }
            Err(Obstacle::NoSamples) => f.write_str(": its head has sent no keys to split it at"),
            Err(Obstacle::SingleShardBatches) => f.write_str(
                ": it serves batches of clients that cannot span shards, which a split could make \
                 fail",
            ),
        }
    }
}

/// The text of a finding for operators: what is the matter, and what they can do.
///
/// It may quote a sampled key, which is user data. It goes only to callers who may read the status,
/// and never into an event, a log line or a metric.
impl Finding {
    /// Returns the action that an operator can take, or `None` if the controller will act.
    #[must_use]
    pub fn advice(&self, desired: &MasterState) -> Option<String> {
        let shard = self.shard;
        let manual = match (&self.cut, self.reason) {
            (Ok(key), SplitReason::Hot { .. }) if is_plain(key) => {
                format!("`catena chain split {shard} --at {}`", printable(key))
            }
            _ => format!("`catena chain split {shard}`"),
        };
        Some(match &self.cut {
            Ok(_) if desired.is_scaling() => return None,
            Ok(_) if desired.scaling().enabled => {
                format!("run `catena controller resume {SCALING}`, or {manual}")
            }
            Ok(_) => {
                format!("turn on automatic splitting with `catena scaling enable`, or run {manual}")
            }
            Err(Obstacle::SingleKey(key)) if key.len() >= SAMPLE_KEY_BYTES_MAX => {
                format!("if these are several keys, run `catena chain split {shard} --at KEY`")
            }
            Err(Obstacle::SingleKey(_)) => {
                "a key cannot be split: spread its use over several keys".to_owned()
            }
            Err(Obstacle::KeepTogether(_)) => {
                "a group is never split automatically: declare smaller ones with `catena chain keep-together add PATTERN`".to_owned()
            }
            Err(Obstacle::SequentialKeys) => {
                "start the keys with something that varies, such as a hash".to_owned()
            }
            Err(Obstacle::SpanningBatches(_)) => {
                "give the keys of each batch a common prefix, and a shared key a copy under each prefix".to_owned()
            }
            Err(Obstacle::Regression) => format!(
                "the event `split-regression` has the measurements, and the wait before the next \
                 attempt; if the load has changed, run {manual}"
            ),
            Err(Obstacle::NoSamples) => format!("if this lasts, run {manual}"),
            Err(Obstacle::SingleShardBatches) => format!(
                "upgrade those clients, set `across_shards` in their gRPC batches, or declare their \
                 keys with `catena chain keep-together add PATTERN`; the shard is split \
                 {PROTECTED_DAYS} days after the last such batch, or now with {manual}"
            ),
        })
    }
}

/// Returns true if `key` can be pasted into a shell as it is.
fn is_plain(key: &[u8]) -> bool {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"/:._-".contains(byte);
    key.iter().all(is_safe) && !key.starts_with(b"-")
}
