//! How fellows compare their copies of a shard, and how one gets a row from another.
//!
//! Copies are compared by short forms of their rows. What follows from a
//! difference is `chainnode::repair`'s matter.

use bytes::Bytes;

use crate::config::KeyRange;
use crate::ids::{Epoch, Seq, ShardId};
use crate::message::StateRow;

#[doc(hidden)]
pub use crate::compat::repair::*;

/// The short form of what a copy has under a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowDigest {
    /// The row's version; zero if it cannot be read.
    pub version: Seq,
    /// A hash of the row; of its bytes as they are if they are damaged.
    pub sum: u64,
    /// The bytes fail their own checksum.
    pub damaged: bool,
}

/// Which copy is asked for, and from which position on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRef {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that both replicas are in.
    pub epoch: Epoch,
    /// The state has come at least this far.
    pub as_of: Seq,
}

/// "What do you have of these keys?"
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareCall {
    /// The copy.
    pub of: ReplicaRef,
    /// The keys.
    pub range: KeyRange,
    /// What the sender has of them, as one number.
    pub digest: u64,
}

/// What a copy has of some keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The position of the state that was looked at.
    pub applied: Seq,
    /// The prints, in key order; `None` if their digest is the sender's.
    pub rows: Option<Vec<(Bytes, RowDigest)>>,
    /// Nothing on that node is known to be damaged: whoever cannot read its own copy may give it up.
    pub vouches: bool,
}

/// "Give me this row."
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchRowCall {
    /// The copy.
    pub of: ReplicaRef,
    /// The key.
    pub key: Bytes,
}

/// A row of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedRow {
    /// The position of the state that it was read from.
    pub applied: Seq,
    /// The row, if there is one.
    pub row: Option<StateRow>,
}
