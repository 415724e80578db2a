//! The rows in which a standby keeps its follower's state. See `docs/internals/standby.md`.
//!
//! This is a stored format. Field numbers must not change.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::op::Row;
use catena_proto::restore::MirroredRow;
use prost::{Enumeration, Message};

use crate::Metadata;
use crate::objects::Config;
use crate::read::Bookmark;
use crate::store::BackupError;

/// The work that a standby is at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// The rows are of no use, and must be deleted before a load.
    Clearing = 0,
    /// The rows before `loaded_until` are those of the staged bookmark.
    Loading = 1,
    /// The staged cut makes the rows equal to a state of the primary.
    Following = 2,
    /// Like `Following`, but the cut has completed the decided transactions, so none can follow it.
    Final = 3,
    /// The final cut is applied, and the shards are being raised to `floor`.
    Raising = 4,
}

/// Bytes of any length, which are stored in numbered rows.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Blob {
    /// The random number in the keys of the rows.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The number of rows.
    #[prost(uint32, tag = "2")]
    pub rows: u32,
}

/// The row that names all others. A follower changes it only by a compare-and-swap.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Progress {
    /// The random number of the process that follows; 0 if it has left.
    #[prost(fixed64, tag = "1")]
    pub follower: u64,
    /// The [`Phase`].
    #[prost(enumeration = "Phase", tag = "2")]
    pub phase: i32,
    /// The position to which every shard is raised before rows are written.
    #[prost(uint64, tag = "3")]
    pub floor: u64,
    /// The highest limit that any request of a follower may have (rule V4).
    #[prost(uint64, tag = "4")]
    pub limit: u64,
    /// A number that changes when the standby itself is recovered with a loss of data.
    #[prost(uint64, tag = "5")]
    pub recoveries: u64,
    /// The newest [`Cut`].
    #[prost(message, optional, tag = "6")]
    pub cut: Option<Blob>,
    /// The Unix time of the primary's state after that cut.
    #[prost(uint64, tag = "7")]
    pub cut_ms: u64,
    /// The Unix time at which a load has begun; 0 after its end.
    #[prost(uint64, tag = "8")]
    pub load_began_ms: u64,
    /// The first key of the primary that the load may lack.
    #[prost(bytes = "bytes", tag = "9")]
    pub loaded_until: Bytes,
    /// The primary's newest [`Metadata`].
    #[prost(message, optional, tag = "10")]
    pub metadata: Option<Blob>,
    /// The ID of the metadata whose users, quotas and settings the standby has.
    #[prost(fixed64, tag = "11")]
    pub applied_metadata: u64,
    /// The digests of the users, rights, quotas and patterns that may have come from the primary.
    #[prost(message, optional, tag = "12")]
    pub carried: Option<Blob>,
    /// The address of the primary's store, without credentials.
    #[prost(string, tag = "13")]
    pub store: String,
    /// The lag above which the standby raises its alarm.
    #[prost(uint64, optional, tag = "14", default = "120000")]
    pub lag_max_ms: Option<u64>,
    /// The reason why the standby does not advance; empty if none is known.
    #[prost(string, tag = "15")]
    pub why: String,
}

impl Progress {
    /// Decodes the row.
    ///
    /// # Errors
    /// The bytes are invalid, or of a later release.
    pub fn parse(bytes: Bytes) -> Result<Self, BackupError> {
        let progress = Self::decode(bytes).map_err(invalid)?;
        Phase::try_from(progress.phase).map_err(invalid)?;
        Ok(progress)
    }

    /// Encodes the row.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Returns the time of the state that the standby can be promoted with, or `None` during a load.
    #[must_use]
    pub fn promotable_ms(&self) -> Option<u64> {
        let is_loading = matches!(self.phase(), Phase::Clearing | Phase::Loading);
        (!is_loading).then_some(self.cut_ms)
    }
}

/// The changes that lead from one state of the primary to a later one.
#[derive(Clone, PartialEq, Message)]
pub struct Cut {
    /// The place in the primary's logs after the changes.
    #[prost(message, required, tag = "1")]
    pub bookmark: Bookmark,
    /// At most one change of each key, in key order.
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<KeyChange>,
}

/// The new state of a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyChange {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The version; `None` if the key is deleted.
    #[prost(uint64, optional, tag = "2")]
    pub version: Option<u64>,
    /// The value, or the bytes that are appended to that of `base`.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// The version that the key had after the previous cut, if the change is an append.
    #[prost(uint64, optional, tag = "4")]
    pub base: Option<u64>,
    /// The remaining TTL plus [`Bookmark::elapsed_ms`].
    #[prost(uint64, optional, tag = "5")]
    pub ttl_ms: Option<u64>,
}

/// Converts a change that is no append.
impl From<KeyChange> for MirroredRow {
    fn from(change: KeyChange) -> Self {
        Self {
            key: change.key,
            row: change.version.map(|version| Row {
                value: change.value,
                version: Seq::new(version),
                ttl: change.ttl_ms.map(Duration::from_millis),
            }),
        }
    }
}

impl Cut {
    /// Decodes the result of [`Self::to_bytes`].
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn parse(bytes: Bytes) -> Result<Self, BackupError> {
        Self::decode(bytes).map_err(invalid)
    }

    /// Encodes the cut.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

impl Metadata {
    /// Decodes the result of [`Self::to_bytes`].
    ///
    /// # Errors
    /// The bytes are invalid.
    pub fn parse(bytes: Bytes) -> Result<Self, BackupError> {
        Self::of_object(Config::decode(bytes).map_err(invalid)?).map_err(invalid)
    }

    /// Encodes the metadata as a config object has it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_object(None).encode_to_vec().into()
    }
}

pub(crate) fn invalid(why: impl std::fmt::Display) -> BackupError {
    BackupError::Local(format!("the standby's own state is unreadable: {why}"))
}
