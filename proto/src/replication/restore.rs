//! Rows from a backup, which are loaded with their original versions (rules V2, V4).

use std::time::Duration;

use bytes::Bytes;

use crate::call::Header;
use crate::ids::{Seq, ShardId};
use crate::limits;
use crate::op::{RequestId, Row};

/// The longest part of a key in an error message, which then stays within the limit of a refusal.
const KEY_SHOWN_BYTES_MAX: usize = 128;

/// A row from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RestoredRow {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The version that the row had, and keeps.
    pub version: Seq,
    /// The remaining TTL, or `None` if the key never expires. Less than a millisecond counts as
    /// one.
    pub ttl: Option<Duration>,
}

/// The new state of a key in a standby.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MirroredRow {
    /// The key.
    pub key: Bytes,
    /// The row with the version that it has in the primary, or `None` if the key is deleted.
    pub row: Option<Row>,
}

/// Changes of a standby's rows in one shard, which form one record (rule V4).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Mirror {
    /// The changes, in strictly ascending key order. Never empty.
    pub rows: Vec<MirroredRow>,
    /// The first log position at which the record is refused.
    pub limit: Seq,
}

/// A skip of a shard's log (rule V1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Raise {
    /// The position that all later versions exceed.
    pub floor: Seq,
    /// In a standby, the log time that passes with the skip, in milliseconds (rule X2).
    pub elapsed_ms: u64,
}

impl From<Seq> for Raise {
    fn from(floor: Seq) -> Self {
        let elapsed_ms = 0;
        Self { floor, elapsed_ms }
    }
}

/// A request to raise a shard's log to a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaiseVersionsCall {
    /// The request metadata.
    pub header: Header,
    /// The shard.
    pub shard: ShardId,
    /// The skip.
    pub raise: Raise,
    /// The end of the shard's range that the caller expects; empty for the last shard.
    pub end_key: Option<Bytes>,
}

/// A request to load rows into one shard, as one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadRowsCall {
    /// The request metadata.
    pub header: Header,
    /// The request ID that deduplicates retries.
    pub request: Option<RequestId>,
    /// The rows, in ascending key order. Never empty.
    pub rows: Vec<RestoredRow>,
}

/// A request to change rows in one shard of a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorRowsCall {
    /// The request metadata.
    pub header: Header,
    /// The request ID that deduplicates retries.
    pub request: Option<RequestId>,
    /// The changes.
    pub mirror: Mirror,
}

/// The reason why a row cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot restore the key \"{key}\": {why}")]
pub struct InvalidRow {
    /// The start of the key, escaped.
    key: String,
    why: String,
}

impl RestoredRow {
    /// Returns the size of the key and the value, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    /// Returns the remaining TTL in whole milliseconds, at least one.
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        self.ttl.map(whole_ms)
    }
}

impl MirroredRow {
    /// Returns the size of the key and the value, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.row.as_ref().map_or(0, |row| row.value.len())
    }

    /// Like [`RestoredRow::ttl_ms`].
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        self.row.as_ref()?.ttl.map(whole_ms)
    }
}

impl From<RestoredRow> for MirroredRow {
    fn from(row: RestoredRow) -> Self {
        Self {
            key: row.key,
            row: Some(Row {
                value: row.value,
                version: row.version,
                ttl: row.ttl,
            }),
        }
    }
}

fn whole_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Checks that each row is within its limits, and that the keys strictly ascend.
///
/// # Errors
/// The first invalid row.
pub fn check_rows(rows: &[RestoredRow]) -> Result<(), InvalidRow> {
    let violation = |row: &RestoredRow| row_violation(&row.value, row.version, row.ttl);
    check_keys(rows.iter().map(|row| (&row.key, violation(row))))
}

/// Like [`check_rows`].
///
/// # Errors
/// The first invalid row.
pub fn check_mirrored_rows(rows: &[MirroredRow]) -> Result<(), InvalidRow> {
    let violation = |row: &Row| row_violation(&row.value, row.version, row.ttl);
    let violations = rows
        .iter()
        .map(|change| change.row.as_ref().and_then(violation));
    check_keys(rows.iter().map(|change| &change.key).zip(violations))
}

/// Describes the limit that a row violates, if any.
fn row_violation(value: &[u8], version: Seq, ttl: Option<Duration>) -> Option<String> {
    let (bytes, max) = (value.len(), limits::VALUE_BYTES_MAX);
    if bytes > max {
        Some(format!(
            "its value has {bytes} bytes; at most {max} are allowed"
        ))
    } else if version == Seq::ZERO {
        Some("its version is 0; versions start at 1".to_owned())
    } else if ttl.is_some_and(|ttl| ttl > limits::TTL_MAX) {
        Some("its TTL exceeds 100 years".to_owned())
    } else {
        None
    }
}

/// Checks the sizes and the order of keys, each of which comes with the violation of its row.
fn check_keys<'a>(
    keys: impl Iterator<Item = (&'a Bytes, Option<String>)>,
) -> Result<(), InvalidRow> {
    let (mut previous, max) = (None, limits::KEY_BYTES_MAX);
    for (key, violation) in keys {
        let why = if key.is_empty() || key.len() > max {
            format!("it has {} bytes; 1 to {max} are allowed", key.len())
        } else if let Some(violation) = violation {
            violation
        } else if previous.replace(key) >= Some(key) {
            "keys must be unique and in ascending order".to_owned()
        } else {
            continue;
        };
        let key = key[..key.len().min(KEY_SHOWN_BYTES_MAX)].escape_ascii();
        let key = key.to_string();
        return Err(InvalidRow { key, why });
    }
    Ok(())
}
