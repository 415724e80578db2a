//! What the threads and tasks of a node share about repairs: the budget, rows that were found damaged, sizes of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{NodeId, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::EngineError;
use crate::node_log::Batch;
use crate::repair::{RateLimiter, TransferThrottle, Volume};
use crate::replica::ChunkRead;
use crate::runtime::base::clock;
use crate::runtime::base::limits::DAMAGED_KEYS_MAX;
use crate::runtime::state::shared::Shared;

/// The search for damage takes this part of the budget: it never ends. At the default of 128 KiB a second it costs some
/// thousandths of a core here and at a fellow (with 2 MiB a second it was a twelfth of what puts take), and goes through
/// 1 GiB in two and a half hours.
const SEARCH_PART: u64 = 256;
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

/// A page: shard, follower, link and number.
type PageNo = (ShardId, NodeId, u64, u64);

/// A page that is on its way to a follower, until this is dropped.
pub(crate) struct UnderWay<'a> {
    held: &'a Repairs,
    page: PageNo,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.held.pages.lock().remove(&self.page);
    }
}

/// Bytes of a whole copy, as they were counted last.
#[derive(Clone, Debug)]
pub(crate) enum Size {
    All(u64),
    /// This part of it is still to be counted.
    Part {
        bytes: u64,
        rest: KeyRange,
    },
}

impl Size {
    /// 0 while it is not known.
    pub(crate) const fn known(&self) -> u64 {
        match self {
            Self::All(bytes) => *bytes,
            Self::Part { .. } => 0,
        }
    }
}

/// The node's repairs.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    beside: Mutex<TransferThrottle>,
    all: Mutex<RateLimiter>,
    search: Mutex<RateLimiter>,
    /// Keys that a read found damaged.
    suspects: Mutex<BTreeSet<Bytes>>,
    suspected: Notify,
    /// What could not be mended, with the wall time of the first try.
    open: Mutex<BTreeMap<(ShardId, Bytes), (Open, u64)>>,
    /// Pages that are on their way.
    pages: Mutex<BTreeSet<PageNo>>,
    /// Replicas that wait for their turn to copy a state.
    pub(crate) copies_waiting: AtomicUsize,
    sizes: Mutex<BTreeMap<ShardId, Size>>,
}

impl Repairs {
    /// These were logged just now.
    pub(crate) fn note_writes(&self, batch: &Batch) {
        self.beside
            .lock()
            .record_writes(clock::now(), batch.records());
    }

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

    /// A page of a copy is being read for a follower; `None` if that very page is already.
    pub(crate) fn begin_page(&self, shard: ShardId, read: &ChunkRead) -> Option<UnderWay<'_>> {
        let page = (shard, read.to, read.link.no, read.page_no);
        let is_new = self.pages.lock().insert(page);
        is_new.then_some(UnderWay { held: self, page })
    }

    pub(crate) fn size(&self, shard: ShardId) -> Option<Size> {
        self.sizes.lock().get(&shard).cloned()
    }

    pub(crate) fn note_size(&self, shard: ShardId, size: Size) {
        self.sizes.lock().insert(shard, size);
    }

    /// Drops the alarms and the size of a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.open.lock().retain(|(other, _), _| *other != shard);
        self.sizes.lock().remove(&shard);
    }

    /// A pass has read all of a copy.
    pub(crate) fn passed(&self, shard: ShardId) {
        let mut held = self.open.lock();
        held.retain(|(other, _), (open, _)| *other != shard || *open != Open::Unreadable);
    }
}

impl Shared {
    /// Waits until all that was copied before is paid.
    pub(crate) async fn wait_to_copy(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            let now = clock::now();
            let wait = self.repairs.all.lock().wait(now);
            let wait = wait.max(self.repairs.beside.lock().wait(now));
            if wait.is_zero() {
                return;
            }
            self.pause(wait).await;
        }
    }

    /// So much of a shard's state or old log was read for a copy: whoever comes next waits for it.
    pub(crate) fn copied(&self, shard: ShardId, amount: Volume) {
        let now = clock::now();
        let needed = {
            let mut beside = self.repairs.beside.lock();
            beside.record_transfer(now, shard, amount);
            beside.min_bytes_per_s(now)
        };
        // A copy that is slower than what is written would never be whole.
        let budget = self.settings.get().repair_bytes_per_s.max(needed);
        self.repairs.all.lock().take(now, amount.bytes, budget);
    }

    /// Waits until so many bytes are paid that the search for damage reads, here or for a fellow.
    pub(crate) async fn pay_for_search(&self, bytes: usize) {
        let budget = self.settings.get().repair_bytes_per_s;
        let (now, bytes) = (clock::now(), bytes as u64);
        let wait = self.repairs.all.lock().take(now, bytes, budget);
        if !wait.is_zero() {
            self.pause(wait).await;
        }
    }

    /// Takes so many bytes for the search for damage, which has a small part of the budget; how long it has to wait for them.
    pub(crate) fn price_of_search(&self, bytes: usize) -> Duration {
        let rate = self.settings.get().repair_bytes_per_s / SEARCH_PART;
        let mut search = self.repairs.search.lock();
        search.take(clock::now(), bytes as u64, rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_not_mended_yet_is_open() {
        let repairs = Repairs::default();
        let (shard, key) = (ShardId::new(1), Bytes::from_static(b"k"));
        for open in [Open::Damaged, Open::Differs, Open::Unreadable] {
            assert!(repairs.is_nothing_open());
            repairs.note(shard, &key, Some(open));
            assert!(!repairs.is_nothing_open());
            repairs.note(shard, &key, None);
        }
    }
}
