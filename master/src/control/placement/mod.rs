//! The placement controller: drains, moves, chain orders, zone spreading and load balancing.
//!
//! It chooses replacements, and removes a leaving member once the chain can spare it. It never adds
//! a node: the membership controller does that for moves and repairs alike, so that they share one
//! budget. A move adds before it removes, so the chain never gets shorter than desired. Only a
//! reordering shortens it, while a member rejoins as the tail (M1), and never below its floor.

pub(super) mod detour;
pub(super) mod load;
mod order;
pub(super) mod search;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{Epoch, NodeId, ShardId};

use self::load::{LoadModel, may_reorder, replaced};
use super::balance::member_nodes;
use super::discrepancy::{BalanceStep, Discrepancy, Measure, RebalanceStep, SplitReason};
use super::limits::{
    LOAD_REBALANCE_AFTER_MIN, MOVE_CANCELED_AFTER, REBALANCE_AFTER, SLOW_HEAD_DEMOTED_AFTER,
    SPLIT_AWAITED_MAX, moves_max,
};
use super::membership::MEMBERSHIP;
use super::membership::admission::budget::TransferBudget;
use super::membership::admission::candidates::choose;
use super::membership::exclusion::evidence::evidence;
use super::membership::remedies::full_disk;
use super::observe::node_state::NodeState;
use super::observe::slow::is_clearly_slow;
use super::round::Round;
use crate::control::limits::sync_updates_max;
use crate::state::ledger::is_within;
use crate::state::{
    ChainStep, Change, DesiredNodeState, MasterState, Mutant, Removal, ReplicasState, ShardRecord,
    next_to_rejoin,
};

/// The first serving epoch of a new chain.
const FIRST_SERVING_EPOCH: Epoch = Epoch::new(2);

/// The name under which the placement controller is paused.
pub const PLACEMENT: &str = "placement";

/// Returns the placements that could be improved, and the moves that are stuck.
pub(super) fn compare(model: &LoadModel<'_>) -> Vec<Discrepancy> {
    let mut found = model.stuck();
    found.extend(model.shared_zones());
    if model.is_stable() {
        found.extend(model.returning());
        found.extend(model.next_step());
    }
    found
}

/// Removes replaced members, cancels stuck moves, advances reorderings, and starts new steps.
pub(super) fn run(round: &mut Round<'_>) {
    remove_replaced(round);
    remove_surplus(round);
    cancel_stuck_moves(round);
    // A reordering removes a member that only the membership controller can add again.
    if !round.desired.is_paused(MEMBERSHIP) {
        cancel_without_stand_in(round);
        reorder(round);
        begin(round);
    }
}

/// Removes a leaving member once the chain has its desired length without it, all in sync.
fn remove_replaced(round: &mut Round<'_>) {
    for chain in round.config.chains.values() {
        let has_surplus = chain.members.len() > round.desired.replicas_wanted();
        if !has_surplus && !round.desired.has_mutant(Mutant::DrainRemovesFirst) {
            continue;
        }
        let Some(record) = round.desired.shard(chain.shard) else {
            continue;
        };
        let members = || chain.members.iter().map(|m| m.node);
        let leaves = members().find(|node| !round.desired.is_staying(chain, record, *node));
        // The node was replaced here before an operator undrained it. It gets its share elsewhere.
        let replaced = || {
            members()
                .find(|node| round.desired.desired_state(*node) == Some(DesiredNodeState::Return))
        };
        let stand_in = record.stand_ins().first().copied();
        let stand_in = stand_in.filter(|_| record.order().is_empty());
        let Some(node) = leaves.or(stand_in).or_else(replaced) else {
            continue;
        };
        let cause = if round.desired.is_draining(node) {
            format!("node {node} is draining")
        } else if stand_in == Some(node) {
            format!("node {node} was a member only for a reordering")
        } else {
            format!("node {node} has been replaced")
        };
        remove(round, chain, node, cause);
    }
}

