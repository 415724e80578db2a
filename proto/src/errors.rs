//! Data plane errors: stable reasons for failed requests, and their gRPC encoding.
//!
//! A unary call fails with a gRPC status and `google.rpc` details (`ErrorInfo`, `RetryInfo`). An
//! error with a route also has a `PipeError` detail with the chain and its nodes. On a pipe, an
//! error is only a `PipeError`.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use tonic_types::{ErrorDetail, ErrorInfo, RetryInfo, StatusExt};

use crate::config::{ChainConfig, NodeInfo};
use crate::conversion::ParseError;
use crate::ids::{Epoch, Seq, ShardId};
use crate::watch::WatchPosition;
use crate::{limits, refusal_marks, wire};

/// The `domain` of Catena's `google.rpc.ErrorInfo` details.
pub const ERROR_DOMAIN: &str = "catena.v1";
const ROUTE_TYPE_URL: &str = "type.googleapis.com/catena.v1.PipeError";
const INDEFINITE: &str = "indefinite";
const DETAIL: &str = "detail";
const QUOTA_PREFIX: &str = "quota_prefix";
/// The start of each name of `RefusalDetail`, which the metadata omits like that of a reason.
const DETAIL_NAME_START: &str = "REFUSAL_DETAIL_";
const SHARD_ID: &str = "shard_id";
const SEQ: &str = "seq";
const RECOVERED_EPOCH: &str = "recovered_epoch";
/// The cap on a retry delay. Longer delays are reduced to it.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident, $text:literal, $code:ident;)*) => {
        /// The reason why a request failed. The names are a stable, public contract.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the `reason` of the `ErrorInfo`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Returns the gRPC status code, for clients that do not read the details.
            #[must_use]
            pub const fn code(self) -> Code {
                match self { $(Self::$name => Code::$code,)* }
            }

            /// Returns the reason whose [`Self::as_str`] is `name`.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name { $($text => Some(Self::$name),)* _ => None }
            }

            const fn to_wire(self) -> wire::Reason {
                match self { $(Self::$name => wire::Reason::$name,)* }
            }

            fn from_wire(raw: i32) -> Option<Self> {
                match wire::Reason::try_from(raw) {
                    Ok(wire::Reason::Unspecified) | Err(_) => None,
                    $(Ok(wire::Reason::$name) => Some(Self::$name),)*
                }
            }
        }
    };
}

