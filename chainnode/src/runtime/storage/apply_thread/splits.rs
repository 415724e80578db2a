//! The apply thread's part of a split: the engine batch that creates the child (rule P4), and the
//! removal of rows that a replica has ceded (P5).

use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::record::Group;

use super::ApplyThread;
use crate::engine::{Batch, EngineError};

impl ApplyThread {
    /// Applies the split record of `parent`, from which `child` continues with `range`.
    pub(super) fn apply_split(
        &mut self,
        parent: ShardId,
        record: &Group,
        child: ShardId,
        range: &KeyRange,
    ) -> Result<(), EngineError> {
        let mut progress = self.progress.get(&parent).cloned().unwrap_or_default();
        (progress.applied, progress.applied_origin) = (record.last, Some(record.origin));
        for view in record.views() {
            progress.log_time = progress.log_time.max(view.header.at);
        }
        let batch = Batch {
            progress: progress.clone(),
            ..Batch::default()
        };
        self.storage.engine.split(parent, batch, child, range)?;
        self.unflushed_bytes += record.weight();
        self.flushed.insert(child, Seq::ZERO);
        for shard in [parent, child] {
            self.progress.insert(shard, progress.clone());
            self.queue_applied(shard, record.last);
        }
        Ok(())
    }

    /// Returns the keys that the wipe of a replica with the range `own` removes, and drops them from
    /// the chunks that wait for disk space.
    ///
    /// After a split they reach up to the next local replica. Any rows in between were ceded, and
    /// no other replica would ever remove them.
    pub(super) fn range_to_wipe(&mut self, own: KeyRange) -> Result<KeyRange, EngineError> {
        // P8: an orphan without keys has the first key of the replica that took its rows.
        if own.is_empty() || self.topology.config().parents.is_empty() {
            return Ok(own);
        }
        let shards = self.topology.shards.read();
        let starts = shards.values().filter_map(|shard| {
            let replica = shard.replica.read();
            let start = replica.newest_config().map(|c| c.range.start.clone());
            replica.ownership().may_have_rows().then_some(start)
        });
        // A replica without a config may have rows anywhere.
        let Some(starts) = starts.collect::<Option<Vec<_>>>() else {
            return Ok(own);
        };
        let range = KeyRange {
            end: starts.into_iter().filter(|start| *start > own.start).min(),
            ..own
        };
        drop(shards);
        self.wipe_waiting(&range)?;
        Ok(range)
    }
}
