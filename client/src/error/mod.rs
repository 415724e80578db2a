//! The SDK's error types.
//!
//! An operation ends as `Ok`, [`Error::Failed`] or [`Error::Unknown`], and no code may convert one
//! of these outcomes into another. `plan::retry` decides between them.

mod security;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::errors::{Detail, Refusal};
use catena_proto::ids::{Seq, ShardId};

pub use self::security::SecurityFailure;
pub(crate) use self::security::located;

/// The error of an operation. The variant indicates whether a write may have taken effect, and the
/// [`Cause`] describes the failure.
///
/// ```
/// use catena_client::{Cause, Error};
///
/// fn next_step(error: &Error) -> &'static str {
///     match error {
///         Error::Unknown(_) => "read the key before writing again",
///         Error::Failed(_) if error.is_retryable() => "retry later",
///         Error::Failed(_) => "fix the request",
///     }
/// }
/// assert_eq!(next_step(&Error::Failed(Cause::NotANumber)), "fix the request");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The operation had no effect and never will, so a retry is safe. Reads always fail this way.
    #[error("{0}")]
    Failed(Cause),
    /// The write may have happened, may still happen, or may never happen. Read before retrying.
    #[error("it is unknown whether the write happened: {0}")]
    Unknown(Cause),
}

/// The cause of an [`Error`]. The strings are for humans and are not stable; use the variant or
/// [`Cause::code`] in programs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// No node that could serve the request was reachable.
    #[error("no node could be reached: {0}")]
    Unreachable(Explanation),
    /// No leader of the masters was reachable, so the cluster cannot be changed.
    #[error("the masters are unavailable: {0}")]
    NoLeader(String),
    /// The chain cannot serve yet, for example during a failover or while it waits for a member.
    #[error("the chain is not ready: {0}")]
    NotReady(String),
    /// A node or this client's own queue is at capacity and rejected the request.
    #[error("overloaded: {0}")]
    Overloaded(Explanation),
    /// The operation's timeout passed.
    #[error("no response within {after:?}{}", last_error(.last))]
    TimedOut {
        /// The operation's timeout.
        after: Duration,
        /// The error of the last attempt, if there was one.
        last: Option<String>,
    },
    /// The connection broke, or the node stopped, while the request was in flight. From a
    /// [snapshot scan](crate::ScanRange::snapshot), it means only that the scan restarts a shard.
    #[error("interrupted: {0}")]
    Interrupted(String),
    /// The session of an earlier attempt was closed, so that attempt's result cannot be determined.
    #[error("the session was closed, so the result of an earlier attempt is lost: {0}")]
    SessionLost(String),
    /// The request is malformed or exceeds a limit.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The value to increment is not a signed 64-bit decimal integer.
    #[error("the value is not a decimal 64-bit integer")]
    NotANumber,
    /// The result of an increment does not fit a signed 64-bit integer.
    #[error("the sum does not fit into 64 bits")]
    Overflow,
    /// An append would make the value larger than 4 MiB.
    #[error(
        "the value would exceed {} bytes",
        catena_proto::limits::VALUE_BYTES_MAX
    )]
    ValueTooLarge,
    /// The keys of a batch belong to several shards, and the batch must stay
    /// [within one](crate::Batch::within_one_shard).
    #[error("the keys are in several shards: {0}")]
    CrossShard(String),
    /// An endpoint belongs to a different cluster than this client.
    #[error("foreign cluster: {0}")]
    ForeignCluster(String),
    /// The chain rejects writes because a member's disk is full or its storage engine refuses them,
    /// or a prefix is over its quota; see [`Error::exceeded_quota`]. A standby refuses every request
    /// in this way, and its former primary every write; see [`CauseDetail::NotPrimary`].
    #[error("{label}{0}", label = if self.is_over_quota() || self.is_not_primary() { "" } else { "read-only: " })]
    ReadOnly(Explanation),
    /// No member could meet the bound of a stale read.
    #[error("too stale: {0}")]
    TooStale(String),
    /// No member retains the changes from the watch's position.
    #[error("changes of shard {shard} up to seq {oldest} are no longer retained")]
    Compacted {
        /// The shard whose changes are no longer retained.
        shard: ShardId,
        /// The oldest position after which a watch can start.
        oldest: Seq,
    },
    /// The shard never reached the watch's position, or a recovery discarded it.
    #[error("out of range: {0}")]
    OutOfRange(String),
    /// The masters refused a change that a safety rule or the current state forbids, or TLS,
    /// authentication or authorization failed; see [`Error::security`].
    #[error("refused: {0}")]
    Refused(Explanation),
    /// The chain, node or master does not exist.
    #[error("{0}")]
    NoSuch(String),
    /// The node had an unexpected error, or its response was invalid.
    #[error("internal: {0}")]
    Internal(String),
}

