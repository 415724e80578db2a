//! Reasons for refusing a write, and their mapping to client errors.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::errors::{
    Reason, {self},
};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::range::printable;
use catena_proto::refusal_marks::over_quota;
use catena_proto::standby::refusal_of_former_primary;

/// The retry delay suggested to a client after an overload: a few group commits.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The reason why a request has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node is not the shard's head. The request was not executed.
    #[error("this node is not the head of shard {shard}: send writes to the head")]
    NotInCharge {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The key belongs to another shard. The request was not executed.
    #[error("the key is outside the range of shard {shard}: refresh the routes")]
    OutOfRange {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The keys of a batch are in several shards. The request was not executed.
    #[error("the batch has keys in shard {shard} and keys outside: set `across_shards`")]
    CrossShard {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The keys of a turn are in several shards. No turn was granted.
    #[error(
        "the turn has keys in shard {shard} and keys outside: take one in each shard, in key order"
    )]
    TurnSpansShards {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// A turn of the same connection has run out, and this one might too. It was not granted.
    #[error("an earlier turn of this client in shard {shard} has run out: ask again")]
    TurnRanOut {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The turn that a request would renew is over, or holds other keys than it names.
    #[error("shard {shard} holds no such turn on these keys: continue without it")]
    TurnHasEnded {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The request has waited for another client's turn. It was not executed.
    #[error("another client has a long turn on a key in shard {shard}: retry")]
    TurnIsTaken {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The rows that a batch reads exceed the response limit. The request was not executed.
    #[error(
        "the batch reads more than {} bytes: read fewer keys with it",
        catena_proto::limits::BATCH_BYTES_MAX
    )]
    ReadsTooLarge,
    /// An append would break a value that has a hash of its contents. The request was not executed.
    #[error(
        "cannot append to the key of a Redis collection: change it with a Redis command, or delete \
         the key first"
    )]
    Sealed,
    /// The replica is temporarily unavailable. The request was not executed.
    #[error("shard {shard} is not ready: {why}; retry")]
    NotReady {
        /// The shard that refused the request.
        shard: ShardId,
        /// The reason why the replica is unavailable.
        why: &'static str,
    },
    /// The chain is below its floor (rule F2). The request was not executed.
    #[error(
        "shard {shard} has too few copies to accept writes: {members} of the {min_copies} that \
         min_copies requires; retry, and see `catena why chain/{shard}` if this persists"
    )]
    TooFewCopies {
        /// The shard that refused the request.
        shard: ShardId,
        /// The number of members in its config.
        members: usize,
        /// Its floor.
        min_copies: usize,
    },
    /// Too many writes are in flight. The request was not executed.
    #[error("shard {shard} has too many writes in flight: retry later")]
    Overloaded {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The session does not exist, or belongs to another owner (rule E2). This attempt was not
    /// executed.
    #[error(
        "session unknown: it expired, was evicted or closed, or never existed; this attempt was not executed, an earlier one may have been"
    )]
    UnknownSession,
    /// The session slot has already executed a later request.
    #[error("the session slot has already executed a later request")]
    Superseded,
    /// The shard's session table is full. The request was not executed.
    #[error(
        "shard {shard} has reached its limit of {max} sessions and none can be evicted yet: retry"
    )]
    SessionsExhausted {
        /// The shard that refused the request.
        shard: ShardId,
        /// The limit that was reached.
        max: usize,
    },
    /// The shard's sessions use all their slots. The request was not executed.
    #[error(
        "shard {shard} has reached its limit of {max} session slots and no session can be \
         evicted yet: retry"
    )]
    SlotsExhausted {
        /// The shard that refused the request.
        shard: ShardId,
        /// The limit that was reached.
        max: usize,
    },
    /// The deadline had passed before any work was done.
    #[error("the deadline passed before the request was executed")]
    DeadlinePassed,
    /// A member's disk is full, and the request would add data. The request was not executed.
    #[error(
        "the disk of node {node} is full: delete keys or free space on it; reads and deletes still work"
    )]
    ReadOnly {
        /// The member that is out of disk space.
        node: NodeId,
    },
    /// A member cannot log any record until it has trimmed its log. The request was not executed.
    #[error(
        "the disk of node {node} is full and {}: retry, and free space on it if this persists",
        catena_proto::refusal_marks::LOG_FULL
    )]
    LogFull {
        /// The member that is out of disk space.
        node: NodeId,
    },
    /// A prefix has reached its quota, and the request would add data. It was not executed.
    #[error("{}", over_quota(prefix).message)]
    OverQuota {
        /// The prefix.
        prefix: Bytes,
    },
    /// The shard has used its share of a quota that is not full. The request was not executed.
    #[error(
        "the prefix \"{}\" must be measured or evict keys before it takes more data: retry",
        printable(prefix)
    )]
    AwaitsQuota {
        /// The prefix.
        prefix: Bytes,
    },
    /// The request was appended, but this node stopped being the head before it committed.
    #[error("the chain changed while the write was in flight: it may or may not take effect")]
    Interrupted,
    /// The preread row is too old. The request was not executed: the runtime must read the row
    /// again and resubmit it.
    #[error("the preread row is outdated: read it again")]
    ReadAgain,
    /// The session to close belongs to another owner (rule E2). It stays open.
    #[error("the session belongs to another user: close it with the credentials that opened it")]
    ForeignSession,
    /// The floor of a raise exceeds its limit (rule V1). The request was not executed.
    #[error(
        "cannot raise versions to {floor}: the highest floor is {}",
        catena_proto::limits::VERSION_FLOOR_MAX
    )]
    FloorTooHigh {
        /// The requested floor.
        floor: Seq,
    },
    /// The version of a restored row is not a position of the log (rule V2). The request was not
    /// executed.
    #[error(
        "cannot restore a row with version {version} into shard {shard}, whose log ends at {last}: \
         raise the shard's versions first"
    )]
    VersionOutOfRange {
        /// The row's version.
        version: Seq,
        /// The shard that refused the request.
        shard: ShardId,
        /// The end of the log.
        last: Seq,
    },
    /// Only a standby replaces rows with those of a backup (rule V4). The request was not executed.
    #[error("this node is not in a standby, so it mirrors no rows: see `catena status`")]
    NoStandby,
    /// The log has reached the limit of a follower (rule V4). The request was not executed.
    #[error("shard {shard} has passed the limit of this follower, which must take over again")]
    FollowerReplaced {
        /// The shard that refused the request.
        shard: ShardId,
    },
    /// The cluster has been stopped for its standby (rule V5). The request was not executed.
    #[error("{}", refusal_of_former_primary().message)]
    FormerPrimary,
    /// The keys of a transaction are in too many shards. The request was not executed.
    #[error("the batch has keys in too many shards: divide it into several")]
    TooManyShards,
    /// The locks and effects of a transaction in one shard exceed a record. The request was not
    /// executed.
    #[error(
        "the batch needs more than {} bytes in shard {shard}: divide it into several",
        catena_proto::limits::BATCH_BYTES_MAX
    )]
    PartTooLarge {
        /// The shard that refused its part.
        shard: ShardId,
    },
    /// The request has waited for locks until its deadline. It was not executed.
    #[error(
        "chain {awaited} has not finished a transaction or turn that locks a key in shard {shard}: \
         retry, and see `catena why chain/{awaited}` if this persists"
    )]
    Locked {
        /// The shard of the locked key.
        shard: ShardId,
        /// The shard that must act to release the lock.
        awaited: ShardId,
    },
    /// A shard of a transaction did not prepare in time. The request was not executed.
    #[error(
        "the shard of the key \"{key}\" is not available to the transaction: retry, and see \
         `catena status` if this persists"
    )]
    ShardUnavailable {
        /// The start of the transaction's first key in that shard, in printable form.
        key: Box<str>,
    },
}

