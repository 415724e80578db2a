//! Conversion of the unary write calls and their responses (`kv.proto`).

use std::time::Duration;

use bytes::Bytes;

use super::batch::{bounded_ttl, is_transaction, left, left_ms};
use super::expect::expect;
use super::kv::{header, request};
use super::{ParseError, counted, invalid, key, value};
use crate::batch::{Batch, Change, ChangeOp, Condition};
use crate::call::{BatchCall, SEEN_ALL, WriteCall, WriteResponse};
use crate::ids::{Seq, SessionId, ShardId};
use crate::op::{Expect, Outcome, Row, WriteOp};
use crate::transaction::TransactionCall;
use crate::{limits, markers, wire};

/// A single-key write as the wire request of the matching `Kv` method.
#[derive(Clone, Debug, PartialEq)]
pub enum UnaryWrite {
    /// The request of `Kv.Put`.
    Put(wire::PutRequest),
    /// The request of `Kv.Delete`.
    Delete(wire::DeleteRequest),
    /// The request of `Kv.CompareAndSwap`.
    CompareAndSwap(wire::CompareAndSwapRequest),
    /// The request of `Kv.Increment`.
    Increment(wire::IncrementRequest),
    /// The request of `Kv.Append`.
    Append(wire::AppendRequest),
}

impl From<WriteCall> for UnaryWrite {
    fn from(call: WriteCall) -> Self {
        let header = Some(call.header.into());
        let session = call.request.map(wire::SessionRef::from);
        let key = call.key;
        match call.op {
            WriteOp::Put { value } => Self::Put(wire::PutRequest {
                header,
                session,
                key,
                value,
                ttl_ms: 0,
                previous_wanted: false,
            }),
            WriteOp::Delete => Self::Delete(wire::DeleteRequest {
                header,
                session,
                key,
                previous_wanted: false,
            }),
            WriteOp::Cas { expect, value } => Self::CompareAndSwap(wire::CompareAndSwapRequest {
                header,
                session,
                key,
                value,
                ttl_ms: 0,
                previous_wanted: false,
                expect: Some(expect.into()),
            }),
            WriteOp::Incr { by } => Self::Increment(wire::IncrementRequest {
                header,
                session,
                key,
                by,
            }),
            WriteOp::Append { suffix } => Self::Append(wire::AppendRequest {
                header,
                session,
                key,
                suffix,
            }),
        }
    }
}

fn write_call(
    header_part: Option<wire::RequestHeader>,
    session: Option<wire::SessionRef>,
    key_part: Bytes,
    op: WriteOp,
) -> Result<WriteCall, ParseError> {
    Ok(WriteCall {
        header: header(header_part)?,
        request: request(session)?,
        key: key(key_part)?,
        op,
    })
}

impl TryFrom<wire::PutRequest> for WriteCall {
    type Error = ParseError;

    fn try_from(from: wire::PutRequest) -> Result<Self, ParseError> {
        let value = value("value", from.value)?;
        write_call(from.header, from.session, from.key, WriteOp::Put { value })
    }
}

impl TryFrom<wire::DeleteRequest> for WriteCall {
    type Error = ParseError;

    fn try_from(from: wire::DeleteRequest) -> Result<Self, ParseError> {
        write_call(from.header, from.session, from.key, WriteOp::Delete)
    }
}

impl TryFrom<wire::CompareAndSwapRequest> for WriteCall {
    type Error = ParseError;

    fn try_from(from: wire::CompareAndSwapRequest) -> Result<Self, ParseError> {
        let op = WriteOp::Cas {
            expect: expect(from.expect)?,
            value: value("value", from.value)?,
        };
        write_call(from.header, from.session, from.key, op)
    }
}

impl TryFrom<wire::IncrementRequest> for WriteCall {
    type Error = ParseError;

    fn try_from(from: wire::IncrementRequest) -> Result<Self, ParseError> {
        let op = WriteOp::Incr { by: from.by };
        write_call(from.header, from.session, from.key, op)
    }
}

impl TryFrom<wire::AppendRequest> for WriteCall {
    type Error = ParseError;

    fn try_from(from: wire::AppendRequest) -> Result<Self, ParseError> {
        let suffix = value("suffix", from.suffix)?;
        write_call(
            from.header,
            from.session,
            from.key,
            WriteOp::Append { suffix },
        )
    }
}

/// A parsed unary write. A write that sets a TTL or returns the previous row becomes a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOrBatch {
    /// A plain write to one key.
    Write(WriteCall),
    /// A batch, or a single write with options.
    Batch(BatchCall),
    /// A batch that may span shards.
    Transaction(TransactionCall),
}

/// The options of a unary write that only a batch can express.
#[derive(Clone, Copy)]
struct WriteOptions {
    ttl: Option<Duration>,
    previous_wanted: bool,
}