/// Removes a member if all other members are in sync and M2 allows it now.
fn remove(round: &mut Round<'_>, chain: &ChainConfig, node: NodeId, cause: String) {
    let shard = chain.shard;
    let Some(record) = round.desired.shard(shard) else {
        return;
    };
    let others_in_sync = all_in_sync_except(chain, record, Some(node));
    // A replacement is a copy only once it is in sync. Until then, the chain needs the old member.
    if round.is_changed(shard) || chain.phase == ChainPhase::Creating || !others_in_sync {
        return;
    }
    // A permit was given on the condition that the other members stay.
    if !round.desired.is_counted_on(chain, node)
        && let Ok(evidence) = evidence(round, shard, node)
    {
        let removal = Removal { node, evidence };
        round.reconfigure(shard, cause, ChainStep::Remove(vec![removal]));
    }
}

/// Returns true if every member other than `except` is in sync.
fn all_in_sync_except(chain: &ChainConfig, record: &ShardRecord, except: Option<NodeId>) -> bool {
    let mut members = chain.members.iter().filter(|m| Some(m.node) != except);
    members.all(|m| record.in_sync().contains(&m.node))
}

/// Cancels the moves whose replacement cannot join, so that every move ends. The old member stays.
fn cancel_stuck_moves(round: &mut Round<'_>) {
    for discrepancy in round.found {
        if let Discrepancy::MoveStuck { shard, from, .. } = discrepancy
            && round.age(discrepancy) >= MOVE_CANCELED_AFTER
        {
            let (shard, from) = (*shard, *from);
            let cause = format!("{discrepancy}: the move is canceled");
            let change = Change::MoveMember {
                shard,
                from,
                to: None,
            };
            round.propose(cause, change);
        }
    }
}

/// Cancels the reorderings whose floor needs another member, if no node can join.
fn cancel_without_stand_in(round: &mut Round<'_>) {
    let mut budget = None;
    for discrepancy in round.found {
        let Discrepancy::Short { shard, wanted, .. } = *discrepancy else {
            continue;
        };
        if wanted > round.desired.replicas_wanted()
            && round.age(discrepancy) >= MOVE_CANCELED_AFTER
            && round.config.learners_of(shard).is_empty()
            && let Some((chain, record)) = round.shard(shard)
        {
            let unbounded = || TransferBudget::of(round, BTreeSet::new()).without_budget();
            if choose(round, chain, record, budget.get_or_insert_with(unbounded)).is_none() {
                let (cause, order) = (round.desired.describe_no_stand_in(shard), Vec::new());
                round.mark_changed(shard);
                round.propose(cause, Change::OrderChain { shard, order });
            }
        }
    }
}

/// Takes the next step of each pending reordering: removes one member, which rejoins as the tail.
fn reorder(round: &mut Round<'_>) {
    let orders: Vec<(ShardId, Vec<NodeId>)> = round
        .pending
        .iter()
        .filter(|(_, record)| !record.order().is_empty())
        .map(|(shard, record)| (*shard, record.order().to_vec()))
        .collect();
    for (shard, order) in orders {
        let Some((chain, record)) = round.shard(shard) else {
            continue;
        };
        let length = round.desired.length_wanted(chain, record);
        let is_full_length = chain.members.len() >= length;
        if let Some(away) = order.iter().find(|n| chain.position(**n).is_none()) {
            let returns = record.wanted().contains(away) && round.may_stay(*away);
            // Another node has taken its position, so this order can never be reached.
            if is_full_length && !returns {
                let cause = format!("node {away} is no longer a member of shard {shard}");
                let order = Vec::new();
                round.propose(cause, Change::OrderChain { shard, order });
            }
            continue;
        }
        let members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        let follows = !round.config.learners_of(shard).is_empty();
        let is_detour = !round.observed.history().links.is_avoided_by(&members);
        if let Some(node) = next_to_rejoin(&members, &order)
            && is_full_length
            && !follows
            // A full node could not come back.
            && !round.full.contains_key(&node)
            && all_in_sync_except(chain, record, None)
            && (is_detour || round.config.learners.len() < moves_max(round.config.nodes.len()))
            // A permit counts on the other members, and its holder might not come back.
            && !members.iter().any(|member| round.desired.has_stop_permit(*member))
        {
            let picture = &round.reachability;
            if picture.needs(chain, node) || picture.blocks(order.iter().copied()) {
                let cause =
                    format!("a broken link would block shard {shard} on the way to that order");
                let order = Vec::new();
                round.propose(cause, Change::OrderChain { shard, order });
                continue;
            }
            let cause = format!("node {node} moves to its new position in shard {shard}");
            let was_changed = round.is_changed(shard);
            remove(round, chain, node, cause.clone());
            // No repair would bring back a member beyond the desired length.
            let is_additional = chain.members.len() > length;
            if is_additional && !was_changed && round.is_changed(shard) {
                round.propose(cause, Change::WantMember { shard, node });
            }
        }
    }
}

