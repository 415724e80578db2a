//! Client requests ("calls") and their responses, as domain types.
//!
//! Calls are sent individually (`Kv`) or batched on a pipe (`KvStream.Pipe`). Their wire encoding
//! is in `conversion::kv` and `conversion::pipe`.

use std::time::Duration;

use bytes::Bytes;

use crate::batch::Batch;
use crate::config::{ChainConfig, KeyRange, NodeInfo};
use crate::errors::Refusal;
use crate::ids::{ClusterId, Epoch, Seq, SessionId, ShardId};
use crate::op::{Command, Found, Outcome, RequestId, Row, WriteOp};
use crate::turn::Granted;

/// The gRPC metadata key with which a unary call or a scan names the chain epoch of its route, in
/// decimal. It has the effect of [`Call::epoch`].
pub const ROUTE_EPOCH_METADATA: &str = "catena-route-epoch";

/// The ID of a request on one pipe, chosen by the client and echoed in the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId(u64);

impl CallId {
    /// Wraps a raw number.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the raw number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Bounds on the staleness of a stale read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StaleBound {
    /// The maximum lag in milliseconds. `None` means unbounded.
    pub lag_ms_max: Option<u64>,
    /// The minimum log position that the replica must have applied, such as that of the reader's
    /// last write. Zero means no minimum.
    pub seen: Seq,
}

/// The staleness of the replica that served a stale read. All zero for a linearizable read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The replica had applied all writes up to this log position.
    pub applied: Seq,
    /// The state includes every write acknowledged more than this many milliseconds ago.
    /// [`Freshness::LAG_UNKNOWN`] if the lag is unknown.
    pub lag_ms: u64,
}

impl Freshness {
    /// The lag reported by a node that has not been up to date since it started.
    pub const LAG_UNKNOWN: u64 = u64::MAX;
}

/// One request on a pipe, already routed by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The request's ID on this pipe.
    pub id: CallId,
    /// The shard that holds the key, according to the client's routes.
    pub shard: ShardId,
    /// The chain epoch of the client's route, if known. A node refuses a route from before the
    /// shard's latest recovery, and returns the current one.
    pub epoch: Option<Epoch>,
    /// The time left until the client's deadline. `None` selects the node's default.
    pub timeout: Option<Duration>,
    /// The operation.
    pub body: CallBody,
}

/// The operation of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallBody {
    /// A read of one key.
    Get {
        /// The key.
        key: Bytes,
        /// The bounds of a stale read. `None` makes the read linearizable.
        stale: Option<StaleBound>,
    },
    /// A state-changing command, which the head of the chain executes.
    Command {
        /// The request ID that deduplicates retries. Without one, the request must not be resent.
        request: Option<RequestId>,
        /// The command.
        command: Command,
    },
    /// A scan within one shard, of at most 1,000 rows. Its `header` and `one_moment` are not sent.
    Scan(Box<ScanCall>),
}

/// The response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResponse {
    /// The key exists.
    Row {
        /// The key's value, version and TTL.
        row: Row,
        /// The staleness of the replica that served a stale read; zero for a linearizable read.
        freshness: Freshness,
    },
    /// The key does not exist.
    Absent {
        /// The staleness of the replica that served a stale read. For a linearizable read, `applied`
        /// is a committed position at or after the key's last deletion, or zero for a custom
        /// client.
        freshness: Freshness,
    },
    /// The command was executed and committed.
    Outcome(Outcome),
    /// The request failed.
    Refused(Refusal),
    /// All rows of a scan.
    Page(Box<ScanPage>),
    /// A turn was granted.
    Turn(Box<Granted>),
}

/// Metadata of every unary request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The cluster that the sender expects. Optional for clients, and checked if present.
    pub cluster: Option<ClusterId>,
    /// True if a node has already forwarded the request. A request is forwarded at most once.
    pub forwarded: bool,
}

/// A read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetCall {
    /// The request metadata.
    pub header: Header,
    /// The key.
    pub key: Bytes,
    /// The bounds of a stale read. `None` makes the read linearizable.
    pub stale: Option<StaleBound>,
}

