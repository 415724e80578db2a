//! The background work of a listener. Every listener does all of it, so none needs a leader; the
//! conditions of their batches settle who succeeds.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_client::{Batch, Expect};
use futures::StreamExt;
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::index::{FIRST_REVISION, Key, Record};
use crate::limits::{PURGE_DELAY, VISITS_PER_TURN, WAIT_TIMEOUT};
use crate::store::{Outcome, Store};
use crate::{cluster, lease};

/// Interval between checks for work, and the pause after a failure.
const TICK: Duration = Duration::from_secs(1);
/// The longest random delay before a lease is ended, so that mostly one listener does it.
const EXPIRY_STAGGER: Duration = Duration::from_millis(100);
/// Leases that are ended at a time, and per round.
const EXPIRIES_AT_ONCE: usize = 64;
const EXPIRIES_PER_ROUND: usize = 1024;
/// Maximum rows and bytes that one batch purges. The head reads each row that it deletes.
const PURGE_ROWS_MAX: usize = 1000;
const PURGE_BYTES_MAX: usize = 4 << 20;
/// Interval at which a purge looks for its deletions in the index.
const PURGE_POLL: Duration = Duration::from_millis(3);
/// The history exceeds its configured age by at most one of this many parts.
const HISTORY_PARTS: u32 = 20;
/// Interval between attempts to put a compaction on record while the disk is full.
const ANCHOR_RETRY: Duration = Duration::from_secs(5);

/// Runs the background work. It never returns.
pub(crate) async fn run(store: &Store) {
    tokio::join!(
        Box::pin(end_leases(store)),
        Box::pin(purge_compacted(store)),
        Box::pin(compact(store)),
        Box::pin(anchor(store)),
        Box::pin(cluster::announce(store)),
    );
}

fn random() -> u64 {
    getrandom::u64().unwrap_or_default()
}

fn jitter(max: Duration) -> Duration {
    max * (random() % 1000) as u32 / 1000
}

async fn end_leases(store: &Store) {
    loop {
        if store.ended_leases.lock().is_empty() {
            store.lease_ended.notified().await;
            sleep(jitter(EXPIRY_STAGGER)).await;
        }
        // Each listener starts elsewhere. A lease whose timer ends again meanwhile is added again.
        let ids: Vec<i64> = {
            let mut ended = store.ended_leases.lock();
            let start = (random() >> 1).cast_signed();
            let ids = ended.range(start..).chain(ended.range(..start));
            let ids: Vec<i64> = ids.take(EXPIRIES_PER_ROUND).copied().collect();
            for id in &ids {
                ended.remove(id);
            }
            ids
        };
        let end = |id| async move { lease::finish(store, id).await.err().map(|_| id) };
        let ending = futures::stream::iter(ids)
            .map(end)
            .buffer_unordered(EXPIRIES_AT_ONCE);
        let failed: Vec<i64> = ending.filter_map(std::future::ready).collect().await;
        if !failed.is_empty() {
            store.ended_leases.lock().extend(failed);
            sleep(TICK).await;
        }
    }
}

async fn purge_compacted(store: &Store) {
    loop {
        sleep(TICK).await;
        if let Some(before) = store.index().ok().and_then(|index| index.unpurged()) {
            sleep(PURGE_DELAY + jitter(TICK)).await;
            // After a failure, the next round continues.
            let _ = purge(store, before, TICK).await;
        }
    }
}

/// Deletes the values that were replaced before a compacted revision (K11). If another listener
/// does the same, it gives way for the time `pause`.
pub(crate) async fn purge(store: &Store, before: i64, pause: Duration) -> Result<()> {
    loop {
        let trimmed = store.update(|index| index.trim(before, VISITS_PER_TURN))?;
        let mut bytes = 0;
        let garbage: Vec<_> = {
            let index = store.index()?;
            let garbage = index.garbage(before, PURGE_ROWS_MAX);
            let garbage = garbage.filter_map(|event| Some((event.key, event.previous?)));
            let fits = |(key, record): &(Key, Record)| {
                let has_room = bytes < PURGE_BYTES_MAX;
                bytes += key.len() + record.value_bytes as usize;
                has_room
            };
            garbage.take_while(fits).collect()
        };
        let Some((key, first)) = garbage.first() else {
            if trimmed == 0 {
                return Ok(());
            }
            tokio::task::yield_now().await;
            continue;
        };
        let rows = store.rows();
        let batch = Batch::new().expect(rows.replaced(first.modified, key), Expect::Present);
        let names = garbage
            .iter()
            .map(|(key, record)| rows.replaced(record.modified, key));
        if store.execute(names.fold(batch, Batch::delete)).await? == Outcome::Conflict(0) {
            sleep(pause).await;
        }
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while store.index()?.knows(key, first.modified) {
            if Instant::now() > deadline {
                return Err(Error::NoLeader);
            }
            sleep(PURGE_POLL).await;
        }
    }
}

/// Compacts by age, if that is configured, and whenever the index runs out of memory.
async fn compact(store: &Store) {
    let config = &store.namespace.config;
    let mut samples = VecDeque::<(Instant, i64)>::new();
    loop {
        sleep(TICK).await;
        let Ok((revision, compacted, crowded)) = store.index().map(|index| {
            let is_crowded = index.memory_bytes() > config.index_bytes_max / 4 * 3;
            let crowded = index
                .middle_revision()
                .filter(|_| is_crowded && index.unpurged().is_none());
            (index.revision(), index.compaction().revision, crowded)
        }) else {
            continue;
        };
        let mut aged = None;
        if let Some(history) = config.history {
            if samples
                .back()
                .is_none_or(|(at, _)| at.elapsed() >= history / HISTORY_PARTS)
            {
                samples.push_back((Instant::now(), revision));
            }
            while let Some((_, revision)) = samples.pop_front_if(|(at, _)| at.elapsed() >= history)
            {
                aged = Some(revision);
            }
        }
        let target = aged
            .max(crowded)
            .filter(|target| *target > compacted.max(FIRST_REVISION));
        if let Some(revision) = target
            && store.compact(revision).await.is_ok()
            && crowded.is_some()
        {
            tracing::warn!(
                revision,
                "compacted half of the etcd history, because its index is near `memory_budget`; \
                 set `etcd_history`, or raise the budget"
            );
        }
    }
}

async fn anchor(store: &Store) {
    loop {
        sleep(ANCHOR_RETRY).await;
        if store.is_unanchored.load(Ordering::Relaxed) {
            // It fails while the disk is full.
            let _ = store.anchor().await;
        }
    }
}
