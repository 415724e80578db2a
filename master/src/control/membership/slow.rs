//! Remedies for slow members: alarms, eviction, and the conditions for a return.
//!
//! Detection is in `observe::slow`. This module only decides. Removals go through `exclude` and
//! moves through `placement`, with their budgets.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase, Learner};
use catena_proto::ids::{NodeId, ShardId};

use super::budget::TransferBudget;
use super::candidates::choose;
use super::exclude::{Suspect, has_healed};
use crate::control::discrepancy::{Discrepancy, RebalanceStep, SlowComponent};
use crate::control::limits::{
    DISK_HUNG_AFTER, EVICTED_DISK_MIN, EVICTION_LEAVES_MIN, SLOW_ALARM_AFTER, SLOW_EVICTED_AFTER,
    SLOW_FACTOR, STALL_EXCLUDED_AFTER,
};
use crate::control::observe::history::{AlarmKind, SLOW_MEMBER};
use crate::control::observe::slow::{disk_wait, is_clearly_slow, is_link_too_slow};
use crate::control::round::Round;
use crate::state::{Mutant, ShardRecord};

/// Raises an alarm for each node that has been slow for long enough.
pub(super) fn raise_alarms(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::Slow { node, part, .. } = discrepancy else {
            continue;
        };
        let subject = format!("node {node}");
        let is_raised = round
            .history
            .open
            .contains_key(&(AlarmKind::Alarm, subject.clone()));
        let long = round.age(discrepancy) >= SLOW_ALARM_AFTER;
        if is_raised || (long && is_clearly_slow(discrepancy)) {
            let part = match part {
                SlowComponent::Log => "disk",
                SlowComponent::Link => "network link and its load",
            };
            let cause = format!(
                "{discrepancy}: check its {part}, or drain it (`catena node drain {node}`)"
            );
            round.alarms.alarm(subject, cause);
        }
    }
}

/// Returns the members whose disk has stalled or that have long been too slow, each with the chains
/// that can spare it.
pub(super) fn suspects(round: &Round<'_>) -> Vec<Suspect> {
    let slow = round.too_slow.iter();
    let members = slow.filter(|(node, _)| round.serving.contains(node));
    let suspects = members.filter_map(|(node, slow)| {
        let (node, stall) = (*node, round.health(*node).disk_stall);
        let is_slow = is_due(round, node, slow);
        let is_stalled =
            stall >= STALL_EXCLUDED_AFTER && !round.desired.has_mutant(Mutant::StalledDiskStays);
        if !is_slow && !is_stalled {
            return None;
        }
        let is_fast = |other| {
            let wait = disk_wait(round.observed, other, round.now);
            wait.is_some_and(|wait| wait.saturating_mul(SLOW_FACTOR) <= stall)
        };
        let chains = round.config.chains.values().filter(|chain| {
            can_spare(round, chain, node) && (is_slow || others(chain, node).all(is_fast))
        });
        let why = if is_slow {
            format!("{SLOW_MEMBER}: {slow}")
        } else {
            let ms = stall.as_millis();
            format!("the disk of node {node} has not responded for {ms} ms")
        };
        Some(Suspect {
            node,
            why,
            age: round.age(slow),
            shards: Some(chains.map(|chain| chain.shard).collect()),
        })
    });
    suspects.collect()
}

/// Returns a move for a slow member whose chain is too short to evict it first.
pub(in crate::control) fn replacement(round: &Round<'_>, node: NodeId) -> Option<RebalanceStep> {
    let slow = round.too_slow.get(&node)?;
    let wanted = round.desired.replicas_wanted();
    if wanted > EVICTION_LEAVES_MIN || !is_due(round, node, slow) {
        return None;
    }
    let budget = TransferBudget::of(round, BTreeSet::new()).without_budget();
    round.config.chains.values().find_map(|chain| {
        let (shard, record) = (chain.shard, round.desired.shard(chain.shard)?);
        let is_settled = chain.members.len() == wanted
            && record.in_sync().len() == wanted
            && record.moves().is_empty()
            && !budget.has_learner(shard);
        chain.position(node).filter(|_| is_settled)?;
        let (to, _) = choose(round, chain, record, &budget, true)?;
        let step = RebalanceStep::Move {
            shard,
            from: node,
            to,
        };
        (!round.too_slow.contains_key(&to)).then_some(step)
    })
}