impl From<Refusal> for errors::Refusal {
    fn from(why: Refusal) -> Self {
        why.to_client_error()
    }
}

impl Refusal {
    /// Converts the refusal to a client error. The caller adds any routing hint.
    #[must_use]
    pub fn to_client_error(&self) -> errors::Refusal {
        let reason = match self {
            Self::NotInCharge { .. } | Self::OutOfRange { .. } => Reason::WrongChain,
            Self::NotReady { .. }
            | Self::TooFewCopies { .. }
            | Self::TurnRanOut { .. }
            | Self::ReadAgain => Reason::NotReady,
            Self::OverQuota { prefix } => return over_quota(prefix),
            Self::FormerPrimary => return refusal_of_former_primary(),
            Self::Overloaded { .. } | Self::LogFull { .. } | Self::AwaitsQuota { .. } => {
                Reason::Overloaded
            }
            Self::UnknownSession => Reason::UnknownSession,
            Self::ForeignSession => Reason::PermissionDenied,
            Self::Superseded => Reason::Superseded,
            Self::SessionsExhausted { .. } | Self::SlotsExhausted { .. } => {
                Reason::SessionsExhausted
            }
            // Clients do not repeat these just before their timeout, which would hide the outcome.
            Self::DeadlinePassed
            | Self::Locked { .. }
            | Self::TurnIsTaken { .. }
            | Self::ShardUnavailable { .. } => Reason::Deadline,
            Self::CrossShard { .. } | Self::TurnSpansShards { .. } => Reason::CrossShard,
            Self::ReadsTooLarge
            | Self::Sealed
            | Self::TurnHasEnded { .. }
            | Self::TooManyShards
            | Self::PartTooLarge { .. }
            | Self::FloorTooHigh { .. }
            | Self::NoStandby
            | Self::FollowerReplaced { .. }
            | Self::VersionOutOfRange { .. } => Reason::Invalid,
            Self::ReadOnly { .. } => Reason::ReadOnly,
            Self::Interrupted => Reason::Interrupted,
        };
        let mut error = errors::Refusal::new(reason, self.to_string());
        if matches!(self, Self::LogFull { .. }) {
            error = error.with_detail(errors::Detail::LogFull);
        }
        match reason {
            Reason::Overloaded | Reason::ReadOnly => error.retry_after(RETRY_AFTER),
            _ => error,
        }
    }
}