fn last_error(last: &Option<String>) -> String {
    last.as_ref()
        .map_or_else(String::new, |last| format!("; last error: {last}"))
}

impl Error {
    /// Returns the cause.
    #[must_use]
    pub const fn cause(&self) -> &Cause {
        match self {
            Self::Failed(cause) | Self::Unknown(cause) => cause,
        }
    }

    /// Returns the class of a TLS, authentication or authorization failure. A write that was in
    /// flight when its caller was revoked has a class and is still [`Error::Unknown`].
    #[must_use]
    pub const fn security(&self) -> Option<SecurityFailure> {
        self.cause().security()
    }

    /// Returns true if the write may have happened (exit status 6 of the CLI).
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Returns true if the operation had no effect because the cluster was temporarily unable to
    /// serve it (exit status 5 of the CLI).
    #[must_use]
    pub const fn is_unavailable(&self) -> bool {
        matches!(self, Self::Failed(cause) if cause.is_transient())
    }

    /// Returns true if a later retry can succeed *and* cannot apply the operation twice.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        self.is_unavailable()
    }

    /// Returns a stable code for scripts (`error.code` in the CLI's JSON).
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unknown(_) => "unknown",
            Self::Failed(cause) => cause.code(),
        }
    }

    /// Returns a suggested next step, for humans.
    #[must_use]
    pub const fn help(&self) -> &'static str {
        match self {
            Self::Unknown(_) => {
                "read the key to check whether the write happened before you write again"
            }
            Self::Failed(cause) => cause.help(),
        }
    }
}