/// A write to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteCall {
    /// The request metadata.
    pub header: Header,
    /// The request ID that deduplicates retries. Without one, the request must not be resent.
    pub request: Option<RequestId>,
    /// The key.
    pub key: Bytes,
    /// The operation.
    pub op: WriteOp,
}

/// An atomic batch within one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchCall {
    /// The request metadata.
    pub header: Header,
    /// The request ID that deduplicates retries. Without one, the request must not be resent.
    pub request: Option<RequestId>,
    /// The batch.
    pub batch: Batch,
}

/// An ordered scan of a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanCall {
    /// The request metadata.
    pub header: Header,
    /// The keys to scan. An empty range has no rows.
    pub range: KeyRange,
    /// The maximum number of rows. `None` means no limit.
    pub limit: Option<u64>,
    /// True for descending key order.
    pub reverse: bool,
    /// The bounds of a stale scan. `None` makes each page linearizable.
    pub stale: Option<StaleBound>,
    /// True to omit values.
    pub keys_only: bool,
    /// True for a snapshot scan: all pages of a shard are read from one point-in-time snapshot.
    pub one_moment: bool,
}

/// A non-atomic deletion of a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRangeCall {
    /// The request metadata.
    pub header: Header,
    /// The keys to delete. An empty range deletes nothing.
    pub range: KeyRange,
}

/// A request to open a session in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenSessionCall {
    /// The request metadata.
    pub header: Header,
    /// The shard.
    pub shard: ShardId,
}

/// A request to close a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CloseSessionCall {
    /// The request metadata.
    pub header: Header,
    /// The shard.
    pub shard: ShardId,
    /// The session to close.
    pub session: SessionId,
}

/// A request for a page of routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutesCall {
    /// The request metadata.
    pub header: Header,
    /// The page starts with the chain that holds this key.
    pub start: Bytes,
    /// The maximum number of chains. `None` selects the node's page size.
    pub chains_max: Option<usize>,
}

/// The response to a [`GetCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResponse {
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The row, or `None` if the key does not exist.
    pub row: Option<Row>,
    /// The staleness of the replica that served a stale read; zero for a linearizable read.
    pub freshness: Freshness,
}

/// The response to a [`WriteCall`] or a [`BatchCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResponse {
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The committed outcome.
    pub outcome: Outcome,
    /// The rows that the batch read.
    pub found: Found,
}

/// A key and its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRow {
    /// The key.
    pub key: Bytes,
    /// The key's value, version and TTL.
    pub row: Row,
}

/// One page of a scan, read atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The shard that holds the rows.
    pub shard: ShardId,
    /// The rows, in the scan's order.
    pub rows: Vec<ScanRow>,
    /// The staleness of the replica that served a stale scan; zero for a linearizable scan.
    pub freshness: Freshness,
}

/// A page of routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutesPage {
    /// The cluster of the responding node.
    pub cluster: ClusterId,
    /// The chains, ordered by start key.
    pub chains: Vec<ChainConfig>,
    /// The addresses of the chains' members.
    pub nodes: Vec<NodeInfo>,
    /// The start key of the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

/// The metadata of a scan whose client tracks the positions that it has seen. The versions of the
/// rows are not enough for that, because a scan also shows which keys were deleted.
pub const POSITIONS_METADATA: &str = "catena-positions";

/// The header with a random number that all connections of one client share, for fair shares.
pub const CLIENT_HEADER: &str = "catena-client";

/// The header of a call that a node forwards. The message has `hops`, but is not decoded yet.
pub const FORWARDED_HEADER: &str = "catena-forwarded";

/// The header of the requests that a node's listeners send for their clients.
pub const LISTENER_HEADER: &str = "catena-listener";

/// The header with which an admin's requests reach the rows of a standby, for `catena standby`.
/// Its value is a number, which the masters compare with the config's (V6).
pub const FOLLOWER_HEADER: &str = "catena-follower";

/// The `seen` bound that stands for a write without a position, and makes a read linearizable. No log
/// reaches it, and JSON numbers hold it exactly.
pub const SEEN_ALL: u64 = (1 << 53) - 1;