/// Starts the rebalancing steps whose discrepancies have lasted long enough, within the budget.
fn begin(round: &mut Round<'_>) {
    let placed = round.pending.iter();
    let placed =
        placed.filter(|(_, record)| !record.moves().is_empty() || !record.order().is_empty());
    let followed = round.config.learners.iter().map(|learner| learner.shard);
    // A requested move counts before it has a learner, or each round would start as many again.
    let busy: BTreeSet<ShardId> = placed.map(|(shard, _)| *shard).chain(followed).collect();
    let mut in_flight = busy.len();
    let capacity = moves_max(round.config.nodes.len()).saturating_sub(in_flight);
    // Full disks and unreliable links stop writes, so they get the budget before any balancing.
    for (cause, step) in full_disk::moves(round, capacity) {
        round.mark_changed(step.shard());
        in_flight += 1;
        round.propose(cause, step.change());
    }
    in_flight += detour::begin(round, in_flight);
    let slow = slow_nodes(round);
    let mut rebalanced = false;
    for discrepancy in round.found {
        if let Discrepancy::Returned { node } = *discrepancy {
            let change = Change::WishNode { node, wish: None };
            round.propose(discrepancy.to_string(), change);
        }
        let Some((steps, wait)) = remedy(round, discrepancy) else {
            continue;
        };
        let balances = matches!(
            discrepancy,
            Discrepancy::Uneven { .. } | Discrepancy::Imbalanced { .. }
        );
        // One step per round, so that the next one accounts for it. A slow node gets no more load.
        let burdens = |step: &RebalanceStep| step.gaining_node().is_some_and(|n| slow.contains(&n));
        let must_wait = |step| burdens(step) || awaits_split(round, step);
        if balances && (rebalanced || steps.iter().any(must_wait)) {
            continue;
        }
        let replaces_slow = match (discrepancy, &steps[..]) {
            (Discrepancy::Slow { node, .. }, [RebalanceStep::Move { .. }]) => Some(*node),
            _ => None,
        };
        if replaces_slow.is_none() && !steps.iter().all(|step| can_complete(round, step)) {
            continue;
        }
        // A node that was full has space again because it lost its chains: it would fill again.
        let refills = |step: &RebalanceStep| match *step {
            RebalanceStep::Move { to, .. } => round.logged_alarms.times_full(to) > 0,
            RebalanceStep::Order { .. } => false,
        };
        if !wait.is_zero() && steps.iter().any(refills) {
            continue;
        }
        let Some(shard) = steps.first().map(RebalanceStep::shard) else {
            continue;
        };
        let has_capacity = in_flight < moves_max(round.config.nodes.len());
        // A chain that is reconfigured in this round may no longer have that member.
        let settled = !round.is_changed(shard) && round.desired.pending_split(shard).is_none();
        if round.age(discrepancy) >= wait && has_capacity && settled {
            rebalanced |= balances;
            in_flight += 1;
            round.mark_changed(shard);
            for step in steps {
                round.propose(discrepancy.to_string(), step.change());
            }
            // Its disk may be slow only under load, so that it would get the chain back.
            if let Some(node) =
                replaces_slow.filter(|n| !round.observed.states().get(*n).is_penalized)
            {
                round.penalize(node, format!("node {node} is being replaced as slow"));
            }
        }
    }
}

