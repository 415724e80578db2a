//! The background work of a listener. Every listener does all of it, so none needs a leader; the
//! conditions of their batches settle who succeeds.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_client::{Batch, Expect};
use catena_proto::backoff::Backoff;
use futures::StreamExt;
use tokio::time::{Instant, sleep};

use crate::error::Result;
use crate::index::FIRST_REVISION;
use crate::limits::{PURGE_DELAY, VISITS_PER_LOCK};
use crate::store::{Outcome, Store, Vacate, first_batch};
use crate::{cluster, lease};

/// Interval between checks for work, and the pause after a failure.
const TICK: Duration = Duration::from_secs(1);
/// The longest random delay before a lease is ended, so that mostly one listener does it.
const EXPIRY_STAGGER: Duration = Duration::from_millis(100);
/// Leases that are ended at a time, and per round.
const EXPIRIES_AT_ONCE: usize = 64;
const EXPIRIES_PER_ROUND: usize = 1024;
/// Maximum changes that one round of a purge looks at.
const PURGE_CHANGES_MAX: usize = 1000;
/// The history exceeds its configured age by at most one of this many parts.
const HISTORY_PARTS: u32 = 20;
/// The longest pause after moves have failed. Each attempt reads a batch of values, and a full disk
/// refuses them all.
const MOVE_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Interval between attempts to put a compaction on record while the disk is full.
const ANCHOR_RETRY: Duration = Duration::from_secs(5);

/// Runs the background work. It never returns.
pub(crate) async fn run(store: &Store) {
    tokio::join!(
        Box::pin(end_leases(store)),
        Box::pin(move_deleted(store)),
        Box::pin(clear_pending(store)),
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
            // The feed reports the end of a timer only once.
            store.ended_leases.lock().extend(failed);
            sleep(TICK).await;
        }
    }
}

/// Moves the values of large deletions (K18). If another listener does the same, it gives way.
async fn move_deleted(store: &Store) {
    if store.namespace.config.defers_all_deletions {
        return;
    }
    repeat_with_backoff(|| move_all(store)).await;
}

/// Runs `attempt` about once a tick, and less often while it fails. It never returns.
async fn repeat_with_backoff<F: Future<Output = Result<()>>>(mut attempt: impl FnMut() -> F) {
    let mut backoff = Backoff::new(TICK, MOVE_BACKOFF_MAX);
    loop {
        let half = backoff.delay() / 2;
        sleep(half + jitter(half)).await;
        match attempt().await {
            Ok(()) => backoff.reset(),
            Err(_) => backoff.double(),
        }
    }
}

async fn move_all(store: &Store) -> Result<()> {
    loop {
        let unmoved = first_batch(store.index()?.unmoved());
        if unmoved.is_empty() || !store.vacate(&unmoved, Vacate::Move).await? {
            return Ok(());
        }
    }
}

/// Deletes the row `k/` once the last unmoved value is moved or purged (K22).
async fn clear_pending(store: &Store) {
    let mut cleared = None;
    loop {
        sleep(TICK).await;
        let index = store.index().ok();
        // K22: both facts come from one state of the index, so that the condition on `deferred`
        // catches any later tombstone.
        let finished =
            index.and_then(|index| (index.unmoved_count() == 0).then(|| index.deferred()));
        if let Some(deferred) = finished
            && finished != cleared
            && store.clear_pending(deferred).await.is_ok()
        {
            cleared = finished;
        }
    }
}

async fn purge_compacted(store: &Store) {
    loop {
        sleep(TICK).await;
        // The limit is fixed before the delay, so that a later compaction gets its own full delay.
        if let Some(before) = store.index().ok().and_then(|index| index.unpurged()) {
            sleep(PURGE_DELAY + jitter(TICK)).await;
            // After a failure, the next round continues.
            let _ = purge(store, before, TICK).await;
        }
    }
}

