//! The order of the apply thread's work. A step that finds the disk full stays first in its shard's
//! queue and is retried, while the other shards continue.

use std::collections::VecDeque;
use std::time::Duration;

use catena_proto::ids::ShardId;
use catena_proto::record::Effect;

use super::session_rows::{opened, transferred};
use super::{ApplyThread, ApplyWork, BATCH_BYTES, BatchBuilder, FLUSH_EVERY_TIGHT};
use crate::engine::{EngineError, Progress, SessionRowChange};
use crate::replica::{Apply, Input, is_own_key};
use crate::runtime::base::clock;

/// The time without a file descriptor after which the node stops, as it does for its log.
const DESCRIPTOR_WAIT_MAX: Duration = Duration::from_secs(60);

impl ApplyThread {
    /// Does the work that was waiting for space, then `work`.
    pub(super) fn work(&mut self, work: Vec<ApplyWork>) -> Result<(), EngineError> {
        let was_waiting = !self.waiting.is_empty();
        let mut by_shard = std::mem::take(&mut self.waiting);
        for item in work {
            by_shard.entry(item.shard).or_default().push_back(item);
        }
        for (shard, mut items) in by_shard {
            match self.process_shard(shard, &mut items) {
                Err(why @ EngineError::Full { .. }) => {
                    if why.lacks_descriptors() && !was_waiting {
                        tracing::warn!(%why, "cannot apply records; waiting for a file descriptor");
                    }
                    self.rewind(shard, &mut items)?;
                }
                done => done?,
            }
            if !items.is_empty() {
                self.waiting.insert(shard, items);
            }
        }
        self.notify_driver();
        Ok(())
    }

    /// Processes one shard's work, and removes the completed items from `items`.
    fn process_shard(
        &mut self,
        shard: ShardId,
        items: &mut VecDeque<ApplyWork>,
    ) -> Result<(), EngineError> {
        loop {
            self.apply_leading_groups(shard, items)?;
            let Some(ApplyWork { wipe, apply, .. }) = items.front_mut() else {
                return Ok(());
            };
            // Report progress before a step that may take long.
            self.notify_driver();
            match apply {
                Apply::Groups { .. } => continue,
                Apply::Split {
                    record,
                    child,
                    range,
                } => self.apply_split(shard, record, *child, range)?,
                Apply::Merge {
                    record,
                    merge,
                    start,
                } => {
                    if !self.apply_merge(shard, start, record, merge)? {
                        return Ok(());
                    }
                }
                Apply::Hurry => {}
                Apply::Staging(op) => {
                    let room_bytes = self.space.plan().transfer_bytes;
                    let result = self
                        .staged_files
                        .run(shard, op.as_ref().clone(), room_bytes);
                    let input = Input::Staging(Box::new(result));
                    self.pending_inputs.inputs.push((shard, input));
                }
                Apply::Wipe => self.apply_wipe(shard, wipe.get_or_insert_default())?,
                // The replica requests no further chunk until this one is applied.
                Apply::Page { rows, packed, .. }
                    if (!rows.is_empty() || packed.is_some())
                        && !self.has_space_for_chunk(shard) =>
                {
                    return Ok(());
                }
                // The marks come first, so that no crash leaves the chunk without them.
                Apply::Page { damaged, .. } if !damaged.is_empty() => {
                    self.storage.engine.mark_damaged(damaged)?;
                    damaged.clear();
                    continue;
                }
                Apply::Page {
                    packed: Some(rows),
                    progress,
                    page_no,
                    ..
                } if progress.scan.is_some() => {
                    self.hold_chunk(shard, rows, progress)?;
                    self.notify_chunk_applied(shard, *page_no);
                }
                Apply::Page {
                    rows,
                    packed,
                    sessions,
                    transactions,
                    dependencies,
                    progress,
                    page_no,
                    ..
                } => {
                    let mut changes = transferred(sessions.as_deref().unwrap_or_default());
                    changes.extend(transactions.iter().map(opened));
                    changes.extend(
                        dependencies
                            .iter()
                            .copied()
                            .map(SessionRowChange::Dependency),
                    );
                    if let Some(last) = packed {
                        self.hold_chunk(shard, last, progress)?;
                        *packed = None;
                    }
                    self.apply_chunk(shard, rows, changes, progress)?;
                    // If the flush finds no space, only the flush is repeated.
                    (*rows, *sessions, *transactions, *dependencies) = Default::default();
                    if progress.scan.is_none() {
                        // S2: a transferred state counts only once it is flushed.
                        self.flush()?;
                    }
                    self.notify_chunk_applied(shard, *page_no);
                }
            }
            items.pop_front();
        }
    }

