//! What a caller is told when an operation has an answer.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::Freshness;
use catena_proto::ids::{Seq, ShardId};

/// A key's value, as a read returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value.
    pub value: Bytes,
    /// The `seq` of the record that wrote it: the version for a `compare_and_swap`.
    pub version: Seq,
    /// The shard that holds the key.
    pub shard: ShardId,
    /// What is left of the key's time to live, a second too much at most; `None` is for ever. With nothing left it will be gone at any moment.
    pub ttl: Option<Duration>,
    /// How old the answer is; of stale reads only.
    pub freshness: Option<Freshness>,
}

/// What a key held before a write; `None` if it did not exist.
///
/// [`Previous::Lost`] is rare: an earlier try did the write, and its answer never came.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// This.
    Known(Option<Value>),
    /// The write was done once, as it should, and what it replaced is not known any more.
    Lost,
}

/// A key was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key's new version.
    pub version: Seq,
    /// The shard that holds the key.
    pub shard: ShardId,
}

/// A key is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The `seq` of the removal.
    pub version: Seq,
    /// Whether the key had existed.
    pub existed: bool,
    /// The shard that holds the key.
    pub shard: ShardId,
}

/// A `compare_and_swap` was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swap {
    /// The condition held, and the value is set.
    Swapped(Written),
    /// The condition did not hold; nothing was changed.
    Mismatch {
        /// The key's version; `None` when it does not exist.
        actual: Option<Seq>,
        /// The shard that holds the key.
        shard: ShardId,
    },
}

/// A counter was changed.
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
    /// The value. Rows of one page share their memory: copy a value to keep it for long.
    pub value: Bytes,
    /// The `seq` of the record that wrote it.
    pub version: Seq,
    /// What is left of the key's time to live; see [`Value::ttl`].
    pub ttl: Option<Duration>,
    /// The shard that holds the key.
    pub shard: ShardId,
    /// How old its page was when it was read; of stale scans only.
    pub freshness: Option<Freshness>,
}
