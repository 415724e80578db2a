//! The registry of corrupt rows: keys that await the scrub, and faults that it could not repair,
//! which raise alarms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::append_tails::AppendTails;
use super::damaged_ranges::RangeRepairs;
use crate::engine::EngineError;
use crate::runtime::base::clock;
use crate::runtime::base::limits::CORRUPT_KEYS_MAX;

/// The least time between two log lines for failed reads, which clients can repeat at any rate.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The longest part of a key that an alarm shows.
pub(super) const KEY_SHOWN_BYTES_MAX: usize = 64;

/// The reason why a row is still unrepaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowFault {
    /// The row is corrupt, and no peer has supplied the correct one.
    Corrupt,
    /// The replicas differ, and no majority decides which one is right.
    Diverged,
    /// The engine cannot read a part of its files.
    Unreadable,
}

impl RowFault {
    pub(super) const fn alarm(self) -> &'static str {
        match self {
            Self::Corrupt => "ROWS_DAMAGED",
            Self::Diverged => "COPIES_DIFFER",
            Self::Unreadable => "STATE_UNREADABLE",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Self::Corrupt => "corrupt and not served; no peer has supplied a replacement",
            Self::Diverged => "intact but different from a peer's; neither is overwritten",
            Self::Unreadable => "in an unreadable part of the engine's files",
        }
    }
}

/// An alarm of this node.
#[derive(Clone, Debug)]
pub(crate) struct Alarm {
    pub(crate) name: &'static str,
    pub(crate) since_ms: u64,
    pub(crate) detail: String,
}

/// The known corruption of a node.
#[derive(Debug, Default)]
pub(crate) struct CorruptRows {
    /// Keys whose read failed a checksum.
    suspects: Mutex<BTreeSet<Bytes>>,
    suspected: Notify,
    /// Unrepaired keys, with the Unix time in milliseconds of the first attempt.
    faults: Mutex<BTreeMap<(ShardId, Bytes), (RowFault, u64)>>,
    /// True while the node asks its peers whether it may rebuild its state.
    is_planning_rebuild: AtomicBool,
    pub(crate) ranges: RangeRepairs,
    pub(crate) appends: AppendTails,
    logged_at: Mutex<Option<Mono>>,
}

impl CorruptRows {
    /// Returns true if a failed read should be logged now.
    pub(crate) fn is_log_due(&self, now: Mono) -> bool {
        let mut logged_at = self.logged_at.lock();
        let is_due = logged_at.is_none_or(|then| now.since(then) >= LOG_INTERVAL);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }

    /// Queues the key of a corruption error for immediate repair, ahead of the regular scrub.
    pub(crate) fn suspect(&self, why: &EngineError) {
        if let EngineError::Damaged { row: Some(key), .. } = why {
            self.suspect_key(key);
        }
    }

    /// Like [`Self::suspect`], for the ranges that a read has skipped.
    pub(crate) fn suspect_ranges(&self, ranges: &[KeyRange]) {
        for range in ranges {
            self.suspect_key(&range.start);
        }
    }

    fn suspect_key(&self, key: &Bytes) {
        let mut suspects = self.suspects.lock();
        if suspects.len() < CORRUPT_KEYS_MAX {
            suspects.insert(key.clone());
            self.suspected.notify_one();
        }
    }

    pub(crate) fn set_planning_rebuild(&self, is_planning: bool) {
        self.is_planning_rebuild
            .store(is_planning, Ordering::SeqCst);
    }

    pub(crate) fn take_suspects(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.suspects.lock())
    }

    /// Waits until a key is queued, or for `span` at most.
    pub(crate) async fn wait(&self, span: Duration) {
        // The caller checks the queue in either case.
        let _ = tokio::time::timeout(span, self.suspected.notified()).await;
    }

    /// Records the result of a repair attempt: the remaining fault, or `None` if the key is
    /// healthy.
    pub(crate) fn set_fault(&self, shard: ShardId, key: &Bytes, fault: Option<RowFault>) {
        let mut faults = self.faults.lock();
        let id = (shard, key.clone());
        match fault {
            // This fault stands for the whole shard, so one readable key does not end it.
            _ if matches!(faults.get(&id), Some((RowFault::Unreadable, _))) => {}
            None => drop(faults.remove(&id)),
            Some(fault) if faults.len() < CORRUPT_KEYS_MAX || faults.contains_key(&id) => {
                faults.entry(id).or_insert((fault, clock::wall_ms())).0 = fault;
            }
            Some(_) => {}
        }
    }

    /// Returns the keys whose repair should be retried.
    pub(crate) fn unrepaired_keys(&self) -> Vec<(ShardId, Bytes)> {
        let faults = self.faults.lock();
        let rows = faults
            .iter()
            .filter(|(_, (fault, _))| *fault != RowFault::Unreadable);
        rows.map(|(id, _)| id.clone()).collect()
    }

    /// Returns true if no unrepaired fault is known. A node with a fault must not count as a
    /// healthy copy: it may hold the last good copy of one row and be about to discard its state
    /// over another.
    pub(crate) fn is_empty(&self) -> bool {
        self.faults.lock().is_empty() && !self.is_planning_rebuild.load(Ordering::SeqCst)
    }

    /// Returns one alarm for each shard and kind of fault.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let mut found: BTreeMap<(ShardId, RowFault), (usize, u64, Bytes)> = BTreeMap::new();
        for ((shard, key), (fault, since)) in &*self.faults.lock() {
            let entry = found
                .entry((*shard, *fault))
                .or_insert((0, *since, key.clone()));
            entry.0 += 1;
            entry.1 = entry.1.min(*since);
        }
        let alarm =
            |((shard, fault), (count, since_ms, key)): ((_, RowFault), (usize, _, Bytes))| {
                let shown = key[..key.len().min(KEY_SHOWN_BYTES_MAX)].escape_ascii();
                Alarm {
                    name: fault.alarm(),
                    since_ms,
                    detail: format!(
                        "shard {shard}: {count} rows, \"{shown}\" among them, are {}",
                        fault.description()
                    ),
                }
            };
        found.into_iter().map(alarm).collect()
    }

    /// Drops the faults of a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.faults.lock().retain(|(other, _), _| *other != shard);
    }

    /// Clears a shard's unreadable ranges after a scrub pass has read all of it.
    pub(crate) fn on_scrub_pass(&self, shard: ShardId) {
        let mut faults = self.faults.lock();
        faults.retain(|(other, _), (fault, _)| *other != shard || *fault != RowFault::Unreadable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reads_are_logged_once_a_second() {
        let rows = CorruptRows::default();
        let due = [1, 2, 1_000, 1_001, 1_002].map(|ms| rows.is_log_due(Mono::from_millis(ms)));
        assert_eq!(due, [true, false, false, true, false]);
    }

    #[test]
    fn every_unrepaired_fault_is_tracked() {
        let rows = CorruptRows::default();
        let (shard, key) = (ShardId::new(1), Bytes::from_static(b"k"));
        for fault in [RowFault::Corrupt, RowFault::Diverged, RowFault::Unreadable] {
            assert!(rows.is_empty());
            rows.set_fault(shard, &key, Some(fault));
            assert!(!rows.is_empty());
            rows.set_fault(shard, &key, None);
        }
        assert!(!rows.is_empty(), "only a pass ends an unreadable state");
        rows.on_scrub_pass(shard);
        assert!(rows.is_empty());
        rows.set_planning_rebuild(true);
        assert!(!rows.is_empty());
    }
}
