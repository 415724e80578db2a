//! The engine's side of a shard split: one commit that reads no row.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;

use super::{MetaEntries, StoreEngine, put_progress, walk_prefix};
use crate::engine::store::{ChangeList, Space, Store};
use crate::engine::{Batch, EngineError, meta};

impl<S: Store> StoreEngine<S> {
    /// See [`crate::engine::Engine::split`].
    pub(super) fn split_shard(
        &self,
        parent: ShardId,
        batch: &Batch,
        child: ShardId,
        range: &KeyRange,
    ) -> Result<(), EngineError> {
        let _writer = self.writer.lock();
        self.finish_merge_of(child, parent)?;
        let sessions = self.session_entries(parent, &batch.sessions)?;
        let mut changes = self.encode_batch(parent, batch, &sessions)?;
        put_progress(&mut changes, child, &batch.progress);
        self.copy_sessions(parent, &sessions, child, &mut changes)?;
        let handovers = self.plan_handovers(parent, child, range, &mut changes);
        // A repair that began in the parent would write its index entry there.
        self.watched_key.lock().take_if(|key| range.contains(key));
        if self.damaged.read().within(range).next().is_some() {
            self.wipes.fetch_add(1, Ordering::SeqCst);
        }
        self.commit_batch(batch, changes)?;
        *self.handovers.lock() = handovers;
        Ok(())
    }

    /// Replaces the child's sessions with the parent's, as they are once `pending` is committed.
    fn copy_sessions(
        &self,
        parent: ShardId,
        pending: &MetaEntries,
        child: ShardId,
        changes: &mut ChangeList,
    ) -> Result<(), EngineError> {
        let (from, to) = (meta::sessions_prefix(parent), meta::sessions_prefix(child));
        let in_child = |key: &[u8]| [&to, &key[from.len()..]].concat();
        let snapshot = self.store.snapshot();
        let mut entries = MetaEntries::new();
        walk_prefix(&snapshot, &to, &mut |key, _| {
            entries.insert(key.to_vec(), None);
            Ok(ControlFlow::Continue(()))
        })?;
        // A corrupt entry is copied as it is, so that the child detects it as the parent would.
        let mut corrupt: BTreeMap<Vec<u8>, Bytes> = BTreeMap::new();
        walk_prefix(&snapshot, &from, &mut |key, raw| {
            if !pending.contains_key(&key[..]) {
                match meta::payload(&key, &raw) {
                    Ok(payload) => drop(entries.insert(in_child(&key), Some(payload.to_vec()))),
                    Err(_) => drop(corrupt.insert(in_child(&key), raw)),
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for (key, payload) in pending {
            entries.insert(in_child(key), payload.clone());
        }
        for (key, raw) in &corrupt {
            entries.remove(key);
            changes.raw(Space::Meta, key, Some(raw));
        }
        for (key, payload) in &entries {
            changes.meta(key, payload.as_deref());
        }
        Ok(())
    }
}
