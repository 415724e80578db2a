//! Client operations and their outcomes.

use std::time::Duration;

use bytes::Bytes;

use crate::batch::Batch;
use crate::ids::{RequestNo, Seq, SessionId, SlotNo};
use crate::restore::{Mirror, Raise, RestoredRow};
use crate::transaction::Transaction;
use crate::turn::{GrantRequest, Token};

/// A condition on a key, in a compare-and-swap or a batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Expect {
    /// The key has this version.
    Version(Seq),
    /// The key has this value.
    Value(Bytes),
    /// The key does not exist.
    Absent,
    /// The key exists, with any value.
    Present,
}

/// A write operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WriteOp {
    /// Sets the value.
    Put {
        /// The new value.
        value: Bytes,
    },
    /// Deletes the key. A missing key is not an error.
    Delete,
    /// Sets the value if the condition holds.
    Cas {
        /// The condition.
        expect: Expect,
        /// The new value.
        value: Bytes,
    },
    /// Adds to a decimal 64-bit integer. A missing key counts as 0.
    Incr {
        /// The amount to add; may be negative.
        by: i64,
    },
    /// Appends to the value. A missing key counts as empty.
    Append {
        /// The bytes to append.
        suffix: Bytes,
    },
}

impl WriteOp {
    /// Returns true if the head needs the key's current row to compute the effect.
    #[must_use]
    pub const fn needs_prior(&self) -> bool {
        !matches!(self, Self::Put { .. })
    }
}

/// The unique ID of a write, which ensures that it is executed at most once across retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId {
    /// The client's session in the request's shard.
    pub session: SessionId,
    /// The session slot that the request occupies. A slot has at most one request in flight.
    pub slot: SlotNo,
    /// The request's number, which increases within the slot.
    pub no: RequestNo,
}

/// A request that the head executes. All but a turn change the state, and are logged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// A write to one key.
    Write {
        /// The key.
        key: Bytes,
        /// The operation.
        op: WriteOp,
    },
    /// An atomic batch within one shard.
    Batch(Batch),
    /// An atomic batch that may span shards.
    Transaction(Transaction),
    /// Opens a session; the outcome names its ID.
    OpenSession,
    /// Closes a session and discards its results.
    CloseSession(SessionId),
    /// Skips the log to a position unless it has reached it, so that all later versions are higher
    /// (rule V1).
    RaiseVersions(Raise),
    /// Writes those of the rows whose keys do not exist, with their own versions (rule V2). The
    /// keys strictly ascend.
    LoadRows(Vec<RestoredRow>),
    /// Replaces and deletes rows of a standby (rule V4).
    MirrorRows(Mirror),
    /// Waits for a turn on some keys (rule Q2), or asks for a stamp (Q9).
    Turn(GrantRequest),
}

impl Command {
    /// Returns true if the head needs the current row of any key to compute the effect.
    #[must_use]
    pub fn needs_prior(&self) -> bool {
        match self {
            Self::Write { op, .. } => op.needs_prior(),
            Self::Batch(batch) | Self::Transaction(Transaction { batch, .. }) => {
                batch.keys_read().next().is_some()
            }
            Self::LoadRows(_) => true,
            Self::Turn(turn) => !turn.delivered().is_empty(),
            Self::OpenSession
            | Self::CloseSession(_)
            | Self::RaiseVersions(_)
            | Self::MirrorRows(_) => false,
        }
    }

    /// Returns true if some outcome of the command changes a key.
    #[must_use]
    pub const fn may_change_keys(&self) -> bool {
        match self {
            Self::Write { .. } | Self::LoadRows(_) | Self::MirrorRows(_) => true,
            Self::Batch(batch) | Self::Transaction(Transaction { batch, .. }) => {
                !(batch.changes.is_empty() && batch.otherwise.is_empty())
            }
            Self::OpenSession | Self::CloseSession(_) | Self::RaiseVersions(_) | Self::Turn(_) => {
                false
            }
        }
    }
}

/// The result of a command. It is small, logged with the record, and stored in the session slot for
/// retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The key was written with this version.
    Written {
        /// The log position of the write, which is the new version of the keys that it wrote.
        version: Seq,
    },
    /// The key was deleted, or did not exist.
    Deleted {
        /// The log position of the write, which is the new version of the keys that it wrote.
        version: Seq,
        /// True if the key existed.
        existed: bool,
    },
    /// The condition did not hold; nothing was changed.
    CasFailed {
        /// The key's version, or `None` if it does not exist.
        actual: Option<Seq>,
    },
    /// A condition of a batch did not hold; nothing was changed.
    ConditionFailed {
        /// The zero-based index of the first failed condition.
        condition: u16,
        /// The version of that condition's key, or `None` if it does not exist.
        actual: Option<Seq>,
    },
    /// A condition of a batch did not hold, and its `otherwise` changes were applied.
    Otherwise {
        /// The log position of the write, which is the new version of the keys that it wrote.
        version: Seq,
        /// The zero-based index of the first failed condition.
        condition: u16,
        /// The version of that condition's key, or `None` if it does not exist.
        actual: Option<Seq>,
    },
    /// The counter was changed.
    Incremented {
        /// The log position of the write, which is the new version of the keys that it wrote.
        version: Seq,
        /// The new value.
        value: i64,
    },
    /// The value is not a decimal 64-bit integer; nothing was changed.
    NotANumber,
    /// The sum does not fit 64 bits; nothing was changed.
    Overflow,
    /// The value would exceed its limit; nothing was changed.
    ValueTooLarge,
    /// The session was opened.
    SessionOpened {
        /// The session's ID.
        session: SessionId,
    },
    /// The session was closed.
    SessionClosed,
    /// A turn was granted. This outcome is neither logged nor stored.
    Granted(Token),
}

impl Outcome {
    /// Returns the `seq` of the record that wrote or deleted keys, or `None` for any other outcome.
    #[must_use]
    pub const fn version(&self) -> Option<Seq> {
        match self {
            Self::Written { version }
            | Self::Deleted { version, .. }
            | Self::Incremented { version, .. }
            | Self::Otherwise { version, .. } => Some(*version),
            _ => None,
        }
    }
}

/// The rows that a batch read, in the order of [`Batch::reads`], with `None` for a missing key.
///
/// The outer `None` means that the batch had no reads, or that an earlier attempt executed it:
/// sessions store outcomes but not rows.
pub type Found = Option<Box<[Option<Row>]>>;

/// A row as a read returns it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Row {
    /// The value.
    pub value: Bytes,
    /// The row's version: the log position of the record that wrote it, or the version that a
    /// restore gave it.
    pub version: Seq,
    /// The remaining TTL in whole milliseconds, or `None` if the key never expires.
    pub ttl: Option<Duration>,
}