impl WriteOptions {
    fn new(ttl_ms: u64, previous_wanted: bool) -> Result<Self, ParseError> {
        Ok(Self {
            ttl: bounded_ttl("ttl_ms", ttl_ms)?,
            previous_wanted,
        })
    }

    /// Applies the options to `call`, converting it to a batch if any is set.
    fn apply_to(self, call: WriteCall) -> Result<WriteOrBatch, ParseError> {
        if self.ttl.is_none() && !self.previous_wanted {
            return Ok(WriteOrBatch::Write(call));
        }
        let WriteCall {
            header,
            request,
            key,
            op,
        } = call;
        let ttl = self.ttl;
        let mut batch = Batch::default();
        if self.previous_wanted {
            batch.reads.push(key.clone());
        }
        let op = match op {
            WriteOp::Put { value } => ChangeOp::Put { value, ttl },
            WriteOp::Cas { expect, value } => {
                let key = key.clone();
                batch.conditions.push(Condition { key, expect });
                ChangeOp::Put { value, ttl }
            }
            WriteOp::Delete => {
                // A retry gets only the stored outcome and no row, so the outcome must show whether
                // the key existed.
                let (key, expect) = (key.clone(), Expect::Present);
                batch.conditions.push(Condition { key, expect });
                ChangeOp::Delete
            }
            WriteOp::Incr { by } => ChangeOp::Incr { by },
            WriteOp::Append { suffix } => ChangeOp::Append { suffix },
        };
        batch.changes.push(Change { key, op });
        batch.check()?;
        Ok(WriteOrBatch::Batch(BatchCall {
            header,
            request,
            batch,
        }))
    }
}

impl TryFrom<wire::PutRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(from: wire::PutRequest) -> Result<Self, ParseError> {
        let options = WriteOptions::new(from.ttl_ms, from.previous_wanted)?;
        options.apply_to(from.try_into()?)
    }
}

impl TryFrom<wire::CompareAndSwapRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(from: wire::CompareAndSwapRequest) -> Result<Self, ParseError> {
        let options = WriteOptions::new(from.ttl_ms, from.previous_wanted)?;
        options.apply_to(from.try_into()?)
    }
}

impl TryFrom<wire::DeleteRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(from: wire::DeleteRequest) -> Result<Self, ParseError> {
        let options = WriteOptions::new(0, from.previous_wanted)?;
        options.apply_to(from.try_into()?)
    }
}

impl TryFrom<wire::IncrementRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(from: wire::IncrementRequest) -> Result<Self, ParseError> {
        from.try_into().map(Self::Write)
    }
}

impl TryFrom<wire::AppendRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(from: wire::AppendRequest) -> Result<Self, ParseError> {
        from.try_into().map(Self::Write)
    }
}

impl From<BatchCall> for wire::BatchRequest {
    fn from(call: BatchCall) -> Self {
        Self {
            header: Some(call.header.into()),
            session: call.request.map(wire::SessionRef::from),
            batch: Some(call.batch.into()),
        }
    }
}

impl TryFrom<wire::BatchRequest> for BatchCall {
    type Error = ParseError;

    fn try_from(from: wire::BatchRequest) -> Result<Self, ParseError> {
        let unset = || {
            let why = "it is not set; send `conditions`, `changes` or `reads` in it";
            invalid("batch", why)
        };
        Ok(Self {
            header: header(from.header)?,
            request: request(from.session)?,
            batch: from.batch.ok_or_else(unset)?.try_into()?,
        })
    }
}

impl TryFrom<wire::BatchRequest> for WriteOrBatch {
    type Error = ParseError;

    fn try_from(mut from: wire::BatchRequest) -> Result<Self, ParseError> {
        let Some(batch) = from.batch.take_if(|batch| is_transaction(batch)) else {
            let call = BatchCall::try_from(from)?;
            if !markers::is_declared(&call.batch) {
                return Ok(Self::Batch(call));
            }
            return Ok(Self::Transaction(TransactionCall {
                header: call.header,
                request: call.request,
                transaction: markers::within_one_shard(call.batch),
            }));
        };
        Ok(Self::Transaction(TransactionCall {
            header: header(from.header)?,
            request: request(from.session)?,
            transaction: batch.try_into()?,
        }))
    }
}

impl From<TransactionCall> for wire::BatchRequest {
    fn from(call: TransactionCall) -> Self {
        Self {
            header: Some(call.header.into()),
            session: call.request.map(wire::SessionRef::from),
            batch: Some(call.transaction.into()),
        }
    }
}

