//! Writes the chunks of state transfers to the engine.
//!
//! Packed rows bypass the memtable. They are *held* until they fill a table or a flush is due, and
//! are then ingested together with their cursor. A crash loses both, as it loses a memtable, and the
//! transfer resumes from the stored cursor.

use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;
use catena_proto::message::StateRow;
use catena_proto::packed_rows::PackedRows;

use super::ApplyThread;
use crate::engine::range_set::RangeSet;
use crate::engine::{
    Batch, EngineError, Progress, RowChange, SessionRowChange, TransferProgress, packed,
};
use crate::replica::{Apply, StateProgress};

/// The packed rows of one shard that the engine does not have yet, and the progress after them.
#[derive(Default)]
pub(crate) struct HeldChunks {
    chunks: Vec<PackedRows>,
    progress: Progress,
}

impl HeldChunks {
    fn plain_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.plain_bytes).sum()
    }
}

impl ApplyThread {
    /// Holds packed rows. Those of all shards together stay within the size of a memtable, and
    /// within the disk space that transfers may use.
    pub(super) fn hold_chunk(
        &mut self,
        shard: ShardId,
        rows: &PackedRows,
        progress: &StateProgress,
    ) -> Result<(), EngineError> {
        let bytes_max = self
            .storage
            .memtable_bytes
            .min(self.space.plan().transfer_bytes);
        while self.held.values().map(HeldChunks::plain_bytes).sum::<u64>() + rows.plain_bytes
            > bytes_max
            && let Some((&largest, _)) = self.held.iter().max_by_key(|(_, held)| held.plain_bytes())
        {
            self.ingest(largest)?;
        }
        let held = self.held.entry(shard).or_default();
        held.chunks.push(rows.clone());
        held.progress = stored(progress);
        Ok(())
    }

    fn ingest(&mut self, shard: ShardId) -> Result<(), EngineError> {
        if let Some(HeldChunks { chunks, progress }) = self.held.get(&shard) {
            self.storage.engine.ingest(shard, chunks, progress)?;
            self.progress.insert(shard, progress.clone());
            self.held.remove(&shard);
        }
        Ok(())
    }

    /// Ingests all held rows for which the disk has space.
    pub(super) fn ingest_all(&mut self) -> Result<(), EngineError> {
        for shard in Vec::from_iter(self.held.keys().copied()) {
            match self.ingest(shard) {
                Err(EngineError::Full { .. }) => {}
                done => done?,
            }
        }
        Ok(())
    }

    /// Writes a chunk of ordinary rows, after the shard's held ones.
    pub(super) fn apply_chunk(
        &mut self,
        shard: ShardId,
        rows: &[StateRow],
        sessions: Vec<SessionRowChange>,
        progress: &StateProgress,
    ) -> Result<(), EngineError> {
        self.ingest(shard)?;
        self.progress.insert(shard, stored(progress));
        let batch = Batch {
            rows: rows.iter().map(RowChange::copy_of).collect(),
            sessions,
            progress: stored(progress),
            ..Batch::default()
        };
        self.storage.engine.apply(shard, batch)
    }

    /// Drops the held rows that a wipe of `shard` would have removed from the engine.
    pub(super) fn wipe_held(
        &mut self,
        shard: ShardId,
        range: &KeyRange,
    ) -> Result<(), EngineError> {
        self.held.remove(&shard);
        for held in self.held.values_mut() {
            for chunk in std::mem::take(&mut held.chunks) {
                held.chunks.extend(packed::without(chunk, range)?);
            }
        }
        Ok(())
    }

    /// Drops the keys of `range` from the chunks that wait for disk space.
    pub(super) fn wipe_waiting(&mut self, range: &KeyRange) -> Result<(), EngineError> {
        for item in self.waiting.values_mut().flatten() {
            if let Apply::Page {
                rows,
                packed,
                damaged,
                ..
            } = &mut item.apply
            {
                let mut kept: RangeSet = damaged.iter().cloned().collect();
                kept.remove(range);
                *damaged = kept.ranges().to_vec();
                rows.retain(|row| !range.contains(&row.key));
                if let Some(all) = packed.take() {
                    *packed = packed::without(*all, range)?.map(Box::new);
                }
            }
        }
        Ok(())
    }
}

fn stored(progress: &StateProgress) -> Progress {
    Progress {
        applied: progress.applied,
        applied_origin: progress.applied_origin,
        log_time: progress.log_time,
        merge_until: progress.merge_until,
        scan: progress.scan.as_ref().map(|scan| TransferProgress {
            cursor: scan.after.clone(),
            page_no: scan.page_no,
        }),
    }
}
