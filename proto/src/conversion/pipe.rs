//! Conversion of the calls and responses on a pipe, through the generated types (`kv.proto`).

use std::time::Duration;

use bytes::Bytes;

use super::batch::{command, left, left_ms};
use super::expect::expect;
use super::kv::{bound, request, stale_bound};
use super::{ParseError, invalid, key, one_of, value};
use crate::call::{Call, CallBody, CallId, CallResponse, Freshness, Header, ScanCall};
use crate::config::KeyRange;
use crate::errors::Refusal;
use crate::ids::{Epoch, Seq, SessionId, ShardId};
use crate::limits::SHORT_SCAN_ROWS_MAX;
use crate::op::{Command, Outcome, Row, WriteOp};
use crate::turn::GrantRequest;
use crate::wire;

impl From<Call> for wire::Request {
    fn from(call: Call) -> Self {
        use wire::request::Op;
        let mut key_part = Bytes::new();
        let mut session = None;
        let op = match call.body {
            CallBody::Get { key, stale } => {
                key_part = key;
                Op::Get(wire::PipeGet {
                    stale: stale.map(wire::Stale::from),
                })
            }
            CallBody::Scan(scan) => {
                key_part = scan.range.start;
                Op::Scan(wire::PipeScan {
                    end_key: scan.range.end,
                    limit: scan
                        .limit
                        .map_or(0, |rows| rows.try_into().unwrap_or(u32::MAX)),
                    reverse: scan.reverse,
                    stale: scan.stale.map(wire::Stale::from),
                    keys_only: scan.keys_only,
                })
            }
            CallBody::Command { request, command } => {
                session = request.map(wire::SessionRef::from);
                match command {
                    Command::Write { key, op } => {
                        key_part = key;
                        write_op(op)
                    }
                    Command::Batch(batch) => Op::Batch(Box::new(batch.into())),
                    Command::Transaction(transaction) => Op::Batch(Box::new(transaction.into())),
                    Command::OpenSession => Op::OpenSession(wire::PipeOpenSession {}),
                    Command::CloseSession(id) => Op::CloseSession(id.get()),
                    Command::Turn(turn) => Op::Turn(Box::new(turn.into())),
                    // A pipe has no such operations, and a node refuses a request without one.
                    Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_) => {
                        return Self::default();
                    }
                }
            }
        };
        Self {
            id: call.id.get(),
            shard_id: call.shard.get(),
            epoch: call.epoch.unwrap_or(Epoch::ZERO).get(),
            timeout_ms: call.timeout.map_or(0, timeout_ms),
            session,
            key: key_part,
            op: Some(op),
        }
    }
}

/// Converts to whole milliseconds, at least one, because zero selects the node's default.
fn timeout_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis())
        .unwrap_or(u32::MAX)
        .max(1)
}

fn write_op(op: WriteOp) -> wire::request::Op {
    use wire::request::Op;
    match op {
        WriteOp::Put { value } => Op::Put(value),
        WriteOp::Delete => Op::Delete(wire::PipeDelete {}),
        WriteOp::Cas { expect, value } => Op::Cas(Box::new(wire::PipeCas {
            expect: Some(expect.into()),
            value,
        })),
        WriteOp::Incr { by } => Op::Increment(by),
        WriteOp::Append { suffix } => Op::Append(suffix),
    }
}

impl TryFrom<wire::Request> for Call {
    type Error = ParseError;

    fn try_from(from: wire::Request) -> Result<Self, ParseError> {
        use wire::request::Op;
        let members = "`get`, `put`, `delete`, `cas`, `increment`, `append`, `open_session`, \
                       `close_session`, `batch`, `scan` or `turn`";
        let op = one_of("op", from.op, members)?;
        let body = match op {
            Op::Get(get) => CallBody::Get {
                key: key(from.key)?,
                stale: stale_bound(get.stale),
            },
            Op::Scan(scan) => CallBody::Scan(Box::new(parse_scan(from.key, scan)?)),
            Op::OpenSession(_) => CallBody::Command {
                request: None,
                command: Command::OpenSession,
            },
            Op::CloseSession(id) => CallBody::Command {
                request: None,
                command: Command::CloseSession(SessionId::new(id)),
            },
            Op::Turn(turn) => {
                let (_, turn) = <(Header, GrantRequest)>::try_from(*turn)?;
                CallBody::Command {
                    request: None,
                    command: Command::Turn(turn),
                }
            }
            Op::Batch(batch) => CallBody::Command {
                request: request(from.session)?,
                command: command(*batch)?,
            },
            op => CallBody::Command {
                request: request(from.session)?,
                command: Command::Write {
                    key: key(from.key)?,
                    op: parse_write_op(op)?,
                },
            },
        };
        Ok(Self {
            id: CallId::new(from.id),
            shard: ShardId::new(from.shard_id),
            epoch: (from.epoch > 0).then(|| Epoch::new(from.epoch)),
            timeout: (from.timeout_ms > 0).then(|| Duration::from_millis(from.timeout_ms.into())),
            body,
        })
    }
}