impl From<Outcome> for wire::Outcome {
    fn from(outcome: Outcome) -> Self {
        use wire::OutcomeKind as Kind;
        let mut actual_version = 0;
        let (kind, version, number) = match outcome {
            Outcome::Written { version } => (Kind::Written, version.get(), 0),
            Outcome::Deleted { version, existed } => {
                let kind = if existed {
                    Kind::Deleted
                } else {
                    Kind::NotFound
                };
                (kind, version.get(), 0)
            }
            Outcome::CasFailed { actual } => {
                (Kind::CasFailed, actual.unwrap_or(Seq::ZERO).get(), 0)
            }
            Outcome::ConditionFailed { condition, actual } => {
                let version = actual.unwrap_or(Seq::ZERO).get();
                (Kind::ConditionFailed, version, condition.into())
            }
            Outcome::Otherwise {
                version,
                condition,
                actual,
            } => {
                actual_version = actual.unwrap_or(Seq::ZERO).get();
                (Kind::Otherwise, version.get(), condition.into())
            }
            Outcome::Incremented { version, value } => (Kind::Incremented, version.get(), value),
            Outcome::NotANumber => (Kind::NotANumber, 0, 0),
            Outcome::Overflow => (Kind::Overflow, 0, 0),
            Outcome::ValueTooLarge => (Kind::ValueTooLarge, 0, 0),
            Outcome::SessionOpened { session } => (Kind::SessionOpened, session.get(), 0),
            Outcome::SessionClosed => (Kind::SessionClosed, 0, 0),
            // A turn has its own response.
            Outcome::Granted(_) => (Kind::Unspecified, 0, 0),
        };
        let has_no_position = outcome.version() == Some(Seq::ZERO);
        Self {
            kind: kind.into(),
            version,
            number,
            actual_version,
            seen_seq: if has_no_position { SEEN_ALL } else { 0 },
        }
    }
}

impl TryFrom<wire::Outcome> for Outcome {
    type Error = ParseError;

    fn try_from(from: wire::Outcome) -> Result<Self, ParseError> {
        use wire::OutcomeKind as Kind;
        let version = Seq::new(from.version);
        Ok(match Kind::try_from(from.kind) {
            Ok(Kind::Written) => Self::Written { version },
            Ok(kind @ (Kind::Deleted | Kind::NotFound)) => Self::Deleted {
                version,
                existed: kind == Kind::Deleted,
            },
            Ok(Kind::CasFailed) => Self::CasFailed {
                actual: (version != Seq::ZERO).then_some(version),
            },
            Ok(Kind::ConditionFailed) => Self::ConditionFailed {
                condition: condition(from.number)?,
                actual: (version != Seq::ZERO).then_some(version),
            },
            Ok(Kind::Otherwise) => Self::Otherwise {
                version,
                condition: condition(from.number)?,
                actual: (from.actual_version > 0).then(|| Seq::new(from.actual_version)),
            },
            Ok(Kind::Incremented) => Self::Incremented {
                version,
                value: from.number,
            },
            Ok(Kind::NotANumber) => Self::NotANumber,
            Ok(Kind::Overflow) => Self::Overflow,
            Ok(Kind::ValueTooLarge) => Self::ValueTooLarge,
            Ok(Kind::SessionOpened) => Self::SessionOpened {
                session: SessionId::new(from.version),
            },
            Ok(Kind::SessionClosed) => Self::SessionClosed,
            Ok(Kind::Unspecified) | Err(_) => return Err(ParseError::Missing("outcome.kind")),
        })
    }
}

fn condition(number: i64) -> Result<u16, ParseError> {
    u16::try_from(number).map_err(|_| ParseError::Invalid {
        field: "outcome.number",
        why: format!("{number} is not a valid condition index"),
    })
}

impl From<WriteResponse> for wire::WriteResponse {
    fn from(response: WriteResponse) -> Self {
        let found = response.found.map_or(Vec::new(), <[_]>::into_vec);
        Self {
            shard_id: response.shard.get(),
            outcome: Some(response.outcome.into()),
            found: found.into_iter().map(found_row).collect(),
        }
    }
}

pub(super) fn found_row(row: Option<Row>) -> wire::FoundRow {
    match row {
        None => wire::FoundRow::default(),
        Some(row) => wire::FoundRow {
            found: true,
            value: row.value,
            version: row.version.get(),
            ttl_ms: left_ms(row.ttl),
        },
    }
}

pub(super) fn parse_found_row(from: wire::FoundRow) -> Result<Option<Row>, ParseError> {
    let row = Row {
        value: value("found.value", from.value)?,
        version: Seq::new(from.version),
        ttl: left(from.ttl_ms),
    };
    Ok(from.found.then_some(row))
}

impl TryFrom<wire::WriteResponse> for WriteResponse {
    type Error = ParseError;

    fn try_from(from: wire::WriteResponse) -> Result<Self, ParseError> {
        Ok(Self {
            shard: ShardId::new(from.shard_id),
            outcome: from
                .outcome
                .ok_or(ParseError::Missing("outcome"))?
                .try_into()?,
            found: match counted("found", from.found, limits::LARGE_BATCH_OPS_MAX)? {
                rows if rows.is_empty() => None,
                rows => Some(
                    rows.into_iter()
                        .map(parse_found_row)
                        .collect::<Result<_, _>>()?,
                ),
            },
        })
    }
}