reasons! {
    /// The node does not hold the key in the required role. Retry with the route that the error
    /// carries.
    WrongChain, "WRONG_CHAIN", Unavailable;
    /// The replica cannot serve yet: it has no lease, is catching up or waiting for old leases to
    /// expire, or its chain is blocked. Retry with backoff.
    NotReady, "NOT_READY", Unavailable;
    /// Admission control rejected the request. Retry after the indicated delay.
    Overloaded, "OVERLOADED", ResourceExhausted;
    /// The session is closed, and this attempt was not executed. Open a new one. If an earlier
    /// attempt got no response, the outcome of the write is unknown.
    UnknownSession, "UNKNOWN_SESSION", FailedPrecondition;
    /// The session slot has already executed a later request, and this attempt was not executed.
    /// Handle it like `UNKNOWN_SESSION`.
    Superseded, "SUPERSEDED", Aborted;
    /// The shard has no free session or slot and cannot evict one yet. Retry with backoff.
    SessionsExhausted, "SESSIONS_EXHAUSTED", ResourceExhausted;
    /// The request is malformed or exceeds a limit. Do not retry.
    Invalid, "INVALID", InvalidArgument;
    /// The deadline passed before the request was executed. Retrying is safe.
    Deadline, "DEADLINE", DeadlineExceeded;
    /// The request may or may not have been executed. Retry a write only with the same request ID.
    Interrupted, "INTERRUPTED", Unknown;
    /// The request names another cluster. Check the endpoints.
    ForeignCluster, "FOREIGN_CLUSTER", FailedPrecondition;
    /// A member's disk is full, its storage engine rejects writes, or a prefix is over its quota.
    /// Retry once that is resolved.
    ReadOnly, "READ_ONLY", ResourceExhausted;
    /// The node cannot meet the bound of a stale read. Try another member.
    TooStale, "TOO_STALE", Unavailable;
    /// An unexpected error on the node. See the node's log.
    Internal, "INTERNAL", Internal;
    /// The response is too large for a pipe frame. Repeat the request with `Kv`.
    UseUnary, "USE_UNARY", OutOfRange;
    /// The keys of a batch belong to several shards. Split the batch by shard.
    CrossShard, "CROSS_SHARD", FailedPrecondition;
    /// The watch position is older than this node's log; the error carries the oldest available
    /// position. Try the other members, then start a new watch and read the keys again.
    Compacted, "COMPACTED", OutOfRange;
    /// The shard never reached the watch position, or a recovery discarded it. Start a new watch
    /// and read the keys again.
    OutOfRange, "OUT_OF_RANGE", OutOfRange;
    /// The client did not read a watch or scan for too long. Resume after the last data received.
    TooSlow, "TOO_SLOW", Aborted;
    /// The credentials are missing, invalid or revoked. Do not retry with the same ones.
    Unauthenticated, "UNAUTHENTICATED", Unauthenticated;
    /// The caller lacks a grant or role that the request needs.
    PermissionDenied, "PERMISSION_DENIED", PermissionDenied;
    /// The request arrived in plaintext, but the process requires TLS.
    TlsRequired, "TLS_REQUIRED", Unauthenticated;
}

/// A special case of a [`Reason`], for a caller that handles it differently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Detail {
    /// [`Reason::Overloaded`], because a member's disk is full and its log has no room.
    LogFull,
    /// [`Reason::Overloaded`], because the user is over a rate limit. The node has capacity, so a
    /// retry after the indicated delay needs no budget.
    OverRate,
    /// [`Reason::ReadOnly`], because this prefix is over its quota.
    OverQuota(Bytes),
    /// [`Reason::WrongChain`] or [`Reason::NotReady`], while the shard is being merged. That takes a
    /// few commits, so a retry needs no backoff and no budget.
    Merging,
    /// [`Reason::ReadOnly`], because the cluster is a standby, which refuses reads too, or has been
    /// stopped for one.
    NotPrimary,
}

/// The error response to a data plane request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The machine-readable reason, which is stable across releases.
    pub reason: Reason,
    /// The special case of the reason, if any. It is boxed to keep the responses of a pipe small.
    pub detail: Option<Box<Detail>>,
    /// One sentence for humans: what failed, on what, and what to do.
    pub message: String,
    /// The time to wait before a retry, in whole milliseconds.
    pub retry_after: Option<Duration>,
    /// True if a write may have been executed or may still be. False if this attempt had no effect
    /// and never will.
    pub indefinite: bool,
    /// The chain config that the client should route by (rule C3).
    pub chain: Option<Box<ChainConfig>>,
    /// The addresses of the chain's members.
    pub nodes: Vec<NodeInfo>,
    /// The position from which a watch can resume. Sent only in a gRPC status, not on a pipe.
    pub position: Option<WatchPosition>,
}

