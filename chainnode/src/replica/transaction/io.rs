//! The requests of a replica to its node for transactions, and the responses.
//!
//! A replica knows neither the other shards nor its engine. Its node finds the head of a key,
//! divides a transaction by the routes that it knows, and reads rows. None of that is trusted: a
//! wrong route only fails an attempt.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::message::StateRow;
use catena_proto::op::Command;
use catena_proto::time::Mono;
use catena_proto::transaction::{PreparePart, TransactionBody, TransactionMessage, Vote};

use super::coordinator::parts::{Divide, DivideError, Part};
use super::queue::Rank;
use crate::replica::{PrereadRows, Refusal};

/// An event of a transaction.
#[derive(Clone, Debug)]
pub enum TransactionInput {
    /// A message from the head of a shard, which may be on this node, or this replica itself.
    Message {
        /// The sender's node.
        from: NodeId,
        /// The message.
        message: TransactionMessage,
    },
    /// The response to [`TransactionOutput::Divide`].
    Divided {
        /// The number of the attempt.
        attempt_no: u64,
        /// The parts in key order.
        parts: Result<Vec<Part>, DivideError>,
    },
    /// The response to [`TransactionOutput::Read`].
    Rows {
        /// The request that waits for the rows.
        waiter: Rank,
        /// The rows, or the reason to refuse that request.
        rows: Result<Rows, Refusal>,
    },
}

/// A request to the replica's node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionOutput {
    /// Sends a message to the head of the shard that holds `key`.
    Send {
        /// Any key of the receiving shard.
        key: Bytes,
        /// The message.
        body: TransactionBody,
    },
    /// Sends a response.
    Respond {
        /// The sender of the request.
        to: Sender,
        /// The message.
        body: TransactionBody,
    },
    /// Asks peers for the route of a key, because the known one may be outdated.
    Locate(Bytes),
    /// Divides a transaction among its shards.
    Divide(Divide),
    /// Reads rows from the engine.
    Read(Box<RowRead>),
}

/// The replica that has sent a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
}

impl Sender {
    pub(super) const fn respond(self, body: TransactionBody) -> TransactionOutput {
        TransactionOutput::Respond { to: self, body }
    }

    pub(super) const fn vote(self, prepare: &PreparePart, vote: Vote) -> TransactionOutput {
        self.respond(TransactionBody::Vote {
            attempt: prepare.attempt,
            part_no: prepare.part_no,
            vote,
        })
    }
}

impl From<&Refusal> for Vote {
    fn from(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Locked { awaited, .. } => Self::Conflict(*awaited),
            Refusal::Overloaded { .. } => Self::Overloaded,
            Refusal::LogFull { node } => Self::LogFull(*node),
            Refusal::ReadOnly { node } => Self::DiskFull(*node),
            Refusal::OverQuota { prefix } => Self::OverQuota(prefix.clone()),
            Refusal::AwaitsQuota { prefix } => Self::AwaitsQuota(prefix.clone()),
            Refusal::Sealed => Self::Sealed,
            Refusal::ReadsTooLarge => Self::ReadsTooLarge,
            Refusal::PartTooLarge { .. } => Self::TooLarge,
            _ => Self::Unavailable,
        }
    }
}

/// A read of the engine for a request that is first in line for its locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRead {
    pub(super) waiter: Rank,
    pub(super) command: Command,
    /// The ranges of conditions, each with the keys that do not count in it.
    pub(super) ranges: Vec<(KeyRange, BTreeSet<Bytes>)>,
    /// The applied position when the read was requested.
    pub(super) as_of: Seq,
    pub(super) full_value_max: usize,
    /// The time after which no request waits for the rows.
    pub(crate) deadline: Mono,
}

/// The result of a [`RowRead`].
#[derive(Clone, Debug)]
pub struct Rows {
    pub(super) as_of: Seq,
    pub(super) preread: Option<PrereadRows>,
    /// For each range, a stored key that counts.
    pub(super) other_keys: Vec<Option<Bytes>>,
}

impl Rows {
    /// Returns the size of the values, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.preread.as_ref().map_or(0, PrereadRows::bytes)
    }
}

impl RowRead {
    /// Returns true if the read is too long for an async worker, even from memory.
    pub(crate) fn is_long(&self) -> bool {
        let batch = catena_proto::transaction::batch_of(&self.command);
        let is_large =
            batch.is_some_and(|batch| batch.count() > catena_proto::limits::BATCH_OPS_MAX);
        is_large || !self.ranges.is_empty()
    }

    /// Reads the rows. `get` returns a stored row, and `find` any stored key of a range that is not
    /// in the given set.
    pub(crate) fn run<E: From<Refusal>>(
        &self,
        get: impl FnMut(&Bytes) -> Result<Option<StateRow>, E>,
        mut find: impl FnMut(&KeyRange, &BTreeSet<Bytes>) -> Result<Option<Bytes>, E>,
    ) -> Result<Rows, E> {
        let other_keys = self
            .ranges
            .iter()
            .map(|(range, ignored)| find(range, ignored));
        Ok(Rows {
            as_of: self.as_of,
            other_keys: other_keys.collect::<Result<_, _>>()?,
            preread: PrereadRows::read(&self.command, self.as_of, self.full_value_max, get)?,
        })
    }

    pub(crate) const fn response(&self, rows: Result<Rows, Refusal>) -> TransactionInput {
        let waiter = self.waiter;
        TransactionInput::Rows { waiter, rows }
    }
}
