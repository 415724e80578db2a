//! The results of successful operations.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::Freshness;
use catena_proto::ids::{Epoch, Seq, ShardId};

/// A key's value and metadata, as returned by a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value.
    pub value: Bytes,
    /// The key's version, for use with [`Expect::Version`](crate::Expect::Version).
    pub version: Seq,
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The remaining TTL, overstated by at most one second, or `None` if the key never expires.
    /// Zero means that the key is about to be removed.
    pub ttl: Option<Duration>,
    /// The staleness of the replica that served the read. `None` for a linearizable read.
    pub freshness: Option<Freshness>,
}

/// The value of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The previous value, or `None` if the key did not exist.
    Known(Option<Value>),
    /// The previous value is not available. After a write, this means that an earlier attempt was
    /// executed and its response was lost; the write still happened exactly once. For watches, see
    /// [`WatchEvent::previous`](crate::WatchEvent::previous).
    Lost,
}

/// The result of a successful write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key's new version.
    pub version: Seq,
    /// The shard that holds the key.
    pub shard: ShardId,
}

/// The result of [`Client::delete`](crate::Client::delete).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The log position of the deletion.
    pub version: Seq,
    /// True if the key existed.
    pub existed: bool,
    /// The shard that holds the key.
    pub shard: ShardId,
}

/// The result of [`Client::compare_and_swap`](crate::Client::compare_and_swap).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swap {
    /// The condition held, and the value was set.
    Swapped(Written),
    /// The condition did not hold; nothing was changed.
    Mismatch {
        /// The key's current version, or `None` if it does not exist.
        actual: Option<Seq>,
        /// The shard that holds the key.
        shard: ShardId,
    },
}

/// The result of [`Client::increment`](crate::Client::increment).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter {
    /// The new value.
    pub value: i64,
    /// The key's new version.
    pub version: Seq,
    /// The shard that holds the key.
    pub shard: ShardId,
}

/// One row of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRow {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a keys-only scan. The rows of a page share one buffer, so copy a value
    /// that you keep for long.
    pub value: Bytes,
    /// The key's version.
    pub version: Seq,
    /// The remaining TTL; see [`Value::ttl`].
    pub ttl: Option<Duration>,
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The staleness of the replica that served the row's page. `None` for a linearizable scan.
    pub freshness: Option<Freshness>,
}

/// The result of [`Client::locate`](crate::Client::locate).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Location {
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The epoch of the shard's last `catena chain recover`. A recovery can lose writes, so
    /// versions from before and after it are not comparable.
    pub recovered: Epoch,
    /// True if the versions after that recovery exceed those of the writes that it has lost.
    #[doc(hidden)]
    pub has_version_target: bool,
}
