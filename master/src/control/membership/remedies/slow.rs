//! Remedies for slow and stalled members: alarms, and their removal or replacement.
//!
//! The node's state determines whether a remedy is due. Removals go through `exclusion`, and moves
//! through `placement`.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::NodeId;

use crate::control::alarms::Subject;
use crate::control::discrepancy::{Discrepancy, RebalanceStep, SlowComponent};
use crate::control::limits::{EVICTION_LEAVES_MIN, SLOW_ALARM_AFTER, SLOW_FACTOR};
use crate::control::membership::admission::budget::TransferBudget;
use crate::control::membership::admission::candidates::choose;
use crate::control::membership::exclusion::faults::{Fault, FaultKind};
use crate::control::observe::node_state::NodeState;
use crate::control::observe::slow::{disk_wait, is_clearly_slow};
use crate::control::round::Round;
use crate::state::{Mutant, ShardRecord};

/// Raises an alarm for each node that has been slow for long enough.
pub(crate) fn raise_alarms(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::Slow { node, part, .. } = *discrepancy else {
            continue;
        };
        let is_due = round.age(discrepancy) >= SLOW_ALARM_AFTER && is_clearly_slow(discrepancy);
        // An open alarm lasts as long as any slowness, so that a latency near the threshold does
        // not log it again and again.
        if is_due || round.logged_alarms.is_raised(Subject::Node(node)) {
            let part = match part {
                SlowComponent::Log => "disk",
                SlowComponent::Link => "network link and its load",
            };
            let cause = format!(
                "{discrepancy}: check its {part}, or drain it (`catena node drain {node}`)"
            );
            round.alarms.alarm(Subject::Node(node), cause);
        }
    }
}

/// Returns the members that are stalled or due for eviction, each with the chains that can spare
/// it.
pub(crate) fn faults<'a>(round: &'a Round<'_>) -> impl Iterator<Item = (NodeId, Fault)> + 'a {
    round.found.iter().filter_map(|slow| {
        let Discrepancy::Slow { node, .. } = *slow else {
            return None;
        };
        let stall = round.health(node).disk_stall;
        let (kind, why) = match round.state(node) {
            NodeState::Stalled if !round.desired.has_mutant(Mutant::StalledDiskStays) => {
                let ms = stall.as_millis();
                let why = format!("the disk of node {node} has not responded for {ms} ms");
                (FaultKind::Stalled, why)
            }
            _ if may_evict(round, node) => (FaultKind::Slow, format!("SLOW_MEMBER: {slow}")),
            _ => return None,
        };
        // A chain gains nothing if its other members share the stall.
        let is_fast = |other| {
            let wait = disk_wait(round.observed, other, round.now);
            kind == FaultKind::Slow || wait.is_some_and(|wait| wait * SLOW_FACTOR <= stall)
        };
        let chains = round.desired.chains_with_records();
        let chains = chains.filter(|(chain, record)| {
            can_spare(round, chain, record, node) && others(chain, node).all(is_fast)
        });
        let fault = Fault {
            kind,
            why,
            since: round.since(slow),
            shards: Some(chains.map(|(chain, _)| chain.shard).collect()),
        };
        Some((node, fault))
    })
}

/// Returns a move for a slow member whose chain cannot evict it first: it is too short for that or
/// for its floor, or the member stands between two that cannot reach each other.
pub(in crate::control) fn replacement(round: &Round<'_>, node: NodeId) -> Option<RebalanceStep> {
    let wanted = round.desired.replicas_wanted();
    if !may_evict(round, node) {
        return None;
    }
    let budget = TransferBudget::of(round, BTreeSet::new()).without_budget();
    round
        .desired
        .chains_with_records()
        .find_map(|(chain, record)| {
            let is_settled = chain.members.len() == wanted
                && record.in_sync().len() == wanted
                && record.moves().is_empty()
                && !budget.has_learner(chain.shard);
            let copies_min = EVICTION_LEAVES_MIN.max(round.desired.copies_to_keep(chain.shard));
            let can_evict = || wanted > copies_min && !round.reachability.needs(chain, node);
            // An eviction speeds the chain up at once, and a move only after a full copy.
            if !is_settled || chain.position(node).is_none() || can_evict() {
                return None;
            }
            let (to, _) = choose(round, chain, record, &budget)?;
            // A spare with a fault of its own would cost a full copy and gain nothing.
            round.may_join(to).then_some(RebalanceStep::Move {
                shard: chain.shard,
                from: node,
                to,
            })
        })
}

/// Returns true if the node's eviction is due, and the chains of all other slow nodes have healed.
fn may_evict(round: &Round<'_>, node: NodeId) -> bool {
    // Only a node that runs, but is distrusted, holds up the next eviction. The chains of a dead
    // one may never heal.
    let is_unfinished = |other: NodeId| {
        other != node
            && round.ledger.is_out(other)
            && round.may_stay(other)
            && round.state(other) != NodeState::Healthy
    };
    let mut exclusions = round.ledger.exclusions();
    matches!(round.state(node), NodeState::Slow { is_due: true, .. })
        && !exclusions.any(|(shard, other)| is_unfinished(other.node) && !round.has_healed(shard))
}

fn others(chain: &ChainConfig, node: NodeId) -> impl Iterator<Item = NodeId> {
    let members = chain.members.iter().map(|member| member.node);
    members.filter(move |other| *other != node)
}

/// Returns true if the chain keeps enough healthy in-sync members without `node`.
fn can_spare(round: &Round<'_>, chain: &ChainConfig, record: &ShardRecord, node: NodeId) -> bool {
    let stays = |other: &NodeId| record.in_sync().contains(other) && round.may_stay(*other);
    chain.phase == ChainPhase::Serving
        && chain.position(node).is_some()
        && others(chain, node).filter(stays).count() >= EVICTION_LEAVES_MIN
}