/// Returns true if the step moves a shard that is about to be split for its size. A split copies
/// nothing, and a half may be all that has to move. A move would put the split off until its end.
fn awaits_split(round: &Round<'_>, step: &RebalanceStep) -> bool {
    let is_awaited = |due: &Discrepancy| {
        matches!(due, Discrepancy::SplitDue { shard, reason: SplitReason::TooLarge { .. }, .. }
            if *shard == step.shard())
            && round.age(due) < SPLIT_AWAITED_MAX
    };
    matches!(step, RebalanceStep::Move { .. }) && round.found.iter().any(is_awaited)
}

/// Returns true if every node that the step adds, or removes and adds again, is healthy, and no
/// members that it may make neighbors have a broken link.
pub(super) fn can_complete(round: &Round<'_>, step: &RebalanceStep) -> bool {
    let Some(chain) = round.config.chains.get(&step.shard()) else {
        return false;
    };
    let members = || chain.members.iter().map(|member| member.node);
    let joining = match step {
        RebalanceStep::Move { to, .. } => std::slice::from_ref(to),
        RebalanceStep::Order { order, .. } => order,
    };
    joining
        .iter()
        .all(|node| round.state(*node) == NodeState::Healthy)
        && !members().any(|a| members().any(|b| round.reachability.is_down(a, b)))
}

/// Returns true if the step brings no unreliable link into its chain.
pub(super) fn keeps_links(round: &Round<'_>, step: &RebalanceStep) -> bool {
    let links = &round.observed.history().links;
    round.config.chains.get(&step.shard()).is_some_and(|chain| {
        let members = member_nodes(chain);
        match step {
            RebalanceStep::Move { from, to, .. } => {
                links.allows_change(&members, &replaced(&members, *from, *to))
            }
            RebalanceStep::Order { order, .. } => links.allows_change(&members, order),
        }
    })
}

/// Returns the changes to one chain that remedy a discrepancy, and the age from which they are due.
fn remedy(round: &Round<'_>, discrepancy: &Discrepancy) -> Option<(Vec<RebalanceStep>, Duration)> {
    let wait = |at_once: bool| {
        if at_once {
            Duration::ZERO
        } else {
            REBALANCE_AFTER
        }
    };
    Some(match discrepancy {
        &Discrepancy::SharedZone {
            shard, from, to, ..
        } => {
            // A new chain was built from the first nodes to register, and has almost no data to
            // move.
            let chain = round.config.chains.get(&shard);
            let is_new = chain.is_some_and(|chain| chain.epoch <= FIRST_SERVING_EPOCH);
            (vec![RebalanceStep::Move { shard, from, to }], wait(is_new))
        }
        Discrepancy::Uneven { better, at_once } => (vec![better.clone()], wait(*at_once)),
        Discrepancy::Imbalanced { step, at_once } => {
            let wait = wait(*at_once).min(wait_for_load(round, step));
            (step.changes.clone(), wait)
        }
        Discrepancy::Slow { node, .. } => {
            let step = super::membership::remedies::slow::replacement(round, *node)
                .or_else(|| demote_slow_head(round, discrepancy, *node))?;
            (vec![step], Duration::ZERO)
        }
        _ => return None,
    })
}

/// Returns the time for which an imbalance must last. A cluster that scales automatically follows
/// its load sooner: a move then waits about as long as its state transfer would take.
fn wait_for_load(round: &Round<'_>, step: &BalanceStep) -> Duration {
    let is_recent = |at| is_within(at, REBALANCE_AFTER, round.wall);
    let is_move = matches!(step.changes[..], [RebalanceStep::Move { .. }, ..]);
    // A rolling restart moves nothing, and a hot spot that jumps does not keep a shard moving.
    let entry = round.ledger.shards.get(&step.shard);
    let is_calm = !is_recent(round.ledger.member_lost_at)
        && !is_recent(entry.and_then(|entry| entry.move_requested_at));
    if !(round.desired.is_scaling() && step.measure == Measure::Load && is_move && is_calm) {
        return REBALANCE_AFTER;
    }
    let transfer = step.bytes / round.config.settings.repair_bytes_per_s.max(1);
    Duration::from_secs(transfer).clamp(LOAD_REBALANCE_AFTER_MIN, REBALANCE_AFTER)
}

