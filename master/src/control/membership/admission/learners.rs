//! The end of learners that do not become members: those that are useless, and those that are
//! stuck.
//!
//! A chain gets one full copy at a time, so a learner that never catches up keeps every spare out.
//! It is replaced if a healthy node can take over, and is penalized so that it is not chosen again soon.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::Learner;
use catena_proto::ids::{NodeId, ShardId};

use super::budget::TransferBudget;
use super::candidates::{choose, is_cut_off, may_append};
use crate::control::alarms::Subject;
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{
    ALARM_AFTER, LEARNER_PATIENCE_MAX, LEARNER_STUCK_AFTER, LINK_BROKEN_AFTER, SLOW_EVICTED_AFTER,
};
use crate::control::observe::node_state::NodeState;
use crate::control::observe::probes::Port;
use crate::control::round::Round;
use crate::state::{Change, Mutant};

/// Drops the learners that cannot or need not become members. Returns them, with their shards.
pub(super) fn drop_hopeless(round: &mut Round<'_>) -> BTreeSet<(ShardId, NodeId)> {
    let mut dropped = BTreeSet::new();
    for discrepancy in round.found {
        if let Discrepancy::UselessLearner { shard, node, .. } = *discrepancy {
            dropped.insert((shard, node));
            round.propose(discrepancy.to_string(), Change::DropLearner { shard, node });
        }
    }
    for &Learner { shard, node, .. } in &round.config.learners {
        if let Some(blocked) = round.last_rows.get(&(shard, node))
            && dropped.insert((shard, node))
        {
            let cause =
                format!("node {node} would discard its rows of the blocked shard {blocked}");
            round.mark_changed(shard);
            round.propose(cause, Change::DropLearner { shard, node });
        }
    }
    let stuck = stuck(round);
    if stuck.is_empty() || round.desired.has_mutant(Mutant::StuckLearnerStays) {
        return dropped;
    }
    // The question is whether another node could join at all. The stuck learners may themselves be
    // what uses up the budget.
    let budget = TransferBudget::of(round, BTreeSet::new()).without_budget();
    let mut penalized = BTreeSet::new();
    for (shard, node, why, waited) in stuck {
        let Some((chain, record)) = round.shard(shard) else {
            continue;
        };
        // This very node was requested, so it would be added again as soon as it was dropped.
        if record.wanted().contains(&node) || dropped.contains(&(shard, node)) {
            continue;
        }
        // A chain in danger adds the next node beside it, and takes whichever is ready first.
        let has_room = round.config.learners_of(shard).len() < round.desired.learners_max();
        if has_room && round.is_endangered(chain, record) {
            continue;
        }
        let replaced = record.moves().iter().find(|(_, to)| **to == node);
        let other = choose(round, chain, record, &budget);
        let has_other = other.is_some_and(|(other, _)| round.may_join(other));
        // A move can simply be given up, because the member that was to leave is still there.
        let is_optional =
            replaced.is_some() && chain.members.len() >= round.desired.replicas_wanted();
        // Without a better candidate, dropping the learner would only discard its progress.
        if !is_optional && (!has_other || waited < patience(round, shard)) {
            continue;
        }
        // A move that stayed pending would add the same learner again.
        if let Some((from, _)) = replaced {
            let (from, to) = (*from, None);
            let cause = format!("{why}: the move is canceled");
            round.propose(cause, Change::MoveMember { shard, from, to });
        }
        dropped.insert((shard, node));
        round.mark_changed(shard);
        round.propose(why.clone(), Change::DropLearner { shard, node });
        // Each penalty doubles the wait, so one fault must not count once for every chain.
        let is_waiting = matches!(round.state(node), NodeState::Evicted { .. });
        if !is_waiting && penalized.insert(node) {
            round.penalize(node, why);
        }
    }
    dropped
}

/// Returns the learners that a short chain no longer counts on, so that another node may join beside
/// them. A chain in danger gives a learner only the time to connect.
pub(super) fn idle(round: &Round<'_>) -> BTreeSet<(ShardId, NodeId)> {
    let stuck = stuck(round).into_iter();
    let overdue = stuck.filter(|(shard, _, _, waited)| *waited >= patience(round, *shard));
    let overdue = overdue.map(|(shard, node, ..)| (shard, node));
    let doubtful = round.found.iter().filter_map(|found| match *found {
        Discrepancy::StuckLearner { shard, node, .. } if round.age(found) >= LINK_BROKEN_AFTER => {
            let (chain, record) = round.shard(shard)?;
            round.is_endangered(chain, record).then_some((shard, node))
        }
        _ => None,
    });
    let guarding = round
        .config
        .floors
        .short_splits
        .iter()
        .flat_map(|(child, parent)| {
            let nodes = round.config.learners_of(*parent).iter().map(|l| l.node);
            let nodes = nodes.filter(|node| guards_child_rows(round, *node, *parent, *child));
            nodes.map(|node| (*parent, node))
        });
    // Such a node is a learner only because nothing else can show that its links have returned.
    let cut_off = round.config.learners.iter().filter(|learner| {
        let chain = round.config.chains.get(&learner.shard);
        chain.is_some_and(|chain| is_cut_off(round, chain, learner.node))
    });
    let cut_off = cut_off.map(|learner| (learner.shard, learner.node));
    overdue
        .chain(doubtful)
        .chain(guarding)
        .chain(cut_off)
        .collect()
}

