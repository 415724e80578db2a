//! Wipes a shard, and finishes a wipe that a crash has interrupted.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;

use super::shifts::Shifts;
use super::{META_ENTRY_BYTES, StoreEngine, prefix_range, put_progress, span_of, walk_prefix};
use crate::engine::meta::{self, MetaKey};
use crate::engine::store::{ChangeList, Reads, Space, Store};
use crate::engine::{EngineError, Progress};

impl<S: Store> StoreEngine<S> {
    /// See [`crate::engine::Engine::wipe`].
    pub(super) fn wipe_shard(
        &self,
        shard: ShardId,
        range: &KeyRange,
        progress: &Progress,
    ) -> Result<(), EngineError> {
        let _writer = self.writer.lock();
        self.finish_handovers(shard)?;
        let mut changes = ChangeList::with_capacity(2, 2 * META_ENTRY_BYTES);
        put_progress(&mut changes, shard, progress);
        changes.meta(
            &MetaKey::Wipe(shard).encode(),
            Some(&meta::encode_wipe(range)),
        );
        changes.commit_to(&self.store)?;
        // A repair that reads the new count must not find the old progress.
        self.wipes.fetch_add(1, Ordering::SeqCst);
        self.finish_wipe(shard, range)
    }

    pub(super) fn unfinished_wipes(&self) -> Result<Vec<(ShardId, KeyRange)>, EngineError> {
        let mut found = Vec::new();
        let snapshot = self.store.snapshot();
        walk_prefix(&snapshot, &meta::wipes_prefix(), &mut |key, raw| {
            let range = meta::decode_wipe(meta::payload(&key, &raw)?);
            match (MetaKey::decode(&key), range) {
                (Some(MetaKey::Wipe(shard)), Some(range)) => found.push((shard, range)),
                _ => return Err(meta::corrupt(&key)),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Removes the shard's sessions, expiry index and rows, then its damaged ranges, its shifts and
    /// the record of the wipe.
    pub(super) fn finish_wipe(&self, shard: ShardId, range: &KeyRange) -> Result<(), EngineError> {
        let sessions = prefix_range(&meta::sessions_prefix(shard));
        let due = prefix_range(&meta::expiry_prefix(shard));
        // Every new replica starts with a wipe, which should not cost the others their cached rows.
        let has_rows = self.store.snapshot().may_have(Space::Rows, span_of(range));
        let removed = self.store.remove_ranges(&[
            (Space::Meta, span_of(&sessions)),
            (Space::Meta, span_of(&due)),
            (Space::Rows, span_of(range)),
        ]);
        // Also after a failure, which may have removed some rows.
        if let Some(cache) = self.cache.as_ref().filter(|_| has_rows) {
            cache.clear();
        }
        removed?;
        self.end_damage(std::slice::from_ref(range))?;
        let mut changes = ChangeList::with_capacity(1, META_ENTRY_BYTES);
        changes.meta(&MetaKey::Wipe(shard).encode(), None);
        let mut shifts = Shifts::clone(&self.shifts());
        shifts.clear(range);
        self.commit_with_shifts(changes, shifts)
    }
}