/// Deletes the values that were replaced before a compacted revision (K11). If another listener
/// does the same, it gives way for the time `pause`.
pub(crate) async fn purge(store: &Store, mut before: i64, pause: Duration) -> Result<()> {
    // K19: a slow reader must not keep the writers from getting room.
    let needs_room = store.is_crowded()? || store.is_unanchored.load(Ordering::Relaxed);
    if !needs_room && let Some(pinned) = store.oldest_pin().await? {
        before = before.min(pinned);
    }
    purge_past_pins(store, before, pause).await
}

/// Like [`purge`], but also deletes the values that a response in pages still needs.
pub(crate) async fn purge_past_pins(store: &Store, before: i64, pause: Duration) -> Result<()> {
    loop {
        let trimmed = store.update(|index| index.trim(before, VISITS_PER_LOCK))?;
        let (unmoved, garbage): (Vec<_>, Vec<_>) = {
            let index = store.index()?;
            let garbage = index.garbage(before, PURGE_CHANGES_MAX);
            let garbage = garbage.filter_map(|event| Some((event.key, event.previous?)));
            let garbage = first_batch(garbage).into_iter();
            garbage.partition(|(key, record)| index.is_unmoved(key, record.modified))
        };
        // K18: deleting only the tombstone would bring the key back, whose row still has the value.
        if !unmoved.is_empty() {
            if !store.vacate(&unmoved, Vacate::Purge).await? {
                sleep(pause).await;
            }
            continue;
        }
        let Some((key, first)) = garbage.first() else {
            if trimmed == 0 {
                return Ok(());
            }
            tokio::task::yield_now().await;
            continue;
        };
        let rows = store.rows();
        // The deletions are safe without a condition. It only reveals another listener at the same
        // work.
        let batch = Batch::new().expect(rows.replaced(first.modified, key), Expect::Present);
        let names = garbage
            .iter()
            .map(|(key, record)| rows.replaced(record.modified, key));
        if store.execute(names.fold(batch, Batch::delete)).await? == Outcome::Conflict(0) {
            sleep(pause).await;
        }
        // The next round picks its rows from the index, and would otherwise pick these again.
        store
            .wait_until(|index| !index.knows(key, first.modified))
            .await?;
    }
}

/// Compacts by age, if that is configured, and whenever the index runs out of memory.
async fn compact(store: &Store) {
    let config = &store.namespace.config;
    let mut samples = VecDeque::<(Instant, i64)>::new();
    loop {
        sleep(TICK).await;
        let is_crowded = store.is_crowded() == Ok(true);
        let Ok((revision, compacted, crowded)) = store.index().map(|index| {
            // Memory is freed only by the purge. Until then, each tick would halve the history
            // again.
            let crowded = index
                .middle_revision()
                .filter(|_| is_crowded && index.unpurged().is_none());
            (index.revision(), index.compaction().revision, crowded)
        }) else {
            continue;
        };
        let mut aged = None;
        // Revisions have no timestamps, so the listener notes which one was current at what time.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[tokio::test(start_paused = true)]
    async fn refused_moves_back_off_to_a_minute_and_a_success_ends_that() {
        let longest_pauses = [1, 2, 4, 8, 16, 32, 60, 60, 60, 1, 1].map(Duration::from_secs);
        let (mut pauses, mut last) = (Vec::new(), Instant::now());
        let repeating = repeat_with_backoff(|| {
            pauses.push(last.elapsed());
            last = Instant::now();
            std::future::ready((pauses.len() > 8).then_some(()).ok_or(Error::NoSpace))
        });
        let _ = tokio::time::timeout(longest_pauses.iter().sum(), repeating).await;
        assert!(pauses.len() >= longest_pauses.len(), "{pauses:?}");
        for (pause, longest) in pauses.iter().zip(longest_pauses) {
            assert!((longest / 2..=longest).contains(pause), "{pauses:?}");
        }
    }
}