impl Cause {
    /// Returns a stable code for scripts.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        if let Some(failure) = self.security() {
            return failure.code();
        }
        match self {
            Self::Unreachable(_) => "unreachable",
            Self::NoLeader(_) => "no_leader",
            Self::NotReady(_) => "not_ready",
            Self::Overloaded(_) => "overloaded",
            Self::TimedOut { .. } => "timed_out",
            Self::Interrupted(_) => "interrupted",
            Self::SessionLost(_) => "session_lost",
            Self::Invalid(_) => "invalid",
            Self::NotANumber => "not_a_number",
            Self::Overflow => "overflow",
            Self::ValueTooLarge => "value_too_large",
            Self::CrossShard(_) => "cross_shard",
            Self::ForeignCluster(_) => "foreign_cluster",
            Self::ReadOnly(_) if self.is_over_quota() => "quota_exceeded",
            Self::ReadOnly(_) if self.is_not_primary() => "not_primary",
            Self::ReadOnly(_) => "read_only",
            Self::TooStale(_) => "too_stale",
            Self::Compacted { .. } => "compacted",
            Self::OutOfRange(_) => "out_of_range",
            Self::Refused(_) => "refused",
            Self::NoSuch(_) => "not_found",
            Self::Internal(_) => "internal",
        }
    }

    /// Returns true if the cause is a temporary condition and not a problem with the request.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_)
            | Self::NoLeader(_)
            | Self::NotReady(_)
            | Self::Overloaded(_)
            | Self::TimedOut { .. }
            | Self::Interrupted(_)
            | Self::SessionLost(_)
            | Self::ReadOnly(_)
            | Self::TooStale(_) => true,
            Self::Invalid(_)
            | Self::NotANumber
            | Self::Overflow
            | Self::ValueTooLarge
            | Self::CrossShard(_)
            | Self::ForeignCluster(_)
            | Self::Compacted { .. }
            | Self::OutOfRange(_)
            | Self::Refused(_)
            | Self::NoSuch(_)
            | Self::Internal(_) => false,
        }
    }

    /// Returns a suggested next step, for humans.
    #[must_use]
    pub const fn help(&self) -> &'static str {
        if let Some(failure) = self.security() {
            return failure.help();
        }
        match self {
            Self::Unreachable(_) => "check the endpoints, and that a node is listening there",
            Self::NoLeader(_) => {
                "start the masters that are down; `catena status` shows them. Healthy \
                 chains are not affected"
            }
            Self::NotReady(_) | Self::Interrupted(_) | Self::SessionLost(_) => {
                "try again; `catena status` shows what the chain is waiting for"
            }
            Self::Overloaded(_) => "reduce the number of concurrent requests, or try again later",
            Self::TimedOut { .. } => "try again, or increase the timeout",
            Self::Invalid(_) => "fix the request; the message names the problem",
            Self::NotANumber => "put a decimal integer first, or use another key",
            Self::Overflow => "use a smaller increment, or reset the counter",
            Self::ValueTooLarge => "continue in another key",
            Self::CrossShard(_) => {
                "use the keys of fewer shards; `catena chain list` shows the shard boundaries"
            }
            Self::ForeignCluster(_) => "use the endpoints of one cluster only",
            Self::ReadOnly(_) if self.is_over_quota() => {
                "`catena quota list` shows the use, and `catena quota set PREFIX --bytes SIZE` changes the limit"
            }
            Self::ReadOnly(_) if self.is_not_primary() => {
                "use the endpoints of the other cluster; `catena status` shows this one's mode"
            }
            Self::ReadOnly(_) => {
                "free space on that node's disk, or delete keys; writes then resume automatically"
            }
            Self::TooStale(_) => "allow a larger lag, or read linearizably",
            Self::Compacted { .. } => {
                "start a watch without a position, then read the keys; no change is missed in that order"
            }
            Self::OutOfRange(_) => {
                "check that the position belongs to this cluster and shard, or start a watch \
                 without one and then read the keys"
            }
            Self::Refused(_) => "the message names the rule; `catena status` shows the chain",
            Self::NoSuch(_) => {
                "`catena chain list` and `catena node list` show the existing chains and nodes"
            }
            Self::Internal(_) => "check the node's log",
        }
    }
}

/// The text of a [`Cause`] that has special cases. It dereferences to `str`. The text is for humans;
/// programs use [`Error::security`] and [`Error::exceeded_quota`].
#[derive(Clone, PartialEq, Eq)]
pub struct Explanation {
    text: Arc<str>,
    detail: Option<CauseDetail>,
}

/// A special case of a [`Cause`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CauseDetail {
    /// [`Cause::Overloaded`], because a member's disk is full and its log has no room.
    LogFull,
    /// [`Cause::Overloaded`], after a wait behind the client's other large requests.
    NoPermit,
    /// [`Cause::Unreachable`], although nodes respond: none knows the chain of the keys.
    NoRoute,
    /// [`Cause::ReadOnly`], because the cluster is a standby, or has been stopped for one.
    NotPrimary,
    /// [`Cause::ReadOnly`], because this prefix is over its quota.
    OverQuota(Arc<[u8]>),
    /// [`Cause::Refused`], because TLS, authentication or authorization has failed.
    Security(SecurityFailure),
}

impl CauseDetail {
    /// Returns the special case that `cause` is, if any.
    #[must_use]
    pub fn of(cause: &Cause) -> Option<Self> {
        match cause {
            Cause::Unreachable(why)
            | Cause::Overloaded(why)
            | Cause::ReadOnly(why)
            | Cause::Refused(why) => why.detail.clone(),
            _ => None,
        }
    }
}

impl Explanation {
    fn new(detail: CauseDetail, text: impl Into<Arc<str>>) -> Self {
        let (text, detail) = (text.into(), Some(detail));
        Self { text, detail }
    }

    pub(crate) fn no_route() -> Self {
        Self::new(
            CauseDetail::NoRoute,
            "the chain that holds the key is not known yet",
        )
    }

    pub(crate) fn no_permit() -> Self {
        Self::new(
            CauseDetail::NoPermit,
            "too many large requests are in flight",
        )
    }