fn parse_scan(start: Bytes, scan: wire::PipeScan) -> Result<ScanCall, ParseError> {
    let limit = u64::from(scan.limit);
    if !(1..=SHORT_SCAN_ROWS_MAX).contains(&limit) {
        let fix = format!("a scan on a pipe has 1 to {SHORT_SCAN_ROWS_MAX} rows, so use `Kv.Scan`");
        return Err(invalid("limit", format!("it is {limit}; {fix}")));
    }
    Ok(ScanCall {
        header: Header::default(),
        range: KeyRange {
            start: bound("key", start)?,
            end: scan.end_key.map(|end| bound("end_key", end)).transpose()?,
        },
        limit: Some(limit),
        reverse: scan.reverse,
        stale: stale_bound(scan.stale),
        keys_only: scan.keys_only,
        one_moment: false,
    })
}

fn parse_write_op(op: wire::request::Op) -> Result<WriteOp, ParseError> {
    use wire::request::Op;
    Ok(match op {
        Op::Put(new) => WriteOp::Put {
            value: value("put", new)?,
        },
        Op::Delete(_) => WriteOp::Delete,
        Op::Cas(cas) => WriteOp::Cas {
            expect: expect(cas.expect)?,
            value: value("value", cas.value)?,
        },
        Op::Increment(by) => WriteOp::Incr { by },
        Op::Append(suffix) => WriteOp::Append {
            suffix: value("append", suffix)?,
        },
        Op::Get(_)
        | Op::OpenSession(_)
        | Op::CloseSession(_)
        | Op::Batch(_)
        | Op::Scan(_)
        | Op::Turn(_) => {
            return Err(ParseError::Missing("op"));
        }
    })
}

/// Converts the response to request `id` to its wire type.
#[must_use]
pub fn response(id: CallId, response: CallResponse) -> wire::Response {
    use wire::response::Result as Wire;
    let result = match response {
        CallResponse::Row { row, freshness } => Wire::Row(wire::PipeRow {
            value: row.value,
            version: row.version.get(),
            ttl_ms: left_ms(row.ttl),
            applied_seq: freshness.applied.get(),
            lag_ms: freshness.lag_ms,
        }),
        CallResponse::Absent { freshness } => Wire::Absent(wire::PipeAbsent {
            applied_seq: freshness.applied.get(),
            lag_ms: freshness.lag_ms,
        }),
        CallResponse::Outcome(outcome) => Wire::Outcome(outcome.into()),
        CallResponse::Refused(refusal) => Wire::Error(Box::new((&refusal).into())),
        CallResponse::Page(page) => Wire::Page((*page).into()),
        CallResponse::Turn(granted) => Wire::Turn(Box::new((*granted).into())),
    };
    wire::Response {
        id: id.get(),
        result: Some(result),
    }
}

/// Parses the result of a response.
///
/// # Errors
/// The result exceeds a limit or is of an unknown kind. The request may then have been executed.
pub fn parse_response(result: Option<wire::response::Result>) -> Result<CallResponse, ParseError> {
    use wire::response::Result as Wire;
    Ok(match result.ok_or(ParseError::Missing("result"))? {
        Wire::Row(row) => CallResponse::Row {
            freshness: Freshness {
                applied: Seq::new(row.applied_seq),
                lag_ms: row.lag_ms,
            },
            row: Row {
                value: value("value", row.value)?,
                version: Seq::new(row.version),
                ttl: left(row.ttl_ms),
            },
        },
        Wire::Absent(absent) => CallResponse::Absent {
            freshness: Freshness {
                applied: Seq::new(absent.applied_seq),
                lag_ms: absent.lag_ms,
            },
        },
        Wire::Outcome(outcome) => CallResponse::Outcome(Outcome::try_from(outcome)?),
        Wire::Error(error) => CallResponse::Refused(Refusal::from(*error)),
        Wire::Page(page) => CallResponse::Page(Box::new(page.try_into()?)),
        Wire::Turn(granted) => CallResponse::Turn(Box::new((*granted).try_into()?)),
    })
}