/// Returns the reordering that moves a slow head to the tail, since the head decides and
/// acknowledges every write. Other positions gain nothing from a reordering, because a write waits
/// for every member.
fn demote_slow_head(round: &Round<'_>, slow: &Discrepancy, node: NodeId) -> Option<RebalanceStep> {
    if round.age(slow) < SLOW_HEAD_DEMOTED_AFTER || !is_clearly_slow(slow) {
        return None;
    }
    let slow = slow_nodes(round);
    let headed = round.config.chains.values().filter(|chain| {
        let record = round.desired.shard(chain.shard);
        let settled = record.is_some_and(|record| {
            record.order().is_empty()
                && record.moves().is_empty()
                && all_in_sync_except(chain, record, None)
        });
        settled && may_reorder(round.desired, chain) && chain.head().is_some_and(|m| m.node == node)
    });
    let demoted = |chain: &ChainConfig| {
        let mut order: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        // Skip other slow nodes, which would be demoted next.
        let next = order.iter().position(|n| !slow.contains(n))?;
        order.rotate_left(next);
        let shard = chain.shard;
        Some(RebalanceStep::Order { shard, order }).filter(|step| keeps_links(round, step))
    };
    { headed }.find_map(demoted)
}

/// Returns the nodes that are slower than their peers.
fn slow_nodes(round: &Round<'_>) -> BTreeSet<NodeId> {
    let slow = round.found.iter().filter_map(|d| match d {
        Discrepancy::Slow { node, .. } => Some(*node),
        _ => None,
    });
    slow.collect()
}

/// Returns the undrained nodes that are still waiting for their share of the chains.
fn returning_nodes(desired: &MasterState) -> impl Iterator<Item = NodeId> {
    let states = desired.desired_states();
    states.filter_map(|(node, state)| (state == DesiredNodeState::Return).then_some(node))
}

/// Removes one member from each chain that is too long, and has no other change pending.
fn remove_surplus(round: &mut Round<'_>) {
    if round.desired.replicas_state() != ReplicasState::Lowering {
        return;
    }
    let wanted = round.desired.replicas_wanted();
    let mut chain_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for member in round.config.chains.values().flat_map(|it| &it.members) {
        *chain_counts.entry(member.node).or_default() += 1;
    }
    // A failover must not wait behind the removals of thousands of chains.
    let actions_max = round.action_count() + sync_updates_max(round.config.chains.len());
    for (chain, record) in round.desired.chains_with_records() {
        if round.action_count() >= actions_max {
            return;
        }
        let is_due = round.desired.staying_count(chain, record) > wanted
            && record.order().is_empty()
            && record.moves().is_empty()
            && record.pending_split().is_none();
        if is_due && let Some(node) = least_needed(round, chain, &chain_counts) {
            chain_counts.entry(node).and_modify(|count| *count -= 1);
            let cause = format!("the number of replicas is {wanted}");
            remove(round, chain, node, cause);
        }
    }
}

/// Selects the member to remove: one that has a fault, then one that shares its zone, then the one
/// in the most chains. Among equals it is the nearest to the tail, so that the head stays.
fn least_needed(
    round: &Round<'_>,
    chain: &ChainConfig,
    chain_counts: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let members = member_nodes(chain);
    let zone = |node: &NodeId| {
        let zone = round.config.nodes.get(node)?.zone.as_str();
        (!zone.is_empty()).then_some(zone)
    };
    let needs = members.iter().enumerate().map(|(position, node)| {
        let others = Vec::from_iter(members.iter().copied().filter(|other| other != node));
        let links = &round.observed.history().links;
        let need = (
            round.reachability.needs(chain, *node),
            round.may_stay(*node) && round.may_join(*node),
            zone(node).is_some() && others.iter().all(|other| zone(other) != zone(node)),
            !links.allows_change(&members, &others),
            !round.is_short_of_space(*node),
            Reverse((chain_counts.get(node), position)),
        );
        (need, *node)
    });
    needs.min().map(|(_, node)| node)
}
