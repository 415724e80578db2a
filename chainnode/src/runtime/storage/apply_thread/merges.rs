//! The apply thread's part of a merge (rule J5). It takes one bounded step at a time, so that the
//! node's other shards continue if the engine must first finish a handover.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use catena_proto::merge::MergeRecord;
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::ApplyThread;
use crate::engine::{EngineError, Progress};
use crate::runtime::base::clock;
use crate::runtime::state::routes::SPLIT_WAIT_MAX;

/// Delay of the flush after a merge. The next split, merge or repair waits for that flush, but it
/// must not share the disk with the writes that the merge has held back.
const FLUSH_DELAY: Duration = Duration::from_millis(250);

/// Returns true if the flush that was planned for `due_at` must begin.
///
/// A flush blocks this thread for several syncs, which would add to the pause of a merge. So it
/// waits while `is_merging` returns true, but no longer than requests do.
pub(super) fn is_flush_due(now: Mono, due_at: Mono, is_merging: impl FnOnce() -> bool) -> bool {
    now >= due_at && (now.since(due_at) >= SPLIT_WAIT_MAX || !is_merging())
}

impl ApplyThread {
    /// Returns true if a member on this node serves nothing until a merge record is applied.
    pub(super) fn has_paused_replica(&self) -> bool {
        self.topology.shards.read().values().any(|shard| {
            let replica = shard.replica.read();
            replica.role().is_some() && replica.is_paused_by_merge()
        })
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_postpones_a_flush_for_a_bounded_time() {
        let due_at = Mono::from_millis(5000);
        assert!(!is_flush_due(Mono::from_millis(4999), due_at, || false));
        assert!(is_flush_due(due_at, due_at, || false));
        assert!(!is_flush_due(due_at, due_at, || true));
        assert!(is_flush_due(due_at.plus(SPLIT_WAIT_MAX), due_at, || true));
    }
}
