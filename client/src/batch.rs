//! Batches as programs build them, and writes with a time to live, which are batches of one.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::{self, Change, ChangeOp, Condition};
use catena_proto::call::WriteResponse;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::op::{Expect, Outcome, Row};

use crate::client::{unexpected, written};
use crate::response::{Previous, Swap, Value, Written};
use crate::{Cause, Client, Error};

/// Conditions and changes that are decided at once: if every condition holds, every change is made, or else none.
///
/// All keys must lie in one shard, and each is changed once at most. What it [reads](Batch::read) is of the moment before
/// its changes.
///
/// ```no_run
/// # async fn example(client: catena_client::Client) -> Result<(), catena_client::Error> {
/// use catena_client::{Batch, BatchOutcome, Expect};
///
/// let transfer = Batch::new()
///     .expect("account/alice", Expect::Value("100".into()))
///     .increment("account/alice", -30)
///     .increment("account/bob", 30);
/// match client.batch(transfer).await?.done {
///     BatchDone::Written(done) => println!("both accounts have version {}", done.version),
///     BatchDone::Otherwise { .. } | BatchDone::Mismatch { .. } => println!("somebody was faster"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub(crate) inner: batch::Batch,
    /// Further changes are for the other case.
    otherwise: bool,
}

/// What a batch is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchResponse {
    /// What was done.
    pub done: BatchOutcome,
    /// The rows that it read, in order. `None` if it read none, and in a rare case: an earlier try was executed and its
    /// answer lost. What it did is known then, what it read is not.
    pub rows: Option<Vec<Option<Value>>>,
}

/// A batch was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// Every change was made; all keys that were written have this version.
    Written(Written),
    /// A condition did not hold, and the changes behind [`Batch::otherwise`] were made.
    Otherwise {
        /// The version of all keys that were written.
        written: Written,
        /// The first condition that did not hold, counted from 0.
        condition: usize,
        /// Its key's version; `None` when it does not exist.
        actual: Option<Seq>,
    },
    /// A condition did not hold; nothing was changed.
    Mismatch {
        /// The first one that did not, counted from 0.
        condition: usize,
        /// Its key's version; `None` when it does not exist.
        actual: Option<Seq>,
        /// The shard that was asked.
        shard: ShardId,
    },
}

impl Batch {
    /// One without conditions and changes; it needs some.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// With a condition, which is one of the whole batch wherever it stands; a key may have several.
    #[must_use]
    pub fn expect(mut self, key: impl Into<Bytes>, expect: Expect) -> Self {
        let key = key.into();
        self.inner.conditions.push(Condition { key, expect });
        self
    }

    /// Tells what a key held before the changes, whether the conditions hold or not.
    #[must_use]
    pub fn read(mut self, key: impl Into<Bytes>) -> Self {
        self.inner.reads.push(key.into());
        self
    }

    /// The changes that follow are made if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self) -> Self {
        self.otherwise = true;
        self
    }

    /// Sets a key's value; the key lives for ever.
    #[must_use]
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let value = value.into();
        self.change(key, ChangeOp::Put { value, ttl: None })
    }

    /// Sets a key's value for as long as `ttl`.
    #[must_use]
    pub fn put_with_ttl(
        self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        let (value, ttl) = (value.into(), Some(ttl));
        self.change(key, ChangeOp::Put { value, ttl })
    }

    /// Removes a key; a missing one is no error.
    #[must_use]
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.change(key, ChangeOp::Delete)
    }

    /// Adds to a decimal 64-bit integer; a missing key counts as 0.
    #[must_use]
    pub fn increment(self, key: impl Into<Bytes>, by: i64) -> Self {
        self.change(key, ChangeOp::Incr { by })
    }

    /// Appends to a value; a missing key counts as empty.
    #[must_use]
    pub fn append(self, key: impl Into<Bytes>, suffix: impl Into<Bytes>) -> Self {
        let suffix = suffix.into();
        self.change(key, ChangeOp::Append { suffix })
    }

    /// Leaves the value and lets the key live for `ttl` from now on, or for ever; a missing key stays missing.
    #[must_use]
    pub fn set_ttl(self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        self.change(key, ChangeOp::SetTtl { ttl })
    }

    /// Its conditions, as they are counted in [`BatchOutcome::Mismatch`].
    pub fn conditions(&self) -> impl Iterator<Item = (&Bytes, &Expect)> {
        self.inner.conditions.iter().map(|c| (&c.key, &c.expect))
    }

    /// Whether it reads and changes nothing, whatever its conditions.
    pub fn is_read_only(&self) -> bool {
        self.inner.changes.is_empty() && self.inner.otherwise.is_empty()
    }

    /// The keys to which it adds. [`Cause::NotANumber`] and [`Cause::Overflow`] are about one of them.
    pub fn counters(&self) -> impl Iterator<Item = &Bytes> {
        let changes = self.inner.changes.iter().chain(&self.inner.otherwise);
        changes
            .filter(|change| matches!(change.op, ChangeOp::Incr { .. }))
            .map(|change| &change.key)
    }

    fn change(mut self, key: impl Into<Bytes>, op: ChangeOp) -> Self {
        let key = key.into();
        let changes = match self.otherwise {
            true => &mut self.inner.otherwise,
            false => &mut self.inner.changes,
        };
        changes.push(Change { key, op });
        self
    }
}

