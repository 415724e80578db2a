//! What the threads and tasks of a node share about repairs: the budget, rows that were found damaged, sizes of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::EngineError;
use crate::runtime::base::clock;
use crate::runtime::base::limits::CORRUPT_KEYS_MAX;

/// Why a row is not mended yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowFault {
    /// No fellow has told what belongs there.
    Corrupt,
    /// Copies differ, and nothing says which one is right.
    Diverged,
    /// The engine cannot read a stretch of its files.
    Unreadable,
}

impl RowFault {
    const fn alarm(self) -> &'static str {
        match self {
            Self::Corrupt => "ROWS_DAMAGED",
            Self::Diverged => "COPIES_DIFFER",
            Self::Unreadable => "STATE_UNREADABLE",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Self::Corrupt => "damaged, not served, and no fellow can tell what belongs there",
            Self::Diverged => "whole here and at a fellow, and not the same: nothing is copied",
            Self::Unreadable => "in a part of the engine's files that cannot be read",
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

/// The node's repairs.
#[derive(Debug, Default)]
pub(crate) struct CorruptRows {
    /// Keys that a read found damaged.
    suspects: Mutex<BTreeSet<Bytes>>,
    suspected: Notify,
    /// What could not be mended, with the wall time of the first try.
    faults: Mutex<BTreeMap<(ShardId, Bytes), (RowFault, u64)>>,
}

impl CorruptRows {
    /// A read met damage: it is looked at now, and not when the search comes by.
    pub(crate) fn suspect(&self, why: &EngineError) {
        if let EngineError::Damaged { row: Some(key), .. } = why {
            let mut suspects = self.suspects.lock();
            if suspects.len() < CORRUPT_KEYS_MAX {
                suspects.insert(key.clone());
                self.suspected.notify_one();
            }
        }
    }

    pub(crate) fn take_suspects(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.suspects.lock())
    }

    /// Waits for a suspect, or so long.
    pub(crate) async fn wait(&self, span: Duration) {
        // Either way the caller looks at what there is.
        let _ = tokio::time::timeout(span, self.suspected.notified()).await;
    }

    /// Notes what became of a key: nothing is open any more, or this.
    pub(crate) fn set_fault(&self, shard: ShardId, key: &Bytes, fault: Option<RowFault>) {
        let mut faults = self.faults.lock();
        let id = (shard, key.clone());
        match fault {
            None => drop(faults.remove(&id)),
            Some(fault) if faults.len() < CORRUPT_KEYS_MAX || faults.contains_key(&id) => {
                faults.entry(id).or_insert((fault, clock::wall_ms())).0 = fault;
            }
            Some(_) => {}
        }
    }

    /// Rows that are to be looked at again.
    pub(crate) fn unrepaired_keys(&self) -> Vec<(ShardId, Bytes)> {
        let faults = self.faults.lock();
        let rows = faults
            .iter()
            .filter(|(_, (fault, _))| *fault != RowFault::Unreadable);
        rows.map(|(id, _)| id.clone()).collect()
    }

    /// Whether no damage is known that is not mended. Who knows of some may hold the last good copy of one row, and is
    /// about to give up another.
    pub(crate) fn is_empty(&self) -> bool {
        self.faults.lock().is_empty()
    }

    /// One alarm for each shard and reason.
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
                let shown = key[..key.len().min(64)].escape_ascii();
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

    /// Drops the alarms and the size of a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.faults.lock().retain(|(other, _), _| *other != shard);
    }

    /// A pass has read all of a copy.
    pub(crate) fn on_scrub_pass(&self, shard: ShardId) {
        let mut faults = self.faults.lock();
        faults.retain(|(other, _), (fault, _)| *other != shard || *fault != RowFault::Unreadable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    }
}
