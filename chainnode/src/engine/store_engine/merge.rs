//! The engine's side of a shard merge. It reads no row, unless deadlines must move to another clock.
//!
//! That move takes many commits, and a crash can keep any prefix of them. Each one therefore takes
//! the entries of its rows from one shard's expiry index to the other's: the entries that are left
//! are the work that is left.

use std::ops::ControlFlow;

use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, ShardId};
use catena_proto::internal::merge::{MergeRecord, Side};

use super::expiry_index::{CHUNK_ENTRIES, ENTRIES_MAX, Entry, Index, advance};
use super::view::StoreView;
use super::{StoreEngine, put_progress, put_row, walk_prefix};
use crate::engine::meta::{self, MetaKey};
use crate::engine::store::{ChangeList, Space, Store};
use crate::engine::{EngineError, ExpiryPosition, MergeStep, Progress, SessionRowChange, View};

/// Bytes of values after which a step stops rewriting rows.
const STEP_BYTES_MAX: usize = 4 << 20;

impl<S: Store> StoreEngine<S> {
    /// See [`crate::engine::Engine::merge`].
    pub(super) fn merge_shards(
        &self,
        left: ShardId,
        progress: &Progress,
        merge: &MergeRecord,
        from: ExpiryPosition,
    ) -> Result<MergeStep, EngineError> {
        let _writer = self.writer.lock();
        // A repair that began before the merge has an old deadline, and the wrong index.
        self.watched_key.lock().take();
        let right = merge.seal.shard;
        let shifted = merge.shift.map(|shift| match shift.side {
            Side::Left => (left, right),
            Side::Right => (right, left),
        });
        // These indexes must have all their entries, and no others.
        for shard in shifted.iter().map(|(source, _)| *source).chain([right]) {
            if self.step_handover_of(shard)? {
                return Ok(MergeStep::Continue(from));
            }
        }
        if let Some(indexes) = shifted
            && let Some(next) = self.shift_deadlines(indexes, merge, from)?
        {
            return Ok(MergeStep::Continue(next));
        }
        let mut changes = ChangeList::default();
        put_progress(&mut changes, left, progress);
        put_progress(&mut changes, right, &Progress::default());
        self.end_sessions(left, right, &mut changes)?;
        // After a move of the left shard's deadlines, the right index has the entries of both.
        let keys = KeyRange {
            end: merge.range.end.clone(),
            ..KeyRange::all()
        };
        self.commit_with_handover(left, right, keys, changes)?;
        Ok(MergeStep::Done)
    }

    /// Moves the deadlines of the next rows in the index of `source`, and their entries to that of
    /// `target`. Returns the position to continue from, unless the index is empty now.
    fn shift_deadlines(
        &self,
        (source, target): (ShardId, ShardId),
        merge: &MergeRecord,
        from: ExpiryPosition,
    ) -> Result<Option<ExpiryPosition>, EngineError> {
        let index = Index {
            reads: self.store.snapshot(),
            shard: source,
        };
        let mut rest = from..ExpiryPosition::first_at(LogTime::new(u64::MAX));
        let (mut changes, mut keys, mut bytes) = (ChangeList::default(), Vec::new(), 0);
        let mut is_done = false;
        'step: for _ in 0..ENTRIES_MAX / CHUNK_ENTRIES {
            let chunk = index.chunk(&rest, false, CHUNK_ENTRIES)?;
            for Entry { position, version } in chunk.entries {
                if bytes >= STEP_BYTES_MAX {
                    break 'step;
                }
                changes.raw(Space::Meta, &index.key(&position), None);
                // An index can have entries of ceded keys, whose rows are another shard's.
                let is_own = match source == merge.seal.shard {
                    true => merge.range.contains(&position.key),
                    false => position.key < merge.range.start,
                };
                match self.stored(&position.key) {
                    Ok(Some(mut row))
                        if is_own
                            && (row.version, row.expires) == (version, Some(position.expires)) =>
                    {
                        bytes += row.value.len();
                        row.expires = Some(merge.deadline_after(&position.key, position.expires));
                        put_row(&mut changes, target, &position.key, Some(&row));
                        keys.push(position.key.clone());
                    }
                    // A corrupt row gets its deadline and its entry from a peer.
                    Ok(_) | Err(EngineError::Damaged { .. }) => {}
                    Err(why) => return Err(why),
                }
                advance(&mut rest, position, false);
            }
            let Some(position) = chunk.stopped_at else {
                is_done = true;
                break;
            };
            advance(&mut rest, position, false);
        }
        drop(index);
        changes.commit_to(&self.store)?;
        self.invalidate(keys.iter());
        Ok((!is_done).then_some(rest.start))
    }

    /// Removes the sessions of both shards, and gives the left one the right one's dependencies.
    fn end_sessions(
        &self,
        left: ShardId,
        right: ShardId,
        changes: &mut ChangeList,
    ) -> Result<(), EngineError> {
        let view = StoreView(self.store.snapshot());
        let inherited = view.dependencies(right)?.into_iter();
        let inherited = Vec::from_iter(inherited.map(SessionRowChange::Dependency));
        let mut entries = self.session_entries(left, &inherited)?;
        for shard in [left, right] {
            walk_prefix(&view.0, &meta::sessions_prefix(shard), &mut |key, _| {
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