impl Refusal {
    /// Creates a definite error: the attempt had no effect and never will. [`Reason::Interrupted`]
    /// is the exception, and is always indefinite.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            detail: None,
            message: truncate(message.into()),
            retry_after: None,
            indefinite: matches!(reason, Reason::Interrupted),
            chain: None,
            nodes: Vec::new(),
            position: None,
        }
    }

    /// Creates an indefinite error for a write that was accepted and whose outcome is unknown.
    #[must_use]
    pub fn interrupted(message: impl Into<String>) -> Self {
        Self::new(Reason::Interrupted, message)
    }

    /// Sets the special case of the reason.
    #[must_use]
    pub fn with_detail(mut self, detail: Detail) -> Self {
        self.detail = Some(Box::new(detail));
        self
    }

    /// Returns true if the refusal is the special case `detail`.
    #[must_use]
    pub fn has_detail(&self, detail: &Detail) -> bool {
        self.detail.as_deref() == Some(detail)
    }

    /// Returns the fields `detail` and `quota_prefix`.
    fn detail_to_wire(&self) -> (wire::RefusalDetail, Bytes) {
        match self.detail.as_deref() {
            None => (wire::RefusalDetail::None, Bytes::new()),
            Some(Detail::LogFull) => (wire::RefusalDetail::LogFull, Bytes::new()),
            Some(Detail::OverRate) => (wire::RefusalDetail::OverRate, Bytes::new()),
            Some(Detail::OverQuota(prefix)) => (wire::RefusalDetail::OverQuota, prefix.clone()),
            Some(Detail::Merging) => (wire::RefusalDetail::Merging, Bytes::new()),
            Some(Detail::NotPrimary) => (wire::RefusalDetail::NotPrimary, Bytes::new()),
        }
    }

    /// Sets the detail from its fields, once the message and the delay are set. `detail` is `None`
    /// for a case that only a newer node knows.
    fn with_parsed_detail(mut self, detail: Option<wire::RefusalDetail>, prefix: Bytes) -> Self {
        let detail = detail.and_then(|detail| match detail {
            wire::RefusalDetail::Unspecified => refusal_marks::detail_of(&self),
            wire::RefusalDetail::None => None,
            wire::RefusalDetail::LogFull => Some(Detail::LogFull),
            wire::RefusalDetail::OverRate => Some(Detail::OverRate),
            wire::RefusalDetail::OverQuota => Some(Detail::OverQuota(prefix)),
            wire::RefusalDetail::Merging => Some(Detail::Merging),
            wire::RefusalDetail::NotPrimary => Some(Detail::NotPrimary),
        });
        self.detail = detail.map(Box::new);
        self
    }

    /// Sets the retry delay, capped at one minute.
    #[must_use]
    pub fn retry_after(mut self, delay: Duration) -> Self {
        let ms = delay.min(RETRY_AFTER_MAX).as_millis();
        self.retry_after = u64::try_from(ms)
            .ok()
            .filter(|ms| *ms > 0)
            .map(Duration::from_millis);
        self
    }

    /// Attaches the route that the client should use.
    #[must_use]
    pub fn route(mut self, chain: ChainConfig, mut nodes: Vec<NodeInfo>) -> Self {
        nodes.truncate(limits::CHAIN_MEMBERS_MAX);
        self.chain = Some(Box::new(chain));
        self.nodes = nodes;
        self
    }

    /// Attaches the position from which a watch can resume.
    #[must_use]
    pub const fn position(mut self, position: WatchPosition) -> Self {
        self.position = Some(position);
        self
    }

    /// Converts the error to a gRPC status with details.
    #[must_use]
    pub fn to_status(&self) -> Status {
        let mut metadata = HashMap::default();
        metadata.insert(INDEFINITE.to_owned(), self.indefinite.to_string());
        let (detail, prefix) = self.detail_to_wire();
        let name = detail.as_str_name().trim_start_matches(DETAIL_NAME_START);
        metadata.insert(DETAIL.to_owned(), name.to_owned());
        if detail == wire::RefusalDetail::OverQuota {
            metadata.insert(QUOTA_PREFIX.to_owned(), escape(&prefix));
        }
        if let Some(position) = self.position {
            metadata.insert(SHARD_ID.to_owned(), position.shard.to_string());
            metadata.insert(SEQ.to_owned(), position.seq.to_string());
            if let Some(epoch) = position.recovered {
                metadata.insert(RECOVERED_EPOCH.to_owned(), epoch.to_string());
            }
        }
        let mut details = vec![ErrorDetail::ErrorInfo(ErrorInfo::new(
            self.reason.as_str(),
            ERROR_DOMAIN,
            metadata,
        ))];
        if let Some(delay) = self.retry_after {
            details.push(RetryInfo::new(Some(delay)).into());
        }
        let code = self.reason.code();
        let status = Status::with_error_details_vec(code, self.message.clone(), details);
        match &self.chain {
            Some(chain) => self.with_route(status, chain),
            None => status,
        }
    }

    /// Adds as much of the route as fits the header size limit. A client can request the rest.
    fn with_route(&self, status: Status, chain: &ChainConfig) -> Status {
        let nodes = self.nodes.iter().map(wire::NodeInfo::from).collect();
        for nodes in [nodes, Vec::new()] {
            let route = wire::PipeError {
                reason: self.reason.to_wire().into(),
                chain: Some(chain.into()),
                nodes,
                ..wire::PipeError::default()
            };
            let Ok(mut details) = tonic_types::Status::decode(status.details()) else {
                return status;
            };
            details.details.push(prost_types::Any {
                type_url: ROUTE_TYPE_URL.to_owned(),
                value: route.encode_to_vec(),
            });
            if details.encoded_len() <= limits::STATUS_DETAILS_BYTES_MAX {
                return Status::with_details(
                    status.code(),
                    status.message(),
                    details.encode_to_vec().into(),
                );
            }
        }
        status
    }

    /// Parses any gRPC status.
    ///
    /// A status without Catena's details comes from a proxy, the transport or another server. It is
    /// definite only if its code implies that the request was never processed.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let message = status.message().to_owned();
        let info = status
            .get_details_error_info()
            .filter(|info| info.domain == ERROR_DOMAIN);
        let Some(info) = info else {
            return Self::from_bare_code(status.code(), message);
        };
        let Some(reason) = Reason::from_name(&info.reason) else {
            // An unknown reason from a newer node. Its status code and `indefinite` flag still
            // apply.
            let mut refusal = Self::from_bare_code(status.code(), message);
            refusal.indefinite = info.metadata.get(INDEFINITE).is_none_or(|v| v != "false");
            return refusal;
        };
        let mut refusal = Self::new(reason, message);
        refusal.indefinite |= info.metadata.get(INDEFINITE).is_none_or(|v| v != "false");
        let delay = status
            .get_details_retry_info()
            .and_then(|info| info.retry_delay);
        if let Some(delay) = delay {
            refusal = refusal.retry_after(delay);
        }
        let detail = match info.metadata.get(DETAIL) {
            Some(name) => wire::RefusalDetail::from_str_name(&format!("{DETAIL_NAME_START}{name}")),
            None => Some(wire::RefusalDetail::Unspecified),
        };
        let prefix = info
            .metadata
            .get(QUOTA_PREFIX)
            .and_then(|text| unescape(text));
        refusal = refusal.with_parsed_detail(detail, prefix.unwrap_or_default());
        refusal.position = position_in(&info.metadata);
        let route = tonic_types::Status::decode(status.details())
            .ok()
            .and_then(|details| {
                let any = details
                    .details
                    .into_iter()
                    .find(|any| any.type_url == ROUTE_TYPE_URL)?;
                wire::PipeError::decode(&any.value[..]).ok()
            });
        if let Some(route) = route {
            refusal = refusal.with_parsed_route(route.chain, route.nodes);
        }
        refusal
    }

    fn from_bare_code(code: Code, message: String) -> Self {
        let reason = match code {
            Code::InvalidArgument | Code::OutOfRange => Reason::Invalid,
            Code::ResourceExhausted => Reason::Overloaded,
            Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated => {
                Reason::Internal
            }
            _ => Reason::Interrupted,
        };
        Self {
            // An overloaded proxy may have dropped the response, not the request.
            indefinite: matches!(reason, Reason::Interrupted | Reason::Overloaded),
            ..Self::new(reason, format!("{message} (gRPC {code:?})"))
        }
    }

    /// Attaches a route if it is valid. The error is still meaningful without it.
    fn with_parsed_route(
        mut self,
        chain: Option<wire::ChainConfig>,
        nodes: Vec<wire::NodeInfo>,
    ) -> Self {
        if let Some(Ok(chain)) = chain.map(ChainConfig::try_from) {
            let nodes = nodes
                .into_iter()
                .take(limits::CHAIN_MEMBERS_MAX)
                .filter_map(|info| NodeInfo::try_from(info).ok())
                .collect();
            self = self.route(chain, nodes);
        }
        self
    }
}