/// Returns true if the node has been too slow for long enough, and no other eviction is unfinished.
fn is_due(round: &Round<'_>, node: NodeId, slow: &Discrepancy) -> bool {
    let is_lasting = match slow {
        // One stall does not count, and in an idle chain the others have no recent measurement.
        Discrepancy::Slow {
            part: SlowComponent::Log,
            others,
            ..
        } => {
            let least = EVICTED_DISK_MIN.max(others.saturating_mul(SLOW_FACTOR));
            round.health(node).disk_latency >= least && has_writes(round, node)
        }
        _ => true,
    };
    let mut exclusions = round.history.exclusions.iter();
    is_slow_by_itself(round, node)
        && is_lasting
        && !exclusions.any(|other| {
            other.node != node && is_resting(round, other.node) && !has_healed(round, other.shard)
        })
}

/// Returns true if a node that is too slow has been so for long enough, and is not receiving a copy.
pub(super) fn is_slow_by_itself(round: &Round<'_>, node: NodeId) -> bool {
    let is_caught_up = |learner: &Learner| {
        round.found.iter().any(|discrepancy| {
            matches!(discrepancy, Discrepancy::CaughtUp { shard, node, .. }
                if (*shard, *node) == (learner.shard, learner.node))
        })
    };
    let mut learners = round.config.learners.iter();
    let is_copying = round.health(node).has_bulk_traffic
        && learners.any(|learner| learner.node == node && !is_caught_up(learner));
    round.too_slow_for(node) >= Some(SLOW_EVICTED_AFTER) && !is_copying
}

fn has_writes(round: &Round<'_>, node: NodeId) -> bool {
    round.observed.node(node).is_some_and(|seen| {
        let mut replicas = seen.last.iter().flat_map(|last| &last.report.replicas);
        replicas.any(|replica| {
            replica.last > replica.commit || seen.commits_per_second(replica.shard) > 0
        })
    })
}

fn others(chain: &ChainConfig, node: NodeId) -> impl Iterator<Item = NodeId> {
    let members = chain.members.iter().map(|member| member.node);
    members.filter(move |other| *other != node)
}

/// Returns true if the chain keeps enough healthy in-sync members without `node`.
fn can_spare(round: &Round<'_>, chain: &ChainConfig, node: NodeId) -> bool {
    let in_sync = round.desired.shard(chain.shard).map(ShardRecord::in_sync);
    let stays = |other: &NodeId| {
        in_sync.is_some_and(|in_sync| in_sync.contains(other)) && round.is_healthy(*other)
    };
    chain.phase == ChainPhase::Serving
        && chain.position(node).is_some()
        && others(chain, node).filter(stays).count() >= EVICTION_LEAVES_MIN
}

/// Returns true if the node is excluded only because it is slow. It can still rejoin a chain that
/// needs it, so it is not out of service.
pub(super) fn is_resting(round: &Round<'_>, node: NodeId) -> bool {
    round.history.out.contains(&node)
        && (round.history.is_evicted(node) || round.too_slow.contains_key(&node))
        && round.is_healthy(node)
        && round.health(node).disk_stall < DISK_HUNG_AFTER
}

/// Returns true if the node is too slow for a chain, or was evicted and has not been fast for long. A
/// chain that is down to one member takes any node whose disk responds.
pub(super) fn is_distrusted(round: &Round<'_>, record: &ShardRecord, node: NodeId) -> bool {
    // Its own catch-up does not excuse the link for which it may have been evicted.
    let has_slow_link = |d: &Discrepancy| d.node() == Some(node) && is_link_too_slow(d);
    let is_slow = round.too_slow.contains_key(&node)
        || round.history.slow_backoff(node, round.wall).is_some()
        || (round.history.is_evicted(node)
            && (round.too_slow_for(node).is_some() || round.found.iter().any(has_slow_link)));
    let is_needed =
        record.in_sync().len() < EVICTION_LEAVES_MIN.min(round.desired.replicas_wanted());
    is_slow && (!is_needed || round.health(node).disk_stall >= DISK_HUNG_AFTER)
}

/// Returns true if a learner is fast enough to become a member. Only as a learner does an evicted
/// node have links to measure.
pub(super) fn may_append(round: &Round<'_>, shard: ShardId, node: NodeId) -> bool {
    let Some((chain, record)) = round.shard(shard) else {
        return false;
    };
    let is_measured = || {
        let tail = chain.tail().and_then(|tail| round.observed.node(tail.node));
        tail.and_then(|seen| seen.link(node)?.pace.link).is_some()
    };
    record.wanted().contains(&node)
        || (!is_distrusted(round, record, node)
            && (!round.history.is_evicted(node) || is_measured()))
}
