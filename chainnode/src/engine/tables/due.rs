//! Searches of the expiry index.

use std::ops::ControlFlow;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq, ShardId};

use super::{Tables, TablesView, walk_prefix};
use crate::engine::store::{ChangeList, Space, Store};
use crate::engine::{DueKeys, EngineError, StoredRow, View, meta};

/// Places in the index of expiring rows that one search looks at, each with a read of its row: some 10 ms.
const DUE_LOOKED_AT_MAX: usize = 4096;

/// A row's place in the index of expiring rows.
struct DuePlace {
    place: Bytes,
    key: Bytes,
    expires: LogTime,
    version: Seq,
}

impl<S: Store> Tables<S> {
    /// See [`crate::engine::Engine::due`].
    pub(super) fn find_due(
        &self,
        shard: ShardId,
        until: LogTime,
        keys_max: usize,
    ) -> Result<DueKeys, EngineError> {
        // Nothing is applied meanwhile: what is found fits the position, and a place that is cleared is not in use.
        let _writer = self.writer.lock();
        let as_of = TablesView(self.store.snapshot()).progress(shard)?.applied;
        let (places, next) = self.due_places(shard, until)?;
        let mut due = DueKeys {
            as_of,
            keys: Vec::new(),
            next,
        };
        let mut left_behind = Vec::new();
        for place in places {
            let row = match self.stored(&place.key) {
                // Whoever reads the row finds the damage; the others' time is up all the same.
                Err(EngineError::Damaged { .. }) => continue,
                found => found?,
            };
            let lives =
                |row: StoredRow| row.version == place.version && row.expires == Some(place.expires);
            if !row.is_some_and(lives) {
                left_behind.push(place.place);
            } else if due.keys.len() < keys_max {
                due.keys.push((place.key, place.version, place.expires));
            } else {
                due.next = Some(place.expires);
                break;
            }
        }
        if !left_behind.is_empty() {
            let bytes = left_behind.iter().map(Bytes::len).sum();
            let mut changes = ChangeList::with_capacity(left_behind.len(), bytes);
            for place in &left_behind {
                changes.raw(Space::Meta, place, None);
            }
            changes.commit_to(&self.store)?;
        }
        Ok(due)
    }

    /// The first places of a shard's index up to `until`, and the time of the one behind them.
    fn due_places(
        &self,
        shard: ShardId,
        until: LogTime,
    ) -> Result<(Vec<DuePlace>, Option<LogTime>), EngineError> {
        let (mut found, mut next) = (Vec::new(), None);
        let snapshot = self.store.snapshot();
        walk_prefix(&snapshot, &meta::due_prefix(shard), &mut |place, raw| {
            let version = meta::payload(&place, &raw)?;
            let version = <[u8; 8]>::try_from(&version[..]).map_err(|_| meta::damaged(&place))?;
            let (expires, key) = meta::decode_due(&place).ok_or_else(|| meta::damaged(&place))?;
            if expires > until || found.len() == DUE_LOOKED_AT_MAX {
                next = Some(expires);
                return Ok(ControlFlow::Break(()));
            }
            found.push(DuePlace {
                place,
                key,
                expires,
                version: Seq::new(u64::from_le_bytes(version)),
            });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((found, next))
    }
}
