//! What the threads and tasks of a node share about repairs: the budget, rows that were found damaged, sizes of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::EngineError;
use crate::runtime::base::clock;
use crate::runtime::base::limits::DAMAGED_KEYS_MAX;

/// Why a row is not mended yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Open {
    /// No fellow has told what belongs there.
    Damaged,
    /// Copies differ, and nothing says which one is right.
    Differs,
    /// The engine cannot read a stretch of its files.
    Unreadable,
}

impl Open {
    const fn alarm(self) -> &'static str {
        match self {
            Self::Damaged => "ROWS_DAMAGED",
            Self::Differs => "COPIES_DIFFER",
            Self::Unreadable => "STATE_UNREADABLE",
        }
    }

    const fn means(self) -> &'static str {
        match self {
            Self::Damaged => "damaged, not served, and no fellow can tell what belongs there",
            Self::Differs => "whole here and at a fellow, and not the same: nothing is copied",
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
    open: Mutex<BTreeMap<(ShardId, Bytes), (Open, u64)>>,
}

impl CorruptRows {
    /// A read met damage: it is looked at now, and not when the search comes by.
    pub(crate) fn suspect(&self, why: &EngineError) {
        if let EngineError::Damaged { row: Some(key), .. } = why {
            let mut suspects = self.suspects.lock();
            if suspects.len() < DAMAGED_KEYS_MAX {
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
    pub(crate) fn note(&self, shard: ShardId, key: &Bytes, open: Option<Open>) {
        let mut held = self.open.lock();
        let place = (shard, key.clone());
        match open {
            None => drop(held.remove(&place)),
            Some(open) if held.len() < DAMAGED_KEYS_MAX || held.contains_key(&place) => {
                held.entry(place).or_insert((open, clock::wall_ms())).0 = open;
            }
            Some(_) => {}
        }
    }

    /// Rows that are to be looked at again.
    pub(crate) fn open(&self) -> Vec<(ShardId, Bytes)> {
        let held = self.open.lock();
        let rows = held
            .iter()
            .filter(|(_, (open, _))| *open != Open::Unreadable);
        rows.map(|(place, _)| place.clone()).collect()
    }

    /// Whether no damage is known that is not mended. Who knows of some may hold the last good copy of one row, and is
    /// about to give up another.
    pub(crate) fn is_nothing_open(&self) -> bool {
        self.open.lock().is_empty()
    }

    /// One alarm for each shard and reason.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let mut found: BTreeMap<(ShardId, Open), (usize, u64, Bytes)> = BTreeMap::new();
        for ((shard, key), (open, since)) in &*self.open.lock() {
            let entry = found
                .entry((*shard, *open))
                .or_insert((0, *since, key.clone()));
            entry.0 += 1;
            entry.1 = entry.1.min(*since);
        }
        let alarm = |((shard, open), (count, since_ms, key)): ((_, Open), (usize, _, Bytes))| {
            let shown = key[..key.len().min(64)].escape_ascii();
            Alarm {
                name: open.alarm(),
                since_ms,
                detail: format!(
                    "shard {shard}: {count} rows, \"{shown}\" among them, are {}",
                    open.means()
                ),
            }
        };
        found.into_iter().map(alarm).collect()
    }

    /// Drops the alarms and the size of a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.open.lock().retain(|(other, _), _| *other != shard);
    }

    /// A pass has read all of a copy.
    pub(crate) fn passed(&self, shard: ShardId) {
        let mut held = self.open.lock();
        held.retain(|(other, _), (open, _)| *other != shard || *open != Open::Unreadable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_not_mended_yet_is_open() {
        let repairs = CorruptRows::default();
        let (shard, key) = (ShardId::new(1), Bytes::from_static(b"k"));
        for open in [Open::Damaged, Open::Differs, Open::Unreadable] {
            assert!(repairs.is_nothing_open());
            repairs.note(shard, &key, Some(open));
            assert!(!repairs.is_nothing_open());
            repairs.note(shard, &key, None);
        }
    }
}