/// F5: returns true if a learner of `parent` has missed the split, and is not joining `child`. It keeps
/// the child's rows, and so may be unable to install a copy until other nodes have refilled both.
fn guards_child_rows(round: &Round<'_>, node: NodeId, parent: ShardId, child: ShardId) -> bool {
    let replica = round
        .observed
        .node(node)
        .and_then(|seen| seen.replica(parent));
    let rows = replica.and_then(|replica| replica.data_range.as_ref());
    let mut joining = round.config.learners_of(child).iter();
    rows.zip(round.config.chains.get(&child))
        .is_some_and(|(rows, child)| rows.contains(&child.range.start))
        && !joining.any(|learner| learner.node == node)
}

/// Raises an alarm for each learner that is stuck and has not been replaced.
pub(crate) fn raise_alarms(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::StuckLearner { shard, node, .. } = *discrepancy else {
            continue;
        };
        let subject = Subject::Replica(shard, node);
        let is_due = is_stuck(round, discrepancy) && !round.is_changed(shard);
        // A closed port has an alarm of its own.
        let is_due = is_due && round.observed.probes.port(node) != Port::Closed;
        // A new leader counts ages from zero, and would otherwise end the alarm and raise it again.
        if is_due || round.logged_alarms.is_raised(subject) {
            let remedy = "check its network and the tail's, including the MTU, and its disk, or start a spare node";
            let cause = format!("{discrepancy}: {remedy}");
            round.alarms.alarm(subject, cause);
        }
    }
}

/// Returns the time for which a chain keeps a stuck learner at least. It doubles with each one that
/// the chain has given up in a row, because the fault may be the tail's, and then no spare can do
/// better.
fn patience(round: &Round<'_>, shard: ShardId) -> Duration {
    let dropped = round
        .ledger
        .shards
        .get(&shard)
        .map_or(0, |entry| entry.dropped_learners);
    let factor = 2_u32.saturating_pow(dropped) - 1;
    LEARNER_STUCK_AFTER
        .saturating_mul(factor)
        .min(LEARNER_PATIENCE_MAX)
}

/// Returns the learners that will not become members soon, each with the reason and its age.
fn stuck(round: &Round<'_>) -> Vec<(ShardId, NodeId, String, Duration)> {
    let mut stuck = Vec::new();
    for discrepancy in round.found {
        let age = || round.age(discrepancy);
        match *discrepancy {
            Discrepancy::StuckLearner {
                shard, node, idle, ..
            } if is_stuck(round, discrepancy) => {
                stuck.push((shard, node, discrepancy.to_string(), age().max(idle)));
            }
            Discrepancy::CaughtUp { shard, node, .. }
                if age() >= SLOW_EVICTED_AFTER
                    && !may_append(round, shard, node)
                    // Its other state transfers may be what slows it down.
                    && !round.health(node).has_bulk_traffic =>
            {
                let why = format!("learner {node} of shard {shard} is {}", round.state(node));
                stuck.push((shard, node, why, age()));
            }
            Discrepancy::Slow { node, .. }
                if matches!(round.state(node), NodeState::Slow { is_due: true, .. }) =>
            {
                let learners = round.config.learners.iter().filter(|l| l.node == node);
                stuck.extend(learners.map(|l| (l.shard, node, discrepancy.to_string(), age())));
            }
            _ => {}
        }
    }
    stuck
}

/// Returns true if a learner's trouble has lasted long enough. A link that reconnects now and then
/// restarts the discrepancy's age, but not the time without progress.
fn is_stuck(round: &Round<'_>, discrepancy: &Discrepancy) -> bool {
    let Discrepancy::StuckLearner {
        node,
        idle,
        cut_off_from,
        ..
    } = *discrepancy
    else {
        return false;
    };
    let is_evident = (cut_off_from.is_some() && idle >= LEARNER_STUCK_AFTER)
        || round.observed.probes.port(node) == Port::Closed;
    let age = round.age(discrepancy);
    age >= LEARNER_STUCK_AFTER || (is_evident && age >= ALARM_AFTER)
}
