//! Why a chain is as it is.

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::ShardId;

use super::{Why, full_disk, notes, switches, told};
use crate::control::act::{MEMBERSHIP, Turn};
use crate::control::candidates::{choose, nobody};
use crate::control::copies::Copies;
use crate::control::discrepancy::Discrepancy;
use crate::control::full_disk::has_lost_full_member;
use crate::control::limits::SPARE_AFTER;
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
    for discrepancy in turn.found.iter().filter(|d| d.shard() == Some(shard)) {
        match discrepancy {
            Discrepancy::Short { .. } => joins(turn, copies, chain, record, discrepancy, &mut why),
            Discrepancy::Blocked { .. } => {
                why.blocked_by.push(told(turn, discrepancy));
                why.to_do.push(format!(
                    "start a node that was in sync; if all of them are lost for good: `catena chain recover {shard} NODE` (data loss)"
                ));
            }
            Discrepancy::RedundantReplica { .. } => {}
            other => why.waits_for.push(told(turn, other)),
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
    Some(why)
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