impl From<&Refusal> for wire::PipeError {
    fn from(refusal: &Refusal) -> Self {
        let (detail, quota_prefix) = refusal.detail_to_wire();
        Self {
            detail: detail.into(),
            quota_prefix,
            reason: refusal.reason.to_wire().into(),
            message: refusal.message.clone(),
            retry_after_ms: refusal
                .retry_after
                .map_or(0, |p| u32::try_from(p.as_millis()).unwrap_or(u32::MAX)),
            indefinite: refusal.indefinite,
            chain: refusal.chain.as_deref().map(wire::ChainConfig::from),
            nodes: refusal.nodes.iter().map(wire::NodeInfo::from).collect(),
        }
    }
}

impl From<wire::PipeError> for Refusal {
    /// Maps an unknown reason from a newer node to [`Reason::Internal`] and keeps its `indefinite`
    /// flag.
    fn from(from: wire::PipeError) -> Self {
        let reason = Reason::from_wire(from.reason).unwrap_or(Reason::Internal);
        let mut refusal = Self::new(reason, from.message);
        refusal.indefinite |= from.indefinite;
        if from.retry_after_ms > 0 {
            refusal = refusal.retry_after(Duration::from_millis(from.retry_after_ms.into()));
        }
        let detail = wire::RefusalDetail::try_from(from.detail).ok();
        refusal
            .with_parsed_detail(detail, from.quota_prefix)
            .with_parsed_route(from.chain, from.nodes)
    }
}

