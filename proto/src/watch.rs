//! Watches: what becomes of keys, in the order in which it was committed, from any position on.
//!
//! A committed record is the same on every member of its chain, so a position is good at each of them: a watch
//! that breaks at one goes on at another, strictly after what was seen.

use bytes::Bytes;

use crate::call::Header;
use crate::config::KeyRange;
use crate::ids::{Epoch, Seq, ShardId};
use crate::op::Row;

#[doc(hidden)]
pub use crate::compat::watch::*;

/// A place in the changes of one shard: everything up to `seq` has been seen, this included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchPosition {
    /// The shard.
    pub shard: ShardId,
    /// Its newest record that was seen.
    pub seq: Seq,
    /// The history that `seq` counts in, named by the chain's newest recovery with loss of data (rule M3): after
    /// another one the same number may be another record's. `None` is not checked.
    pub recovered: Option<Epoch>,
}

/// Where a watch begins in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFrom {
    /// After these positions; a shard that is not named is watched from now on.
    Positions(Vec<WatchPosition>),
    /// After this `seq`, for a range that lies in one shard.
    Seq(Seq),
}

/// A watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchCall {
    /// Cluster and hops.
    pub header: Header,
    /// The keys.
    pub range: KeyRange,
    /// Where it begins.
    pub from: WatchFrom,
    /// Whether changes are to tell what the key held before.
    pub previous_wanted: bool,
    /// Whether whoever asks can read [`KeyChange::Longer`]; programs of 0.1 cannot.
    pub appends_known: bool,
}

/// What one record did to one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WatchChange {
    /// The record; it is the key's version from then on, or that of its end.
    pub seq: Seq,
    /// The key.
    pub key: Bytes,
    /// What became of it.
    pub now: KeyChange,
    /// What it held before, if that is wanted and known; `Some(None)`: it did not exist.
    pub previous: Option<Option<Row>>,
}

/// What became of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyChange {
    /// It has this value, whichever operation wrote it.
    Put(Bytes),
    /// Its value, which is long, has more at its end; nothing more if only its time to live is new.
    Longer {
        /// The key's version before: that of the value which the new one begins with.
        base: Seq,
        /// What came to it.
        suffix: Bytes,
    },
    /// Somebody deleted it.
    Deleted,
    /// Its time to live was over.
    Expired,
}

impl KeyChange {
    /// Bytes of the value that it tells; none if the key is gone.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Put(value) | Self::Longer { suffix: value, .. } => value.len(),
            Self::Deleted | Self::Expired => 0,
        }
    }
}

/// Changes of one shard, in order, and how far they reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    /// Everything up to here is in this batch or was in an earlier one.
    pub position: WatchPosition,
    /// By `seq`; all that one record did is in the same batch. Empty: a mark of progress.
    pub changes: Vec<WatchChange>,
}
