//! The newest writes of the source, by which it is recognized later.
//!
//! Two etcds that were started with the same flags have the same cluster ID, and may have reached
//! the same revision. Even if both come from one snapshot, their newest writes differ.

use bytes::Bytes;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::error::{ImportError, Result};
use super::source::Source;
use crate::wire::KeyValue;

/// The number of writes that are kept, and the longest key among them. They are stored in one row.
const WITNESSES_MAX: usize = 16;
const KEY_BYTES_MAX: usize = 512;

/// The newest puts of different keys, from old to new. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Witnesses(Vec<Witness>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Witness {
    key: Bytes,
    revision: i64,
    value_hash: u64,
}

impl Witnesses {
    pub(super) fn add(&mut self, kv: &KeyValue) {
        let is_older = |known: &Witness| known.revision < kv.mod_revision;
        let has_room = self.0.len() < WITNESSES_MAX || is_older(&self.0[0]);
        if has_room && kv.key.len() <= KEY_BYTES_MAX {
            self.0.retain(|known| known.key != kv.key);
            let witness = Witness {
                // A copy, because the key would keep its page in memory.
                key: Bytes::copy_from_slice(&kv.key),
                revision: kv.mod_revision,
                value_hash: xxh3_64(&kv.value),
            };
            self.0.insert(self.0.partition_point(is_older), witness);
            self.0.drain(..self.0.len().saturating_sub(WITNESSES_MAX));
        }
    }

    /// Returns true if `source` has had these writes, or `None` if it has compacted them all.
    pub(super) async fn are_in(&self, source: &Source) -> Result<Option<bool>> {
        let results = try_join_all(self.0.iter().map(|witness| witness.is_in(source))).await?;
        let known = results
            .into_iter()
            .flatten()
            .reduce(|all, next| all && next);
        Ok(known.or(self.0.is_empty().then_some(true)))
    }
}

impl Witness {
    async fn is_in(&self, source: &Source) -> Result<Option<bool>> {
        let (mut kv, current) = source.get(self.key.clone(), 0).await?;
        let has_changed = kv.as_ref().is_none_or(|kv| kv.mod_revision > self.revision);
        if has_changed && current > self.revision {
            kv = match source.get(self.key.clone(), self.revision).await {
                Err(ImportError::Compacted) => return Ok(None),
                found => found?.0,
            };
        }
        let found = kv.map(|kv| (kv.mod_revision, xxh3_64(&kv.value)));
        Ok(Some(found == Some((self.revision, self.value_hash))))
    }
}
