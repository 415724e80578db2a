//! Conversion of the messages between the heads of a transaction's shards (`transaction.proto`).

use std::time::Duration;

use super::kv::bound;
use super::transaction_record::{
    attempt_in, attempt_out, position_in, position_out, span_in, span_out, verdict_in, verdict_out,
};
use super::write::{found_row, parse_found_row};
use super::{ParseError, counted, invalid};
use crate::ids::{NodeId, Seq, ShardId};
use crate::transaction::{
    BranchResult, FailedCondition, PreparePart, Prepared, TransactionBody, TransactionMessage, Vote,
};
use crate::wire::transaction_message::Body as Wire;
use crate::wire::{PartRefusal, part_vote};
use crate::{limits, wire};

pub(super) fn message_out(message: TransactionMessage) -> wire::TransactionMessage {
    let body = match message.body {
        TransactionBody::Prepare(prepare) => Wire::Prepare(wire::PreparePart {
            attempt: attempt_out(prepare.attempt),
            home_key: prepare.home,
            part_no: prepare.part_no.into(),
            part: Some(prepare.part.into()),
            age_us: prepare
                .age
                .map(|age| u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
            stops_at_failure: prepare.stops_at_failure,
        }),
        TransactionBody::Vote {
            attempt,
            part_no,
            vote,
        } => Wire::Vote(wire::PartVote {
            attempt: attempt_out(attempt),
            part_no: part_no.into(),
            vote: Some(vote_out(vote)),
        }),
        TransactionBody::Resolve { attempt, verdict } => {
            Wire::Resolve(verdict_out(attempt, verdict))
        }
        TransactionBody::Resolved {
            attempt,
            range,
            position,
        } => Wire::Resolved(wire::AttemptResolved {
            attempt: attempt_out(attempt),
            range: span_out(range),
            position: position_out(position),
        }),
        TransactionBody::Query { attempt, home } => Wire::Query(wire::AttemptQuery {
            attempt: attempt_out(attempt),
            home_key: home,
        }),
        TransactionBody::Pause { id, range } => Wire::Pause(wire::PauseWrites {
            id,
            range: span_out(range),
        }),
        TransactionBody::Paused(id) => Wire::Paused(id),
        TransactionBody::Resume(id) => Wire::Resume(id),
        TransactionBody::Locate(key) => Wire::Locate(key),
        TransactionBody::Route(chain) => Wire::Route((&chain).into()),
    };
    wire::TransactionMessage {
        sender_shard_id: message.sender.get(),
        body: Some(body),
    }
}

pub(super) fn message_in(from: wire::TransactionMessage) -> Result<TransactionMessage, ParseError> {
    let body = match from.body.ok_or(ParseError::Missing("body"))? {
        Wire::Prepare(prepare) => TransactionBody::Prepare(PreparePart {
            attempt: attempt_in(prepare.attempt)?,
            home: bound("home_key", prepare.home_key)?,
            part_no: index("part_no", prepare.part_no)?,
            part: super::batch::part(prepare.part.ok_or(ParseError::Missing("part"))?)?,
            age: prepare.age_us.map(Duration::from_micros),
            stops_at_failure: prepare.stops_at_failure,
        }),
        Wire::Vote(vote) => TransactionBody::Vote {
            attempt: attempt_in(vote.attempt)?,
            part_no: index("part_no", vote.part_no)?,
            vote: vote_in(vote.vote.ok_or(ParseError::Missing("vote"))?)?,
        },
        Wire::Resolve(resolve) => TransactionBody::Resolve {
            attempt: attempt_in(resolve.attempt)?,
            verdict: verdict_in(resolve)?,
        },
        Wire::Resolved(resolved) => TransactionBody::Resolved {
            attempt: attempt_in(resolved.attempt)?,
            range: span_in(resolved.range)?,
            position: position_in(resolved.position)?,
        },
        Wire::Query(query) => TransactionBody::Query {
            attempt: attempt_in(query.attempt)?,
            home: bound("home_key", query.home_key)?,
        },
        Wire::Pause(pause) => TransactionBody::Pause {
            id: pause.id,
            range: span_in(pause.range)?,
        },
        Wire::Paused(id) => TransactionBody::Paused(id),
        Wire::Resume(id) => TransactionBody::Resume(id),
        Wire::Locate(key) => TransactionBody::Locate(bound("locate", key)?),
        Wire::Route(chain) => TransactionBody::Route(chain.try_into()?),
    };
    let sender = ShardId::new(from.sender_shard_id);
    Ok(TransactionMessage { sender, body })
}

fn vote_out(vote: Vote) -> part_vote::Vote {
    let refusal = match vote {
        Vote::Prepared(prepared) => {
            let [changes, otherwise] = prepared.branches.map(branch_out);
            return part_vote::Vote::Prepared(wire::PartPrepared {
                position: position_out(prepared.position),
                found: prepared.found.into_iter().map(found_row).collect(),
                failed: prepared.failed.map(failed_out),
                changes: Some(changes),
                otherwise: Some(otherwise),
            });
        }
        Vote::Failed(failed) => return part_vote::Vote::Failed(failed_out(failed)),
        Vote::DiskFull(node) => return part_vote::Vote::DiskFull(node.get()),
        Vote::LogFull(node) => return part_vote::Vote::LogFull(node.get()),
        Vote::OverQuota(prefix) => return part_vote::Vote::OverQuota(prefix),
        Vote::AwaitsQuota(prefix) => return part_vote::Vote::AwaitsQuota(prefix),
        Vote::Conflict(awaited) => return part_vote::Vote::Conflict(awaited.get()),
        Vote::Stuck { awaited, key } => {
            return part_vote::Vote::Stalled(wire::PartStalled {
                awaited_shard_id: awaited.get(),
                key,
            });
        }
        Vote::Unavailable => PartRefusal::Unavailable,
        Vote::Overloaded => PartRefusal::Overloaded,
        Vote::ReadsTooLarge => PartRefusal::ReadsTooLarge,
        Vote::TooLarge => PartRefusal::TooLarge,
        Vote::Sealed => PartRefusal::Sealed,
    };
    part_vote::Vote::Refused(refusal.into())
}

fn vote_in(from: part_vote::Vote) -> Result<Vote, ParseError> {
    Ok(match from {
        part_vote::Vote::Prepared(prepared) => {
            let found = counted("found", prepared.found, limits::LARGE_BATCH_OPS_MAX)?;
            Vote::Prepared(Prepared {
                position: position_in(prepared.position)?,
                found: found
                    .into_iter()
                    .map(parse_found_row)
                    .collect::<Result<_, _>>()?,
                failed: prepared.failed.map(failed_in).transpose()?,
                branches: [branch_in(prepared.changes)?, branch_in(prepared.otherwise)?],
            })
        }
        part_vote::Vote::Failed(failed) => Vote::Failed(failed_in(failed)?),
        part_vote::Vote::DiskFull(node) => Vote::DiskFull(NodeId::new(node)),
        part_vote::Vote::LogFull(node) => Vote::LogFull(NodeId::new(node)),
        part_vote::Vote::OverQuota(prefix) => Vote::OverQuota(prefix),
        part_vote::Vote::AwaitsQuota(prefix) => Vote::AwaitsQuota(prefix),
        part_vote::Vote::Conflict(awaited) => Vote::Conflict(ShardId::new(awaited)),
        part_vote::Vote::Stalled(stuck) => Vote::Stuck {
            awaited: ShardId::new(stuck.awaited_shard_id),
            key: bound("key", stuck.key)?,
        },
        part_vote::Vote::Refused(refusal) => match PartRefusal::try_from(refusal) {
            Ok(PartRefusal::Overloaded) => Vote::Overloaded,
            Ok(PartRefusal::ReadsTooLarge) => Vote::ReadsTooLarge,
            Ok(PartRefusal::TooLarge) => Vote::TooLarge,
            Ok(PartRefusal::Sealed) => Vote::Sealed,
            // Whatever a later release refuses for, it has locked nothing.
            Ok(PartRefusal::Unavailable | PartRefusal::Unspecified) | Err(_) => Vote::Unavailable,
        },
    })
}

fn branch_out(branch: BranchResult) -> wire::BranchResult {
    let error = match branch {
        BranchResult::Failed(outcome) => Some(outcome.into()),
        BranchResult::NoEffects | BranchResult::HasEffects => None,
    };
    let has_effects = branch == BranchResult::HasEffects;
    wire::BranchResult { has_effects, error }
}

fn branch_in(from: Option<wire::BranchResult>) -> Result<BranchResult, ParseError> {
    let from = from.ok_or(ParseError::Missing("branch"))?;
    Ok(match from.error {
        Some(error) => BranchResult::Failed(error.try_into()?),
        None if from.has_effects => BranchResult::HasEffects,
        None => BranchResult::NoEffects,
    })
}

fn failed_out(failed: FailedCondition) -> wire::FailedCondition {
    wire::FailedCondition {
        no: failed.no.into(),
        version: failed.actual.map_or(0, Seq::get),
    }
}

fn failed_in(from: wire::FailedCondition) -> Result<FailedCondition, ParseError> {
    Ok(FailedCondition {
        no: index("no", from.no)?,
        actual: (from.version > 0).then(|| Seq::new(from.version)),
    })
}

fn index(field: &'static str, number: u32) -> Result<u16, ParseError> {
    u16::try_from(number).map_err(|_| invalid(field, format!("{number} is not a valid index")))
}
