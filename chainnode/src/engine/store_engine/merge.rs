//! The engine's side of a shard merge: one commit that rewrites no row.

use std::ops::ControlFlow;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;
use catena_proto::merge::MergeRecord;

use super::handover::Handover;
use super::shifts::Shifts;
use super::{StoreEngine, put_progress, walk_prefix};
use crate::engine::meta::{
    MetaKey, {self},
};
use crate::engine::store::{ChangeList, Store};
use crate::engine::{EngineError, Progress, SessionRowChange, View};

impl<S: Store> StoreEngine<S> {
    /// See [`crate::engine::Engine::merge`].
    pub(super) fn merge_shards(
        &self,
        left: ShardId,
        left_start: &Bytes,
        progress: &Progress,
        merge: &MergeRecord,
    ) -> Result<bool, EngineError> {
        let _writer = self.writer.lock();
        // A repair that began before the merge has an old deadline, and the wrong index.
        self.watched_key.lock().take();
        let right = merge.seal.shard;
        // Its index must have all its entries. The masters wait for that, so it normally has.
        if self.step_handover_of(right)? {
            return Ok(false);
        }
        let mut changes = ChangeList::default();
        put_progress(&mut changes, left, progress);
        put_progress(&mut changes, right, &Progress::default());
        self.end_sessions(left, right, &mut changes)?;
        let handover = Handover::of_merge(left, merge);
        handover.put(&mut changes);

        let merged = KeyRange {
            start: left_start.clone(),
            end: merge.range.end.clone(),
        };
        let mut shifts = Shifts::clone(&self.shifts());
        shifts.add(&merge.range, merge.shift_ms());
        shifts.prune(&merged, &self.store.snapshot());
        self.commit_with_shifts(changes, shifts)?;
        self.handovers.lock().push(handover);
        Ok(true)
    }

    /// Removes the sessions of both shards, and gives the left one the right one's dependencies.
    fn end_sessions(
        &self,
        left: ShardId,
        right: ShardId,
        changes: &mut ChangeList,
    ) -> Result<(), EngineError> {
        let view = self.snapshot_view();
        let inherited = view.dependencies(right)?.into_iter();
        let inherited = Vec::from_iter(inherited.map(SessionRowChange::Dependency));
        let mut entries = self.session_entries(left, &inherited)?;
        for shard in [left, right] {
            walk_prefix(&view.reads, &meta::sessions_prefix(shard), &mut |key, _| {
                let is_kept = matches!(
                    MetaKey::decode(&key),
                    Some(MetaKey::Transaction(..) | MetaKey::Dependency { .. })
                );
                if shard == right || !is_kept {
                    entries.insert(key.to_vec(), None);
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        // The merge record itself depends on all of the right log.
        let (shard, named) = (left, right);
        entries.insert(MetaKey::Dependency { shard, named }.encode(), None);
        for (key, payload) in &entries {
            changes.meta(key, payload.as_deref());
        }
        Ok(())
    }
}
