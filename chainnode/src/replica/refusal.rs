//! Why a request has no outcome, and how its client is told.

use std::time::Duration;

use catena_proto::errors::{self, Reason};
use catena_proto::ids::{NodeId, ShardId};

/// Who is refused for want of room comes again after this long: a few group commits later.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Why a request was not answered with an outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node does not take writes for the shard. Nothing was done.
    #[error("this node is not the head of shard {shard}: send writes to the head")]
    NotInCharge {
        /// The shard.
        shard: ShardId,
    },
    /// The key belongs to another shard. Nothing was done.
    #[error("the key is outside the range of shard {shard}: refresh the routes")]
    OutOfRange {
        /// The shard.
        shard: ShardId,
    },
    /// The keys of a batch lie in several shards. Nothing was done.
    #[error(
        "the batch has keys in shard {shard} and keys outside: a batch is atomic inside one shard only"
    )]
    CrossShard {
        /// The shard.
        shard: ShardId,
    },
    /// The rows that a batch reads do not fit an answer. Nothing was done.
    #[error(
        "the batch reads more than {} bytes: read fewer keys with it",
        catena_proto::limits::BATCH_BYTES_MAX
    )]
    ReadsTooLarge,
    /// The replica cannot work at present. Nothing was done.
    #[error("shard {shard} is not ready: {why}; retry")]
    NotReady {
        /// The shard.
        shard: ShardId,
        /// What it waits for.
        why: &'static str,
    },
    /// Too much is under way. Nothing was done.
    #[error("shard {shard} has too many writes under way: retry later")]
    Overloaded {
        /// The shard.
        shard: ShardId,
    },
    /// The session does not exist. Nothing was done under this session by this try.
    #[error(
        "session unknown: it expired, was evicted or closed, or never existed; this attempt was not executed, an earlier one may have been"
    )]
    UnknownSession,
    /// The slot has seen a later request.
    #[error("the session's slot has seen a later request")]
    Superseded,
    /// The shard holds as many sessions as it may. Nothing was done.
    #[error(
        "shard {shard} holds {max} sessions, as many as it may, and none can be evicted yet: retry"
    )]
    SessionsExhausted {
        /// The shard.
        shard: ShardId,
        /// The limit.
        max: usize,
    },
    /// The shard's sessions use as many slots as they may. Nothing was done.
    #[error(
        "the sessions of shard {shard} use {max} slots, as many as they may, and none can be evicted yet: retry"
    )]
    SlotsExhausted {
        /// The shard.
        shard: ShardId,
        /// The limit.
        max: usize,
    },
    /// The deadline had passed before any work was done.
    #[error("the deadline passed before the request was looked at")]
    DeadlinePassed,
    /// A member's disk is full, and the request would add data. Nothing was done.
    #[error(
        "the disk of node {node} is full: delete keys or free space on it; reads and deletes still work"
    )]
    ReadOnly {
        /// The member.
        node: NodeId,
    },
    /// A member cannot log any record until it has trimmed its log. Nothing was done.
    #[error(
        "the disk of node {node} is full and its log has no room left: retry, and free space on it if this persists"
    )]
    LogFull {
        /// The member.
        node: NodeId,
    },
    /// The request was appended, and this node lost its part before it was committed.
    #[error("the chain changed while the write was under way: it may or may not take effect")]
    Interrupted,
    /// The row that the runtime read is too old to decide by: read it again and hand the request in again. Nothing was done.
    #[error("the row was read too early: read again")]
    ReadAgain,
}

impl From<Refusal> for errors::Refusal {
    fn from(why: Refusal) -> Self {
        why.to_client_error()
    }
}

impl Refusal {
    /// As clients are told; who holds the key is for the caller to add.
    #[must_use]
    pub fn to_client_error(&self) -> errors::Refusal {
        let reason = match self {
            Self::NotInCharge { .. } | Self::OutOfRange { .. } => Reason::WrongChain,
            Self::NotReady { .. } | Self::ReadAgain => Reason::NotReady,
            Self::Overloaded { .. } | Self::LogFull { .. } => Reason::Overloaded,
            Self::UnknownSession => Reason::UnknownSession,
            Self::Superseded => Reason::Superseded,
            Self::SessionsExhausted { .. } | Self::SlotsExhausted { .. } => {
                Reason::SessionsExhausted
            }
            Self::DeadlinePassed => Reason::Deadline,
            Self::CrossShard { .. } => Reason::CrossShard,
            Self::ReadsTooLarge => Reason::Invalid,
            Self::ReadOnly { .. } => Reason::ReadOnly,
            Self::Interrupted => Reason::Interrupted,
        };
        let error = errors::Refusal::new(reason, self.to_string());
        match reason {
            Reason::Overloaded | Reason::ReadOnly => error.retry_after(RETRY_AFTER),
            _ => error,
        }
    }
}
