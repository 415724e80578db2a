//! Why a chain is as it is.

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::ShardId;

use super::{Why, drop_overrides, full_disk, notes, switches, told};
use crate::control::round::{MEMBERSHIP, Turn};
use crate::control::membership::candidates::{choose, nobody};
use crate::control::membership::budget::Copies;
use crate::control::discrepancy::Discrepancy;
use crate::control::membership::full_disk::has_lost_full_member;
use crate::control::limits::SPARE_AFTER;
use crate::control::membership::recovery::{Recovery, Remains};
use crate::state::ShardRecord;

pub(super) fn why(turn: &Turn<'_>, copies: &Copies, shard: ShardId) -> Option<Why> {
    let chain = turn.config.chains.get(&shard)?;
    let record = turn.desired.shard(shard)?;
    let (wanted, in_sync) = (turn.desired.replicas_wanted(), record.in_sync().len());
    let mut why = Why {
        state: format!(
            "epoch {}, {} members of {wanted} wanted, {in_sync} in sync",
            chain.epoch,
            chain.members.len()
        ),
        ..Why::default()
    };
    if chain.phase == ChainPhase::Creating {
        let line = "it is being created: every member has to be in sync first (C4)";
        why.waits_for.push(line.to_owned());
    }
    full_disk::chain(turn, copies, chain, record, &mut why);
    let is_blocked = turn.found.contains(&Discrepancy::Blocked { shard });
    for discrepancy in turn.found.iter().filter(|d| d.shard() == Some(shard)) {
        match discrepancy {
            // No node can join a chain that has no source.
            Discrepancy::Short { .. } if is_blocked => {}
            Discrepancy::Short { .. } => joins(turn, copies, chain, record, discrepancy, &mut why),
            Discrepancy::Blocked { .. } => {
                why.blocked_by.push(told(turn, discrepancy));
                recovery(turn, chain, record, &mut why);
            }
            Discrepancy::RedundantReplica { .. } => {}
            other => why.waits_for.push(told(turn, other)),
        }
    }
    for discrepancy in turn.found {
        if let Discrepancy::SeemsDead { node, .. } = discrepancy
            && chain.position(*node).is_some()
        {
            why.waits_for.push(told(turn, discrepancy));
        }
    }
    for (from, to) in record.moves() {
        let line = format!("node {to} is to take the place of node {from}");
        why.waits_for.push(line);
    }
    if !record.order().is_empty() {
        let order: Vec<String> = record.order().iter().map(ToString::to_string).collect();
        let line = format!("it is to have the order {}", order.join(" > "));
        why.waits_for.push(line);
    }
    if !(why.waits_for.is_empty() && why.blocked_by.is_empty()) {
        switches(turn, &mut why);
    }
    let subject = format!("shard {shard}");
    notes(turn, &mut why, |about| {
        about == subject || about.starts_with(&format!("{subject} "))
    });
    if is_blocked {
        drop_overrides(&mut why);
    }
    Some(why)
}

/// Adds the ways out for a chain without a running member that is in sync.
fn recovery(turn: &Turn<'_>, chain: &ChainConfig, record: &ShardRecord, why: &mut Why) {
    for node in record.in_sync() {
        let line = format!("start node {node}, which was in sync: no data is lost then");
        why.to_do.push(line);
    }
    let recovery = Recovery {
        desired: turn.desired,
        observed: turn.observed,
        chain,
        now: turn.now,
    };
    let Some((node, remains)) = recovery.best() else {
        let line =
            "if the data is lost permanently: start an empty node under a new id, and ask again";
        return why.to_do.push(line.to_owned());
    };
    let loss = match remains {
        Remains::Data(last) => format!("the shard keeps what node {node} has, up to seq {last}"),
        Remains::Empty | Remains::Unknown => "the shard starts empty".to_owned(),
    };
    why.to_do.push(format!(
        "if no disk that was in sync can be brought back: `catena chain recover {} {node} --yes` (data loss: {loss})",
        chain.shard
    ));
}

/// What a chain that lacks a member, or is to lose one, waits for until another one is in.
pub(super) fn joins(
    turn: &Turn<'_>,
    copies: &Copies,
    chain: &ChainConfig,
    record: &ShardRecord,
    short: &Discrepancy,
    why: &mut Why,
) {
    let shard = chain.shard;
    if let Some(learner) = turn.config.learners_of(shard).first() {
        let line = format!(
            "shard {shard}: node {} follows and catches up",
            learner.node
        );
        why.waits_for.push(line);
        return;
    }
    why.waits_for.push(told(turn, short));
    let whole = chain.members.len() >= turn.desired.replicas_wanted();
    let unbounded = copies.clone().without_budget();
    if turn.desired.is_paused(MEMBERSHIP) {
        return;
    }
    if choose(turn, chain, record, &unbounded, true).is_none() {
        let line = nobody(turn, chain, record, &unbounded);
        Why::add(&mut why.blocked_by, format!("shard {shard}: {line}"));
        let line = "start another node, or one that is away";
        Why::add(&mut why.to_do, line.to_owned());
    } else if choose(turn, chain, record, copies, true).is_none() || (whole && !copies.may_move()) {
        Why::add(&mut why.budgets, copies.told());
    } else if !whole && turn.lasting(short) < SPARE_AFTER && !has_lost_full_member(turn, shard) {
        why.waits_for.push(format!(
            "shard {shard}: the lost member has {} s to come back before another node copies everything",
            SPARE_AFTER.as_secs()
        ));
    }
}