impl Client {
    /// Makes every change of the batch if every condition holds, or else none.
    ///
    /// # Errors
    /// See [`Error`]; a condition that does not hold is [`BatchOutcome::Mismatch`], no error.
    /// [`Cause::CrossShard`](crate::Cause::CrossShard) when the keys lie in several shards, and the causes of
    /// `increment` and `append`: nothing was changed.
    pub async fn batch(&self, batch: Batch) -> Result<BatchResponse, Error> {
        let has_else = !batch.inner.otherwise.is_empty();
        let WriteResponse {
            shard,
            outcome,
            found,
        } = self.shared().batch(batch.inner).await?;
        let done = match outcome {
            // A node of 0.1 does not know of other changes, and has done nothing.
            Outcome::ConditionFailed { .. } if has_else => {
                let why = "batches with other changes need catena 0.2 on every node and master";
                return Err(Error::Failed(Cause::NotReady(why.into())));
            }
            Outcome::ConditionFailed { condition, actual } => BatchOutcome::Mismatch {
                condition: condition.into(),
                actual,
                shard,
            },
            Outcome::Otherwise {
                version,
                condition,
                actual,
            } => BatchOutcome::Otherwise {
                written: Written { version, shard },
                condition: condition.into(),
                actual,
            },
            outcome => BatchOutcome::Written(written(shard, outcome)?),
        };
        let value = |row: Row| Value {
            value: row.value,
            version: row.version,
            ttl: row.ttl,
            shard,
            freshness: None,
        };
        let rows = found.map(|rows| rows.into_iter().map(|row| row.map(value)).collect());
        Ok(BatchResponse { done, rows })
    }

    /// Sets a key's value, for as long as `ttl` if there is one, and tells what it held before.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn replace(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<(Written, Previous), Error> {
        let (key, value) = (key.into(), value.into());
        let batch = Batch::new().read(key.clone());
        let answer = self.batch(batch.change(key, ChangeOp::Put { value, ttl }));
        answer.await?.with_previous()
    }

    /// Removes a key, and tells what it held. The `seq` is that of the removal, or of the look if there was no such key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn take(&self, key: impl Into<Bytes>) -> Result<(Written, Previous), Error> {
        let key = key.into();
        let answer = self.batch(Batch::new().read(key.clone()).delete(key));
        answer.await?.with_previous()
    }

    /// Sets a key's value for as long as `ttl`. Then the key is gone: never earlier, and soon after.
    ///
    /// Time counts while the chain has a head. A later `put` or `compare_and_swap` without a time to live ends
    /// it; `increment` and `append` leave it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Written, Error> {
        let batch = Batch::new().put_with_ttl(key, value, ttl);
        self.batch(batch).await?.written()
    }

    /// Sets a key's value for as long as `ttl` if `expect` holds: a lock that lets go by itself.
    ///
    /// # Errors
    /// See [`Error`]; a condition that does not hold is [`Swap::Mismatch`], no error.
    pub async fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Swap, Error> {
        let key = key.into();
        let batch = Batch::new().expect(key.clone(), expect);
        let answer = self.batch(batch.put_with_ttl(key, value, ttl)).await?;
        Ok(match answer.done {
            BatchOutcome::Mismatch { actual, shard, .. } => Swap::Mismatch { actual, shard },
            _ => Swap::Swapped(answer.written()?),
        })
    }

    /// Leaves a key's value and lets it live for `ttl` from now on, or for ever; `None` when there is no such key.
    ///
    /// It is a write: the key has a new version afterwards.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn set_ttl(
        &self,
        key: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<Option<Written>, Error> {
        let key = key.into();
        let batch = Batch::new().expect(key.clone(), Expect::Present);
        let answer = self.batch(batch.set_ttl(key, ttl)).await?;
        Ok(match answer.done {
            BatchOutcome::Mismatch { .. } => None,
            _ => Some(answer.written()?),
        })
    }
}

impl BatchResponse {
    /// Of a batch without conditions: one that failed is no answer to it.
    fn written(&self) -> Result<Written, Error> {
        match self.done {
            BatchOutcome::Written(done) => Ok(done),
            BatchOutcome::Otherwise { .. } | BatchOutcome::Mismatch { .. } => {
                Err(unexpected(Outcome::ConditionFailed {
                    condition: 0,
                    actual: None,
                }))
            }
        }
    }

    /// Of a batch that reads one row.
    fn with_previous(mut self) -> Result<(Written, Previous), Error> {
        let done = self.written()?;
        let row = self.rows.as_mut().and_then(Vec::pop);
        Ok((done, row.map_or(Previous::Lost, Previous::Known)))
    }
}
