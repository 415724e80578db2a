//! Errors of the log, each with the reaction that it requires.

use catena_proto::ids::{Seq, ShardId};

use crate::disk::DiskError;

/// A failure to open, append to, sync or trim the log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk has no space for another segment. Nothing of this append was written. Stored data
    /// is safe, and reads still work.
    #[error("cannot append {bytes} bytes to the log: the disk is full; free some space")]
    Full {
        /// The size of the rejected append, in bytes.
        bytes: u64,
    },
    /// A write or fsync failed. The disk's contents are unknown, and the process must exit with
    /// status 4.
    #[error("the log's disk failed, so the node must stop: {0}")]
    Broken(#[source] DiskError),
    /// An earlier write or fsync failed; the log refuses all further operations.
    #[error("the log's disk failed earlier; restart the node")]
    AlreadyBroken,
    /// An entry is too large or does not follow the shard's end. Nothing of this append was
    /// written.
    #[error("invalid log entry for shard {shard}: {why}")]
    Entry {
        /// The shard whose log is affected.
        shard: ShardId,
        /// The reason for the rejection.
        why: String,
    },
    /// The directory cannot be used as this log.
    #[error("cannot open the log: {0}")]
    Open(String),
}

/// A failure to read records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The records were trimmed. The reader needs a state transfer.
    #[error("the log of shard {shard} is trimmed up to {start}")]
    Trimmed {
        /// The shard whose log is affected.
        shard: ShardId,
        /// The log holds the records after this seq.
        start: Seq,
    },
    /// The records are corrupt or unreadable. The replica must be repaired from a peer.
    #[error("the log of shard {shard} is corrupt at {at}: {why}")]
    Damaged {
        /// The shard whose log is affected.
        shard: ShardId,
        /// The first record that cannot be read.
        at: Seq,
        /// A description of the corruption.
        why: String,
    },
    /// An earlier write or fsync failed, so the log's contents are unknown.
    #[error("the log's disk failed earlier; restart the node")]
    Broken,
}
