//! The entries that callers append, and the record groups that reads return.

use bytes::Bytes;
use catena_proto::ids::{LogGeneration, Origin, Seq, ShardId};

use crate::frame::{self, Kind};

/// Maximum payload of a frame, in bytes: the largest record group that replicas accept.
pub const ENTRY_BYTES_MAX: usize = catena_proto::limits::GROUP_BYTES_MAX;

/// An entry to append. Recovery replays entries in append order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A contiguous batch of records, which is opaque to the log.
    Group {
        /// The shard whose log the entry belongs to.
        shard: ShardId,
        /// The epoch and incarnation of the head that created the records.
        origin: Origin,
        /// The seq of the first record. It must directly follow the shard's end.
        first: Seq,
        /// The seq of the last record.
        last: Seq,
        /// The encoded records, at most [`ENTRY_BYTES_MAX`] bytes.
        records: Bytes,
    },
    /// Truncates the shard's log: records after `after` are discarded, and the next group continues
    /// from there.
    Cut {
        /// The shard whose log the entry belongs to.
        shard: ShardId,
        /// The last seq that is kept.
        after: Seq,
        /// The replica's log generation from now on (rule L3).
        generation: LogGeneration,
    },
    /// Discards all records of the shard and restarts its log after `base`.
    Reset {
        /// The shard whose log the entry belongs to.
        shard: ShardId,
        /// The seq that precedes the next record.
        base: Seq,
        /// The origin of the record at `base`.
        origin: Origin,
        /// The replica's log generation from now on.
        generation: LogGeneration,
    },
    /// The shard's metadata. The newest entry wins and survives trimming.
    Meta {
        /// The shard whose log the entry belongs to.
        shard: ShardId,
        /// The encoded metadata. It should be small, and must not exceed [`ENTRY_BYTES_MAX`].
        blob: Bytes,
    },
}

/// A group of records read from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredGroup {
    /// The epoch and incarnation of the head that created the records.
    pub origin: Origin,
    /// The seq of the first record.
    pub first: Seq,
    /// The seq of the last record.
    pub last: Seq,
    /// The last valid seq. Later records of the group were truncated; the caller must drop them.
    pub valid_to: Seq,
    /// The encoded records.
    pub records: Bytes,
}

static EMPTY_PAYLOAD: Bytes = Bytes::new();

/// A frame that is about to be written: an [`Entry`] or one of the log's internal frames.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Draft<'a> {
    pub(crate) shard: ShardId,
    pub(crate) kind: Kind,
    /// The shard's log generation is raised to at least this value.
    pub(crate) generation: LogGeneration,
    pub(crate) payload: &'a Bytes,
}

impl Draft<'_> {
    pub(crate) fn of(entry: &Entry) -> Draft<'_> {
        match entry {
            Entry::Group {
                shard,
                origin,
                first,
                last,
                records,
            } => {
                let kind = Kind::Group {
                    origin: *origin,
                    first: *first,
                    last: *last,
                };
                Draft::with(*shard, kind, records)
            }
            Entry::Cut {
                shard,
                after,
                generation,
            } => Draft {
                generation: *generation,
                ..Draft::bare(*shard, Kind::Cut { after: *after })
            },
            Entry::Reset {
                shard,
                base,
                origin,
                generation,
            } => {
                let kind = Kind::Reset {
                    base: *base,
                    origin: *origin,
                    copied: 0,
                };
                Draft {
                    generation: *generation,
                    ..Draft::bare(*shard, kind)
                }
            }
            Entry::Meta { shard, blob } => Draft::with(*shard, Kind::Meta, blob),
        }
    }

    /// Creates a draft without a payload.
    pub(crate) const fn bare(shard: ShardId, kind: Kind) -> Self {
        Self {
            shard,
            kind,
            generation: LogGeneration::ZERO,
            payload: &EMPTY_PAYLOAD,
        }
    }

    pub(crate) const fn frame_bytes(&self) -> usize {
        frame::frame_bytes(self.payload.len())
    }
}

impl<'a> Draft<'a> {
    /// Creates a draft with a payload that leaves the generation unchanged.
    pub(crate) const fn with(shard: ShardId, kind: Kind, payload: &'a Bytes) -> Self {
        Self {
            shard,
            kind,
            generation: LogGeneration::ZERO,
            payload,
        }
    }
}