    fn notify_chunk_applied(&mut self, shard: ShardId, page_no: u64) {
        let input = Input::PageApplied { page_no };
        self.pending_inputs.inputs.push((shard, input));
        self.notify_driver();
    }

    /// Applies the records at the front of `items`, until they fill a batch. The memory of a long
    /// backlog is thus freed as it is applied.
    fn apply_leading_groups(
        &mut self,
        shard: ShardId,
        items: &mut VecDeque<ApplyWork>,
    ) -> Result<(), EngineError> {
        let mut builder = BatchBuilder::with_capacity_for(items);
        let (mut count, mut bytes) = (0, 0);
        while let Some(Apply::Groups {
            groups,
            merge_until,
            data_end,
            foreign,
        }) = items.get(count).map(|item| &item.apply)
            && bytes < BATCH_BYTES
        {
            let is_own = |effect: &Effect| is_own_key(&effect.key, data_end.as_ref(), foreign);
            for group in groups {
                bytes += group.weight();
                self.add_group(shard, group, *merge_until, is_own, &mut builder)?;
            }
            count += 1;
        }
        self.write(shard, builder)?;
        items.drain(..count);
        Ok(())
    }

    /// Reads the engine's position. No work can be repeated without it, so this waits for a file
    /// descriptor, and never returns [`EngineError::Full`].
    fn stored_progress(&self, shard: ShardId) -> Result<Progress, EngineError> {
        let until = clock::now().plus(DESCRIPTOR_WAIT_MAX);
        let read = || self.storage.engine.view()?.progress(shard);
        retry_while_full(read, || {
            std::thread::sleep(FLUSH_EVERY_TIGHT);
            clock::now() < until
        })
    }

    /// Resets the progress to the engine's position after a failed step, and drops the records that
    /// the engine already has.
    fn rewind(
        &mut self,
        shard: ShardId,
        items: &mut VecDeque<ApplyWork>,
    ) -> Result<(), EngineError> {
        let progress = self.stored_progress(shard)?;
        for item in items {
            let Apply::Groups { groups, .. } = &mut item.apply else {
                break;
            };
            groups.retain(|group| group.last > progress.applied);
        }
        self.progress.insert(shard, progress);
        Ok(())
    }
}

/// Repeats `read` after each [`EngineError::Full`]. Once `pause` returns false, that error is fatal.
fn retry_while_full<T>(
    mut read: impl FnMut() -> Result<T, EngineError>,
    mut pause: impl FnMut() -> bool,
) -> Result<T, EngineError> {
    loop {
        match read() {
            Err(EngineError::Full { .. }) if pause() => {}
            Err(why @ EngineError::Full { engine, .. }) => {
                let (what, why) = ("read", why.to_string());
                return Err(EngineError::Failed { engine, what, why });
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_for_a_descriptor_for_a_bounded_time() {
        let read_after = |failures: u32| {
            let (engine, what) = ("lsm", "read");
            let mut errors = (0..failures).map(|_| EngineError::Full { engine, what });
            let mut pauses = 0..3;
            retry_while_full(
                || errors.next().map_or(Ok(()), Err),
                || pauses.next().is_some(),
            )
        };
        assert!(read_after(3).is_ok());
        assert!(matches!(read_after(4), Err(EngineError::Failed { .. })));
    }
}
