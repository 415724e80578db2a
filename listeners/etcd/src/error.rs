//! The errors of calls. Clients compare the texts that start with `etcdserver:`, so those are etcd's
//! own, with etcd's codes (K13).

use catena_client::{Cause, CauseDetail};
use tonic::{Code, Status};

use crate::limits::KEY_BYTES_MAX;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed. Only `TimedOut` and `Incomplete` leave its outcome open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// A compaction has overtaken a read. One of the current revision may start again.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Purged,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("grpc: received message larger than max ({0} vs. {1})")]
    MessageTooLarge(usize, usize),
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    #[error("etcdserver: no leader")]
    NoLeader,
    #[error("etcdserver: request timed out")]
    TimedOut,
    #[error("etcdserver: server stopped")]
    Stopped,
    #[error("etcdserver: user name is empty")]
    NoCredentials,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthenticationFailed,
    #[error("etcdserver: authentication is not enabled")]
    AuthenticationOff,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    #[error("etcdserver: user name already exists")]
    UserExists,
    #[error("etcdserver: user name not found")]
    NoUser,
    #[error("etcdserver: role name already exists")]
    RoleExists,
    #[error("etcdserver: role name not found")]
    NoRole,
    /// etcdctl's `auth enable` then grants that role.
    #[error("etcdserver: root user does not have root role")]
    RootLacksRole,
    #[error("etcdserver: invalid auth management")]
    RemovesRoot,
    #[error("etcdserver: role name is empty")]
    EmptyRole,
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    #[error("etcdserver: permission is not granted to the role")]
    NotGranted,
    #[error("etcdserver: permission not given")]
    NoPermission,
    #[error(
        "catena: a permission must cover a prefix or all keys, and cannot be limited to one key or \
         another range: use --prefix"
    )]
    NotAPrefix,
    #[error("catena: this node reaches no leader of the masters, which stores users and roles")]
    NoMasters,
    /// Its code makes clients that were switched early try again (K25).
    #[error("catena: the namespace serves no clients until `catena import-etcd` has finished")]
    Importing,
    /// The key of a `Lock` that waits is gone.
    #[error("mutex: session is expired")]
    SessionExpired,
    #[error("election: not leader")]
    NotElected,
    #[error("election: no leader")]
    NobodyElected,
    #[error("\"leader\" field must be provided")]
    LeaderKeyMissing,
    #[error("catena: the key has {0} bytes; at most {KEY_BYTES_MAX} are allowed")]
    KeyTooLarge(usize),
    #[error(
        "catena: the response would exceed {} MiB: read fewer keys at a time; only a Range in \
         ascending key order, outside a Txn, may be larger",
        .0 >> 20
    )]
    ResponseTooLarge(usize),
    #[error("catena: the response would exceed 2 GiB: read fewer keys at a time")]
    RangeTooLarge,
    #[error(
        "catena: sorting by value would hold more than {} MiB of values: set a lower limit",
        .0 >> 20
    )]
    SortTooLarge(usize),
    #[error("catena: the write took effect, but its reads failed: {0}")]
    Incomplete(String),
    #[error("catena: {0}")]
    Invalid(String),
    #[error("catena: {0}")]
    Unimplemented(String),
    /// An operator must act before the namespace can be served.
    #[error("catena: {0}")]
    Refused(String),
    #[error("catena: {0}")]
    Internal(String),
}

impl Error {
    pub(crate) const fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::NoCredentials
            | Self::AuthenticationFailed
            | Self::EmptyRole
            | Self::RemovesRoot
            | Self::NoPermission
            | Self::NotAPrefix
            | Self::KeyTooLarge(_)
            | Self::Invalid(_) => Code::InvalidArgument,
            Self::Compacted | Self::Purged | Self::FutureRevision | Self::LeaseTtlTooLarge => {
                Code::OutOfRange
            }
            Self::NoSpace
            | Self::MessageTooLarge(..)
            | Self::TooManyRequests
            | Self::ResponseTooLarge(_)
            | Self::RangeTooLarge
            | Self::SortTooLarge(_) => Code::ResourceExhausted,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists
            | Self::AuthenticationOff
            | Self::UserExists
            | Self::NoUser
            | Self::RoleExists
            | Self::NoRole
            | Self::RoleNotGranted
            | Self::RootLacksRole
            | Self::NotGranted
            | Self::Refused(_) => Code::FailedPrecondition,
            Self::NoLeader
            | Self::NoMasters
            | Self::Importing
            | Self::TimedOut
            | Self::Stopped
            | Self::Incomplete(_) => Code::Unavailable,
            Self::InvalidToken => Code::Unauthenticated,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::Unimplemented(_) => Code::Unimplemented,
            Self::Internal(_) => Code::Internal,
            Self::SessionExpired
            | Self::NotElected
            | Self::NobodyElected
            | Self::LeaderKeyMissing => Code::Unknown,
        }
    }

    pub(crate) fn status(&self) -> Status {
        Status::new(self.code(), self.to_string())
    }

    /// Returns the error with which a stream ends. Clients give their watches up after a lack of
    /// resources or of a leader, and resume them after a timeout.
    pub(crate) fn resumable(self, requires_leader: bool) -> Self {
        match self {
            Self::TooManyRequests => Self::TimedOut,
            Self::NoLeader if !requires_leader => Self::TimedOut,
            error => error,
        }
    }

    /// Returns the error of a call of which an earlier step has taken effect.
    pub(crate) fn after_effect(self) -> Self {
        tracing::debug!(error = %self, "an etcd call failed halfway");
        Self::TimedOut
    }
}

impl From<catena_client::Error> for Error {
    fn from(error: catena_client::Error) -> Self {
        tracing::debug!(%error, "a request for an etcd client failed");
        match error.cause() {
            _ if error.is_unknown() => Self::TimedOut,
            cause if cause.is_not_primary() => Self::NoLeader,
            Cause::ReadOnly(_) => Self::NoSpace,
            cause if CauseDetail::of(cause) == Some(CauseDetail::LogFull) => Self::NoSpace,
            Cause::Overloaded(_) => Self::TooManyRequests,
            // The feed notices a divided namespace, and the refusal of the next call names it.
            Cause::CrossShard(_) => Self::NoLeader,
            _ if error.is_unavailable() => Self::NoLeader,
            Cause::Invalid(why) => Self::Invalid(why.clone()),
            _ => Self::Internal(error.to_string()),
        }
    }
}