    /// Returns the class of a TLS, authentication or authorization failure.
    pub(crate) const fn security(&self) -> Option<SecurityFailure> {
        match self.detail {
            Some(CauseDetail::Security(class)) => Some(class),
            _ => None,
        }
    }
}

impl From<&Refusal> for Explanation {
    fn from(refusal: &Refusal) -> Self {
        let text = refusal.message.as_str();
        if let Some(class) = SecurityFailure::of_reason(refusal.reason) {
            return class.explain(text);
        }
        match refusal.detail.as_deref() {
            Some(Detail::LogFull) => Self::new(CauseDetail::LogFull, text),
            Some(Detail::NotPrimary) => Self::new(CauseDetail::NotPrimary, text),
            Some(Detail::OverQuota(prefix)) => {
                Self::new(CauseDetail::OverQuota(prefix[..].into()), text)
            }
            Some(Detail::OverRate | Detail::Merging) | None => text.into(),
        }
    }
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        let (text, detail) = (text.into(), None);
        Self { text, detail }
    }
}

impl From<String> for Explanation {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl Deref for Explanation {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.text, f)
    }
}

impl fmt::Debug for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

/// A failed handshake passes through the layers of the transport as this error.
impl std::error::Error for Explanation {}

impl Cause {
    /// Returns the cause of a request that was not sent, or of a connection that failed.
    pub(crate) fn of_unsent(why: Explanation) -> Self {
        match why.detail {
            Some(CauseDetail::NoPermit) => Self::Overloaded(why),
            Some(CauseDetail::Security(_)) => Self::Refused(why),
            _ => Self::Unreachable(why),
        }
    }

    /// Returns the prefix whose quota refused the write, if that is the cause.
    #[must_use]
    pub fn exceeded_quota(&self) -> Option<Bytes> {
        match CauseDetail::of(self)? {
            CauseDetail::OverQuota(prefix) => Some(Bytes::copy_from_slice(&prefix)),
            _ => None,
        }
    }

    /// Returns true for [`CauseDetail::NotPrimary`].
    #[doc(hidden)]
    #[must_use]
    pub const fn is_not_primary(&self) -> bool {
        matches!(self, Self::ReadOnly(why) if matches!(why.detail, Some(CauseDetail::NotPrimary)))
    }

    const fn is_over_quota(&self) -> bool {
        matches!(self, Self::ReadOnly(why) if matches!(why.detail, Some(CauseDetail::OverQuota(_))))
    }
}

impl Error {
    /// Returns the prefix whose quota refused the write. The cause is then [`Cause::ReadOnly`], with
    /// the code `quota_exceeded`.
    #[must_use]
    pub fn exceeded_quota(&self) -> Option<Bytes> {
        self.cause().exceeded_quota()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::errors::Reason;
    use catena_proto::refusal_marks::over_quota;

    use super::*;

    #[test]
    fn a_quota_error_is_known_by_its_detail_and_not_by_its_text() {
        let error = |refusal: &Refusal| Error::Failed(Cause::ReadOnly(refusal.into()));
        let mut refusal = over_quota(b"cache/\xff");
        let text = std::mem::replace(&mut refusal.message, "reworded".into());
        let quota = error(&refusal);
        assert_eq!(
            quota.exceeded_quota(),
            Some(Bytes::from_static(b"cache/\xff"))
        );
        assert_eq!(quota.code(), "quota_exceeded");
        let full = error(&Refusal::new(Reason::ReadOnly, text));
        assert_eq!((full.exceeded_quota(), full.code()), (None, "read_only"));
    }

    #[test]
    fn a_cause_keeps_the_detail_of_its_failure() {
        let full = Refusal::new(Reason::Overloaded, "reworded").with_detail(Detail::LogFull);
        let no_route = Explanation::no_route();
        for (cause, detail) in [
            (
                Cause::Overloaded((&full).into()),
                Some(CauseDetail::LogFull),
            ),
            (Cause::Overloaded("its log has no room left".into()), None),
            (Cause::of_unsent(no_route.to_string().into()), None),
            (Cause::of_unsent(no_route), Some(CauseDetail::NoRoute)),
        ] {
            assert_eq!(CauseDetail::of(&cause), detail, "{cause}");
        }
    }
}
