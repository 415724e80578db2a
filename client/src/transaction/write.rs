//! The buffered write of one key. A batch changes each key once, so later writes are combined with
//! earlier ones. It does no I/O.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::ChangeOp;
use catena_proto::counter;

use crate::{Cause, Error, Seq, ShardId, Value};

/// The combined effect of a run's writes to one key.
#[derive(Clone, Debug)]
pub(super) enum Write {
    Delete,
    Put(Bytes, Option<Duration>),
    PutKeepingTtl(Bytes),
    Increment(i64),
}

impl Write {
    /// Returns the effect of `earlier`, followed by a put that keeps the TTL.
    pub(super) fn keeping_ttl(earlier: Option<&Self>, value: Bytes) -> Self {
        match earlier {
            Some(Self::Delete) => Self::Put(value, None),
            Some(Self::Put(_, ttl)) => Self::Put(value, *ttl),
            Some(Self::PutKeepingTtl(_) | Self::Increment(_)) | None => Self::PutKeepingTtl(value),
        }
    }

    /// Returns the effect of `earlier`, followed by an increment.
    pub(super) fn incremented(earlier: Option<&Self>, by: i64) -> Result<Self, Error> {
        let value = match earlier {
            None => return Ok(Self::Increment(by)),
            Some(Self::Increment(first)) => return add(*first, by).map(Self::Increment),
            Some(Self::Delete) => None,
            Some(Self::Put(value, _) | Self::PutKeepingTtl(value)) => Some(value),
        };
        Ok(Self::keeping_ttl(earlier, sum(value, by)?))
    }

    /// Returns true if the resulting row depends on the stored one.
    pub(super) const fn needs_stored(&self) -> bool {
        matches!(self, Self::PutKeepingTtl(_) | Self::Increment(_))
    }

    /// Returns the row that results from the `stored` one. It has neither a version nor a shard.
    pub(super) fn apply(&self, stored: Option<&Value>) -> Result<Option<Value>, Error> {
        let kept = stored.and_then(|row| row.ttl);
        let (value, ttl) = match self {
            Self::Delete => return Ok(None),
            Self::Put(value, ttl) => (value.clone(), *ttl),
            Self::PutKeepingTtl(value) => (value.clone(), kept),
            Self::Increment(by) => (sum(stored.map(|row| &row.value), *by)?, kept),
        };
        Ok(Some(Value {
            value,
            version: Seq::ZERO,
            shard: ShardId::ZERO,
            ttl,
            freshness: None,
        }))
    }

    pub(super) fn into_change(self) -> ChangeOp {
        match self {
            Self::Delete => ChangeOp::Delete,
            Self::Put(value, ttl) => ChangeOp::Put { value, ttl },
            Self::PutKeepingTtl(value) => ChangeOp::PutKeepingTtl { value },
            Self::Increment(by) => ChangeOp::Incr { by },
        }
    }
}

/// Returns a counter's value after an increment.
fn sum(value: Option<&Bytes>, by: i64) -> Result<Bytes, Error> {
    let number = value.map_or(Some(0), |value| counter::parse(value));
    let number = number.ok_or(Error::Failed(Cause::NotANumber))?;
    Ok(add(number, by)?.to_string().into())
}

fn add(number: i64, by: i64) -> Result<i64, Error> {
    number.checked_add(by).ok_or(Error::Failed(Cause::Overflow))
}
