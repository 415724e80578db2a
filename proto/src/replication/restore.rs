//! Rows from a backup, which are loaded with their original versions (rule V2).

use std::time::Duration;

use bytes::Bytes;

use crate::call::Header;
use crate::ids::{Seq, ShardId};
use crate::limits;
use crate::op::RequestId;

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

/// A request to raise a shard's log to a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaiseVersionsCall {
    /// The request metadata.
    pub header: Header,
    /// The shard.
    pub shard: ShardId,
    /// The position that all later versions exceed.
    pub floor: Seq,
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
        let ms = |ttl: Duration| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.ttl.map(|ttl| ms(ttl).max(1))
    }

    /// Describes the limit that the row violates, if any.
    fn violation(&self) -> Option<String> {
        let (key, key_max) = (self.key.len(), limits::KEY_BYTES_MAX);
        let (value, value_max) = (self.value.len(), limits::VALUE_BYTES_MAX);
        if key == 0 || key > key_max {
            Some(format!("it has {key} bytes; 1 to {key_max} are allowed"))
        } else if value > value_max {
            Some(format!(
                "its value has {value} bytes; at most {value_max} are allowed"
            ))
        } else if self.version == Seq::ZERO {
            Some("its version is 0; versions start at 1".to_owned())
        } else if self.ttl.is_some_and(|ttl| ttl > limits::TTL_MAX) {
            Some("its TTL exceeds 100 years".to_owned())
        } else {
            None
        }
    }
}

/// Checks that each row is within its limits, and that the keys strictly ascend.
///
/// # Errors
/// The first invalid row.
pub fn check_rows(rows: &[RestoredRow]) -> Result<(), InvalidRow> {
    let mut previous = None;
    for row in rows {
        let is_in_order = previous.replace(&row.key) < Some(&row.key);
        let disorder = || "keys must be unique and in ascending order".to_owned();
        if let Some(why) = row.violation().or_else(|| (!is_in_order).then(disorder)) {
            let shown = row.key.len().min(KEY_SHOWN_BYTES_MAX);
            let key = row.key[..shown].escape_ascii().to_string();
            return Err(InvalidRow { key, why });
        }
    }
    Ok(())
}
