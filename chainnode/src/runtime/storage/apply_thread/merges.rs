//! The apply thread's part of a merge (rule J5). It takes one bounded step at a time, so that the
//! node's other shards continue if the engine must first finish a handover.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use catena_proto::internal::merge::MergeRecord;
use catena_proto::record::Group;

use super::ApplyThread;
use crate::engine::{EngineError, Progress};
use crate::runtime::base::clock;

/// Delay of the flush after a merge. The next split, merge or repair waits for that flush, but it
/// must not share the disk with the writes that the merge has held back.
const FLUSH_DELAY: Duration = Duration::from_millis(250);

impl ApplyThread {
    /// Takes the next step of applying the merge record of `left`. Returns true if it was the last.
    pub(super) fn apply_merge(
        &mut self,
        left: ShardId,
        left_start: &Bytes,
        record: &Group,
        merge: &MergeRecord,
    ) -> Result<bool, EngineError> {
        let progress = Progress {
            applied: record.last,
            applied_origin: Some(record.origin),
            log_time: merge.log_time,
            ..self.progress.get(&left).cloned().unwrap_or_default()
        };
        // After a failure the thread waits before it retries.
        self.merging.remove(&left);
        let engine = &self.storage.engine;
        let is_done = engine.merge(left, left_start, &progress, merge)?;
        self.unflushed_bytes += record.weight();
        if !is_done {
            self.merging.insert(left);
            return Ok(false);
        }
        self.progress.remove(&merge.seal.shard);
        self.flushed.remove(&merge.seal.shard);
        self.progress.insert(left, progress);
        self.queue_applied(left, record.last);
        self.notify_driver();
        self.flush_at.get_or_insert(clock::now().plus(FLUSH_DELAY));
        Ok(true)
    }
}
