//! Damaged ranges: the parts of a transferred state in which the source could not read all keys.
//!
//! The rows in such a range are right, but a key without a row is *unknown*, and reading it fails.
//! A delete leaves a note in the metadata, because compaction drops tombstones. An unknown key has
//! thus not changed since the transfer, and a repair can take it from any later state of a peer.
//! An append leaves a placeholder with its position, which the peer must have reached.
//!
//! The ranges belong to keys and not to shards, so splits and merges leave them alone.

#[cfg(test)]
mod faults;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::salvage::Salvage;

use super::view::StoreView;
use super::{StoreEngine, put_row, span_of, walk_prefix};
use crate::engine::mutant::Mutant;
use crate::engine::range_set::{RangeSet, single_key};
use crate::engine::store::{ChangeList, Reads, Space, Store, placeholder_seq};
use crate::engine::types::covered;
use crate::engine::{Engine, EngineError, RepairOutcome, RowChange, View, meta};

/// Returns the error of a read that needs an unknown key. It names no row for the scrub to repair.
fn unknown() -> EngineError {
    EngineError::Damaged {
        key: "a damaged range of keys (see the alarm ROWS_DAMAGED)".to_owned(),
        row: None,
    }
}

/// Records that a key is deleted, if it is in a damaged range.
pub(super) fn note_delete(changes: &mut ChangeList, damaged: &RangeSet, key: &[u8]) {
    if damaged.contains(key) && !Mutant::DeleteLeavesNoNote.is_active() {
        changes.meta(&meta::deleted_key(key), Some(&[]));
    }
}

impl<R: Reads> StoreView<R> {
    /// Returns a key's encoded row, and fails if the key is unknown.
    pub(super) fn known_row(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.reads.get(Space::Rows, key)? {
            None if self.may_lack(key)? => Err(unknown()),
            raw => Ok(raw),
        }
    }

    /// Returns true if the key is unknown, provided that it has no row.
    fn may_lack(&self, key: &[u8]) -> Result<bool, EngineError> {
        Ok(self.damaged.contains(key)
            && self
                .reads
                .get(Space::Meta, &meta::deleted_key(key))?
                .is_none())
    }

    /// Returns the position of the latest append to an unknown key, or zero if there was none.
    /// Returns `None` for any other key.
    fn unknown_since(&self, key: &[u8]) -> Result<Option<Seq>, EngineError> {
        Ok(match self.reads.get(Space::Rows, key)? {
            None => self.may_lack(key)?.then_some(Seq::ZERO),
            Some(raw) => placeholder_seq(&raw).filter(|_| self.damaged.contains(key)),
        })
    }

    /// Fails if a read of `range` up to `resume` may have passed an unknown key.
    pub(super) fn check_complete(
        &self,
        range: &KeyRange,
        resume: Option<&Bytes>,
        reverse: bool,
    ) -> Result<(), EngineError> {
        let is_complete = self.damaged.ranges().is_empty()
            || self
                .damaged
                .within(&covered(range, resume, reverse))
                .next()
                .is_none();
        is_complete.then_some(()).ok_or_else(unknown)
    }
}

impl<S: Store> StoreEngine<S> {
    pub(super) fn load_damage(&self) -> Result<(), EngineError> {
        let (mut damaged, prefix) = (RangeSet::default(), meta::damaged_key(&[]));
        walk_prefix(&self.store.snapshot(), &prefix, &mut |key, raw| {
            let range = meta::decode_wipe(meta::payload(&key, &raw)?);
            damaged.insert(range.ok_or_else(|| meta::corrupt(&key))?);
            Ok(ControlFlow::Continue(()))
        })?;
        *self.damaged.write() = Arc::new(damaged);
        Ok(())
    }

    /// Returns true if the key is in a damaged range. A read must ask before it reads the store,
    /// because a repair writes its rows before it ends the damage.
    pub(super) fn is_damaged(&self, key: &[u8]) -> bool {
        self.damaged.read().contains(key)
    }

    /// See [`Engine::mark_damaged`].
    pub(super) fn add_damage(&self, ranges: &[KeyRange]) -> Result<(), EngineError> {
        let _writer = self.writer.lock();
        self.edit_damage(|damaged| damaged.extend(ranges.iter().cloned()))?;
        // The cache may remember the keys as absent.
        if let Some(cache) = &self.cache {
            cache.clear();
        }
        Ok(())
    }

    /// See [`Engine::repair_range`].
    pub(super) fn repair_damage(
        &self,
        shard: ShardId,
        from: &Salvage,
        as_of: Seq,
        wipes: u64,
    ) -> Result<RepairOutcome, EngineError> {
        let _writer = self.writer.lock();
        if self.wipes() != wipes {
            return Ok(RepairOutcome::Overtaken);
        }
        let (view, mut changes) = (self.snapshot_view(), ChangeList::default());
        if view.progress(shard)?.applied < as_of {
            return Ok(RepairOutcome::TooEarly);
        }
        let mut repaired: RangeSet = view.damaged.within(&from.covered).collect();
        for shared in &from.damaged {
            if !Mutant::RepairEndsSharedDamage.is_active() {
                repaired.remove(shared);
            }
        }
        let mut outcome = RepairOutcome::Done;
        for row in &from.rows {
            match view.unknown_since(&row.key)? {
                None => {}
                Some(appended) if appended > as_of && !Mutant::RepairIgnoresAppends.is_active() => {
                    repaired.remove(&single_key(&row.key));
                    outcome = RepairOutcome::Overtaken;
                }
                Some(_) => {
                    let stored = RowChange::copy_of(row).row;
                    put_row(&mut changes, &view.shifts, shard, &row.key, stored.as_ref());
                }
            }
        }
        drop(view);
        // The row cache has no unknown key, so it stays right.
        if changes.iter().next().is_some() {
            changes.commit_to(&self.store)?;
        }
        self.end_damage(repaired.ranges())?;
        Ok(outcome)
    }

    /// Makes the unknown keys of `ranges` absent. The caller holds the writer's lock.
    pub(super) fn end_damage(&self, ranges: &[KeyRange]) -> Result<(), EngineError> {
        for range in ranges {
            self.edit_damage(|damaged| damaged.remove(range))?;
            // Notes that a crash leaves here do no harm: a wipe precedes any new damage.
            let notes = meta::deleted_keys(range);
            if self.store.snapshot().may_have(Space::Meta, span_of(&notes)) {
                self.store
                    .remove_ranges(&[(Space::Meta, span_of(&notes))])?;
            }
        }
        Ok(())
    }

    fn edit_damage(&self, edit: impl FnOnce(&mut RangeSet)) -> Result<(), EngineError> {
        let old = Arc::clone(&self.damaged.read());
        let mut new = RangeSet::clone(&old);
        edit(&mut new);
        if new == *old {
            return Ok(());
        }
        let mut changes = ChangeList::default();
        for range in old.ranges() {
            let kept = new
                .ranges()
                .binary_search_by(|own| own.start.cmp(&range.start));
            if kept.is_err() {
                changes.meta(&meta::damaged_key(&range.start), None);
            }
        }
        for range in new.ranges() {
            if old.ranges().binary_search(range).is_err() {
                changes.meta(
                    &meta::damaged_key(&range.start),
                    Some(&meta::encode_wipe(range)),
                );
            }
        }
        changes.commit_to(&self.store)?;
        *self.damaged.write() = Arc::new(new);
        Ok(())
    }
}
