//! Anti-entropy messages: peers compare replicas by row digests and fetch rows for repair.
//!
//! `chainnode::scrub` decides what to do about a difference.

use bytes::Bytes;

use crate::config::KeyRange;
use crate::ids::{Epoch, Seq, ShardId};
use crate::message::StateRow;

/// The digest of one row in a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowDigest {
    /// The row's version; zero if it cannot be read.
    pub version: Seq,
    /// A hash of the row, or of its raw bytes if it is corrupt.
    pub sum: u64,
    /// True if the row is corrupt: it fails its checksum.
    pub damaged: bool,
}

/// The replica that a request addresses, and the minimum position of its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRef {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that both replicas are in.
    pub epoch: Epoch,
    /// The log position that the addressed replica must have applied.
    pub as_of: Seq,
}

/// A request to compare a key range with the sender's replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareCall {
    /// The replica to read.
    pub of: ReplicaRef,
    /// The keys to compare.
    pub range: KeyRange,
    /// The digest of the sender's rows in the range.
    pub digest: u64,
}

/// The response to a [`CompareCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The log position of the state that was read.
    pub applied: Seq,
    /// The row digests in key order, or `None` if the range digests match.
    pub rows: Option<Vec<(Bytes, RowDigest)>>,
    /// True if the responder knows of no corruption in its replica. A peer whose own replica is
    /// unreadable may then discard that replica.
    pub vouches: bool,
}

/// A request for one row, to repair the sender's copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchRowCall {
    /// The replica to read.
    pub of: ReplicaRef,
    /// The key.
    pub key: Bytes,
}

/// The response to a [`FetchRowCall`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedRow {
    /// The log position of the state that was read.
    pub applied: Seq,
    /// The row, if the key exists.
    pub row: Option<StateRow>,
}
