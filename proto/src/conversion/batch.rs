//! Conversion of batches (`kv.proto`). Unary calls and pipes use the same message.

use std::time::Duration;

use super::{ParseError, counted, each, key, value};
use crate::batch::{Batch, Change, ChangeOp, Condition};
use crate::{limits, wire};

/// Parses a requested TTL, where 0 means none.
pub(super) fn ttl(ms: u64) -> Option<Duration> {
    (ms > 0).then(|| Duration::from_millis(ms))
}

/// Encodes a requested TTL. TTLs below one millisecond were rejected earlier.
fn ttl_ms(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

/// Encodes a remaining TTL. Zero is a valid remainder, distinct from no TTL.
pub(super) fn left_ms(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a remaining TTL.
pub(super) fn left(ms: Option<u64>) -> Option<Duration> {
    ms.map(Duration::from_millis)
}

impl From<Batch> for wire::Batch {
    fn from(batch: Batch) -> Self {
        Self {
            conditions: batch.conditions.into_iter().map(Into::into).collect(),
            changes: batch.changes.into_iter().map(Into::into).collect(),
            otherwise: batch.otherwise.into_iter().map(Into::into).collect(),
            reads: batch.reads,
        }
    }
}

impl TryFrom<wire::Batch> for Batch {
    type Error = ParseError;

    fn try_from(from: wire::Batch) -> Result<Self, ParseError> {
        let max = limits::BATCH_OPS_MAX;
        let batch = Self {
            conditions: each(counted("conditions", from.conditions, max)?)?,
            changes: each(counted("changes", from.changes, max)?)?,
            otherwise: each(counted("otherwise", from.otherwise, max)?)?,
            reads: counted("reads", from.reads, max)?
                .into_iter()
                .map(key)
                .collect::<Result<_, _>>()?,
        };
        batch.check()?;
        Ok(batch)
    }
}

impl From<Condition> for wire::BatchCondition {
    fn from(condition: Condition) -> Self {
        Self {
            key: condition.key,
            expect: Some(condition.expect.into()),
        }
    }
}

impl TryFrom<wire::BatchCondition> for Condition {
    type Error = ParseError;

    fn try_from(from: wire::BatchCondition) -> Result<Self, ParseError> {
        let expect = from.expect.ok_or(ParseError::Missing("expect"))?;
        Ok(Self {
            key: key(from.key)?,
            expect: expect.try_into()?,
        })
    }
}

impl From<Change> for wire::BatchChange {
    fn from(change: Change) -> Self {
        use wire::batch_change::Op;
        Self {
            key: change.key,
            op: Some(match change.op {
                ChangeOp::Put { value, ttl } => Op::Put(wire::BatchPut {
                    value,
                    ttl_ms: ttl_ms(ttl),
                }),
                ChangeOp::Delete => Op::Delete(wire::BatchDelete {}),
                ChangeOp::Incr { by } => Op::Increment(by),
                ChangeOp::Append { suffix } => Op::Append(suffix),
                ChangeOp::SetTtl { ttl } => Op::SetTtlMs(ttl_ms(ttl)),
            }),
        }
    }
}

impl TryFrom<wire::BatchChange> for Change {
    type Error = ParseError;

    fn try_from(from: wire::BatchChange) -> Result<Self, ParseError> {
        use wire::batch_change::Op;
        Ok(Self {
            key: key(from.key)?,
            op: match from.op.ok_or(ParseError::Missing("op"))? {
                Op::Put(put) => ChangeOp::Put {
                    value: value("put", put.value)?,
                    ttl: ttl(put.ttl_ms),
                },
                Op::Delete(_) => ChangeOp::Delete,
                Op::Increment(by) => ChangeOp::Incr { by },
                Op::Append(suffix) => ChangeOp::Append {
                    suffix: value("append", suffix)?,
                },
                Op::SetTtlMs(ms) => ChangeOp::SetTtl { ttl: ttl(ms) },
            },
        })
    }
}