impl From<ParseError> for Refusal {
    fn from(error: ParseError) -> Self {
        Self::new(Reason::Invalid, error.to_string())
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        refusal.to_status()
    }
}

/// Parses a watch position from `ErrorInfo` metadata. Returns `None` if it is incomplete.
fn position_in(metadata: &HashMap<String, String>) -> Option<WatchPosition> {
    let number = |name: &str| metadata.get(name)?.parse().ok();
    Some(WatchPosition {
        shard: ShardId::new(number(SHARD_ID)?),
        seq: Seq::new(number(SEQ)?),
        recovered: number(RECOVERED_EPOCH).map(Epoch::new),
    })
}

/// Returns a key prefix as text: printable ASCII, with `\xNN` for other bytes, quotes and
/// backslashes.
pub(crate) fn escape(prefix: &[u8]) -> String {
    let escape = |byte: &u8| match byte {
        b' '..=b'~' if !b"\"\\".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    prefix.iter().map(escape).collect()
}

/// Undoes [`escape`].
pub(crate) fn unescape(text: &str) -> Option<Bytes> {
    let mut parts = text.split("\\x");
    let mut prefix = Vec::from(parts.next()?);
    for part in parts {
        let (digits, plain) = part.split_at_checked(2)?;
        prefix.push(u8::from_str_radix(digits, 16).ok()?);
        prefix.extend(plain.bytes());
    }
    Some(prefix.into())
}

/// Truncates a message to its size limit, at a character boundary.
fn truncate(mut message: String) -> String {
    if message.len() > limits::REFUSAL_MESSAGE_BYTES_MAX {
        let mut end = limits::REFUSAL_MESSAGE_BYTES_MAX;
        while !message.is_char_boundary(end) {
            end -= 1;
        }
        message.truncate(end);
    }
    message
}
