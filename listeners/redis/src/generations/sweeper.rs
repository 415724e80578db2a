//! Finds the generations that have lost their headers or need [upkeep](Upkeep), in the shards that
//! this node heads.
//!
//! A *lap* compares a shard's part of the registry with its headers. It only schedules work: each
//! removal proves again that its generation is dead, so an outdated list of shards does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Error, Expect, ScanRange, ScanRow};
use catena_composite::{Generation, OWNER_BYTES_MAX, REGISTRY_PREFIX, Seal, divided_key, rows_of};
use catena_proto::range::{KeyRange, key_after};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::{registry_entry, seal_of};
use crate::collection::{Upkeep, upkeep_of};
use crate::commit::Executor;
use crate::limits::LARGE_TRANSACTIONS_MAX;
use crate::{ClusterLevel, Store};

/// The interval between checks for shards that have changed. A check sends no request.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same under a quota, in which dead rows take the place of live ones.
const CHECK_UNDER_QUOTA_EVERY: Duration = Duration::from_millis(20);
/// The interval between the laps of an unchanged shard. They find a crashed build whose fence was
/// in another shard.
const IDLE_LAP_EVERY: Duration = Duration::from_secs(3600);
/// Entries that one step of a lap reads.
const STEP_ENTRIES: u64 = 256;
/// The pause after checking live generations, as a multiple of the time that it took.
const PAUSE_FACTOR: f64 = 20.0;
/// The longest such pause. A step that would need more has mostly waited on a busy node.
const PAUSE_MAX: Duration = Duration::from_millis(40);
/// Generations that are removed at once, which keeps up with as many clients that create them.
const REMOVALS_MAX: usize = 64;
/// Batches in flight for the generations that need several.
const BULK_BATCHES_MAX: usize = 8;
/// Steps of upkeep in flight. Each is a large transaction.
const UPKEEP_STEPS_MAX: usize = LARGE_TRANSACTIONS_MAX;
/// The time for which one collection is kept up, before others get its place. A sweep is finished,
/// because evictions would resume between two visits.
const UPKEEP_VISIT_MAX: Duration = Duration::from_secs(2);
/// The pause before the upkeep of a collection is tried again, as on a full disk.
const UPKEEP_RETRY_AFTER: Duration = Duration::from_secs(10);
/// The interval between the log lines that show the progress of conversions.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// Rows that one batch deletes. Even with two branches, that is a batch of ordinary size.
const BATCH_ROWS: u64 = 500;

/// A node's own knowledge of the shards that it heads.
pub trait HeadedShards: Send + Sync {
    /// Returns each shard's part of the Redis databases, and a number that changes with its rows.
    /// The number is zero if they have not changed since the node has had the shard.
    fn list(&self) -> BTreeMap<KeyRange, u64>;

    /// Returns true if a quota limits the size of some rows of the databases.
    fn has_quota(&self) -> bool;

    /// Makes evictions wait for the deletion of a collection's dead rows, until its `key` is dropped.
    fn defer_evictions(&self, key: &Arc<Bytes>);

    /// Returns false if a listed range is known to be empty.
    fn may_have_rows(&self, range: KeyRange) -> BoxFuture<'_, bool>;

    /// Returns each key's value in the node's own copy if it may be a header, or `None` if that copy
    /// is unreadable. Unlike a get, this is not a use of the keys, which would protect them from
    /// eviction.
    fn headers(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Option<Vec<Option<Bytes>>>>;
}

/// Returns the task that sweeps `shards`. `store` must have rights on all rows under `resp/`.
pub fn sweep(
    store: Store,
    shards: Box<dyn HeadedShards>,
    level: ClusterLevel,
) -> BoxFuture<'static, ()> {
    let task = async move {
        let (suspects, mut queue) = mpsc::channel(REMOVALS_MAX);
        let sweeper = Sweeper {
            executor: Executor::of_node(store, level),
            failed: Mutex::default(),
            shards,
            suspects,
            queued: Mutex::default(),
            bulk_permits: Semaphore::new(BULK_BATCHES_MAX),
            upkeep_permits: Semaphore::new(UPKEEP_STEPS_MAX),
        };
        let removals = stream::poll_fn(move |context| queue.poll_recv(context))
            .for_each_concurrent(REMOVALS_MAX, |suspect| sweeper.visit(suspect))
            .boxed();
        tokio::join!(sweeper.run_laps(), removals);
    };
    task.boxed()
}

struct Sweeper {
    executor: Executor,
    shards: Box<dyn HeadedShards>,
    /// The queue of the generations that a lap has found work for.
    suspects: mpsc::Sender<(Registered, Work)>,
    /// The prefixes of those that are queued or being removed.
    queued: Mutex<BTreeSet<Bytes>>,
    /// The prefixes of those whose upkeep has lately failed, with the time.
    failed: Mutex<BTreeMap<Bytes, Instant>>,
    bulk_permits: Semaphore,
    upkeep_permits: Semaphore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Removal,
    Upkeep(Upkeep),
}

/// The work that a lap has found.
#[derive(Clone, Copy, Debug, Default)]
struct Left {
    has_work: bool,
    unconverted: usize,
}

impl Sweeper {
    async fn run_laps(&self) {
        // For each range, its number before a lap that found only live generations, and the time.
        let mut clean = BTreeMap::<KeyRange, (u64, Instant)>::new();
        // The number of unconverted collections that was logged last, and the time.
        let mut reported = (0, Instant::now());
        let mut had_pages = false;
        loop {
            let pause = if self.shards.has_quota() {
                CHECK_UNDER_QUOTA_EVERY
            } else {
                CHECK_EVERY
            };
            sleep(pause).await;
            // A rise of the level changes no row, but allows conversions.
            if !had_pages && self.executor.resources.has_pages() {
                (had_pages, clean) = (true, BTreeMap::new());
            }
            self.failed
                .lock()
                .retain(|_, at| at.elapsed() < UPKEEP_RETRY_AFTER);
            let mut shards = self.shards.list();
            clean.retain(|range, (changes, at)| {
                shards.get(range) == Some(changes) && at.elapsed() < IDLE_LAP_EVERY
            });
            shards.retain(|range, _| !clean.contains_key(range));
            let mut unconverted = Some(0);
            for (range, changes) in shards {
                let left = Box::pin(self.lap(&range, changes)).await;
                let left = left.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot look for deleted collections");
                    None
                });
                unconverted = unconverted
                    .zip(left)
                    .map(|(sum, left)| sum + left.unconverted);
                if left.is_some_and(|left| !left.has_work) {
                    clean.insert(range, (changes, Instant::now()));
                }
            }
            if let Some(left) = unconverted.filter(|left| *left != reported.0)
                && (left == 0 || reported.0 == 0 || reported.1.elapsed() > REPORT_EVERY)
            {
                tracing::info!(left, "converting Redis collections");
                reported = (left, Instant::now());
            }
        }
    }

    /// Queues the generations of the keys in `range` that need work. Returns `None` if their
    /// headers are unreadable.
    async fn lap(&self, range: &KeyRange, changes: u64) -> Result<Option<Left>, Error> {
        // A cluster without Redis keys thus never gets a request from the sweeper.
        if changes == 0
            && range.end.as_deref().and_then(divided_key).is_none()
            && !self.shards.may_have_rows(range.clone()).await
        {
            return Ok(Some(Left::default()));
        }
        let client = self.executor.store.client().await?;
        let (seal, KeyRange { start, end }) = (seal_of(client), entries_of(range));
        let mut rest = ScanRange::between(start, end).keys_only();
        let mut left = Left::default();
        loop {
            let (began, mut count, mut own) = (Instant::now(), 0, Vec::<Registered>::new());
            let mut scan = client.scan(rest.clone().limited(STEP_ENTRIES));
            while let Some(row) = scan.next().await? {
                let entry = Registered::parse(seal, &row.key);
                own.extend(entry.filter(|entry| range.contains(&entry.key)));
                (rest.start, count) = (key_after(&row.key), count + 1);
            }
            let keys = own.iter().map(|entry| entry.key.clone()).collect();
            let Some(values) = self.shards.headers(keys).await else {
                return Ok(None);
            };
            let has_pages = self.executor.resources.has_pages();
            let work = |(entry, value): (Registered, Option<Bytes>)| {
                let work = match value.filter(|value| entry.is_named_by(seal, value)) {
                    None => Work::Removal,
                    Some(header) => Work::Upkeep(upkeep_of(seal, &entry.key, &header, has_pages)?),
                };
                Some((entry, work))
            };
            let found = Vec::from_iter(own.into_iter().zip(values).filter_map(work));
            // Dead generations cost no pause, or clients could create them faster than they go.
            let dead = found
                .iter()
                .filter(|(_, work)| *work == Work::Removal)
                .count();
            let live_share = 1.0 - dead as f64 / count.max(1) as f64;
            let pause = began.elapsed().mul_f64(PAUSE_FACTOR * live_share);
            for (entry, work) in found {
                left.has_work = true;
                left.unconverted += usize::from(work == Work::Upkeep(Upkeep::Convert));
                let must_wait =
                    work != Work::Removal && self.failed.lock().contains_key(&entry.prefix);
                if !must_wait && self.queued.lock().insert(entry.prefix.clone()) {
                    let sent = self.suspects.send((entry, work)).await;
                    sent.expect("the same task has the receiver");
                }
            }
            sleep(pause.min(PAUSE_MAX)).await;
            if count < STEP_ENTRIES {
                return Ok(Some(left));
            }
        }
    }

    /// Does the work of a generation. The next lap finds what is left.
    async fn visit(&self, (entry, work): (Registered, Work)) {
        match work {
            Work::Removal => self.remove(&entry).await,
            Work::Upkeep(first) => self.keep_up(&entry, first).await,
        }
        self.queued.lock().remove(&entry.prefix);
    }

    async fn keep_up(&self, entry: &Registered, mut upkeep: Upkeep) {
        let until = Instant::now() + UPKEEP_VISIT_MAX;
        let mut deferral = None;
        while Instant::now() < until || upkeep == Upkeep::Sweep {
            deferral = (upkeep == Upkeep::Sweep)
                .then(|| deferral.unwrap_or_else(|| self.defer_evictions(entry)));
            let _permit = self.upkeep_permits.acquire().await;
            let began = Instant::now();
            match self.executor.keep_up(&entry.key).await {
                Ok(Some(done)) => {
                    upkeep = done;
                    // Writers of the collection wait for a step, so they get as much time again.
                    sleep(began.elapsed()).await;
                }
                Ok(None) => return,
                Err(reply) => {
                    tracing::debug!(?reply, "cannot sweep or convert the pages of a collection");
                    self.failed
                        .lock()
                        .insert(entry.prefix.clone(), Instant::now());
                    return;
                }
            }
        }
    }

    /// Removes a generation if it is dead.
    async fn remove(&self, suspect: &Registered) {
        if let Err(error) = Box::pin(self.try_remove(suspect)).await {
            tracing::debug!(%error, "cannot remove the rows of a deleted collection");
        }
    }

    /// Deletes the rows of a dead generation, and then its entry.
    async fn try_remove(&self, suspect: &Registered) -> Result<(), Error> {
        let client = self.executor.store.client().await?;
        if !suspect.is_dead(client).await? {
            return Ok(());
        }
        let mut rest = ScanRange::prefix(suspect.prefix.clone()).keys_only();
        let mut has_more = suspect.delete_first(client, &mut rest).await?;
        // Small generations come all the time, and are gone before an eviction would begin.
        let _deferral = has_more.then(|| self.defer_evictions(suspect));
        while has_more {
            let _permit = self.bulk_permits.acquire().await;
            let began = Instant::now();
            has_more = suspect.delete_first(client, &mut rest).await?;
            // The pause grows with the shard's load.
            sleep(began.elapsed()).await;
        }
        let entry = registry_entry(&suspect.prefix);
        client.delete(entry).await.map(drop)
    }

    /// Makes the evictions around a generation wait until the result is dropped.
    fn defer_evictions(&self, entry: &Registered) -> Arc<Bytes> {
        let key = Arc::new(entry.key.clone());
        self.shards.defer_evictions(&key);
        key
    }
}

/// Returns a part of the registry that has the entries of all keys in `range`.
fn entries_of(range: &KeyRange) -> KeyRange {
    let entry = |key: &[u8]| registry_entry(&key[..key.len().min(OWNER_BYTES_MAX)]);
    let end = match range.end.as_deref() {
        Some(end) => rows_of(&entry(divided_key(end).unwrap_or(end))).end,
        None => KeyRange::prefix(entry(b"")).end,
    };
    let start = entry(&range.start);
    KeyRange { start, end }
}

// Proves that a generation is dead, and deletes its rows. Any node may do so at any time.

/// A generation in the registry.
#[derive(Debug)]
pub(super) struct Registered {
    pub(super) key: Bytes,
    pub(super) prefix: Bytes,
    pub(super) generation: Generation,
}

impl Registered {
    /// Parses the key of an entry. Returns `None` if this cluster has not written it.
    pub(super) fn parse(seal: Seal, entry: &[u8]) -> Option<Self> {
        let row = seal.element(entry.strip_prefix(REGISTRY_PREFIX.as_bytes())?)?;
        let prefix = Bytes::copy_from_slice(row.prefix);
        (row.name.is_empty() && row.generation != Generation::EVENTS).then(|| Self {
            key: prefix.slice(..row.key.len()),
            prefix,
            generation: row.generation,
        })
    }

    /// Returns true if `value`, which was read at the generation's key, is its header.
    fn is_named_by(&self, seal: Seal, value: &Bytes) -> bool {
        let header = seal.open(&self.key, value);
        header.is_some_and(|header| header.generation == Some(self.generation))
    }

    /// Returns true if the generation has neither a fence nor a header, and so can never get one.
    async fn is_dead(&self, client: &Client) -> Result<bool, Error> {
        // In the opposite order, a build could replace its fence with a header between the reads.
        if client.get(self.prefix.clone()).await?.is_some() {
            return Ok(false);
        }
        let header = client.get(self.key.clone()).await?;
        Ok(header.is_none_or(|header| !self.is_named_by(seal_of(client), &header.value)))
    }

    /// Deletes the first rows of `rest`, and advances it. Returns true if it may have more.
    async fn delete_first(&self, client: &Client, rest: &mut ScanRange) -> Result<bool, Error> {
        let (mut scan, mut deleted) = (client.scan(rest.clone().limited(BATCH_ROWS)), 0);
        while let Some(rows) = scan.next_page().await?
            && let Some(last) = rows.last()
        {
            // Nodes accept the deletion of elements only with a condition on the fence or header.
            let mut batch = delete_all(Batch::new(), &rows);
            if client.locate(&self.key).map(|header| header.shard) == Some(last.shard) {
                batch = batch.expect(self.prefix.clone(), Expect::Absent);
            } else {
                // The condition decides nothing, but involves the header's shard. A restore that
                // includes this batch then also includes the end of the header (T13).
                batch = batch.expect(self.key.clone(), Expect::Absent);
                batch = delete_all(batch.otherwise(), &rows);
            }
            Box::pin(client.batch(batch)).await?;
            rest.start = key_after(&last.key);
            deleted += rows.len() as u64;
        }
        Ok(deleted == BATCH_ROWS)
    }
}

fn delete_all(batch: Batch, rows: &[ScanRow]) -> Batch {
    let keys = rows.iter().map(|row| row.key.clone());
    keys.fold(batch, Batch::delete)
}

#[cfg(test)]
mod tests {
    use catena_composite::Seal;
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        let parts = vec![&b"\0"[..], b"a", b"\xff", b"\0\xffel", &[b'a'; 2012]];
        let parts = prop::collection::vec(prop::sample::select(parts), 0..5);
        parts.prop_map(|parts| [&b"resp/0/"[..], &parts.concat()].concat().into())
    }

    proptest! {
        #[test]
        fn the_shard_of_a_header_reads_its_entry(mut keys in [key(), key(), key()], number: u64) {
            keys.sort();
            let [start, key, end] = keys;
            let range = KeyRange { start, end: Some(end) };
            let entry = registry_entry(&Seal::default().element_prefix(&key, Generation(number)));
            let is_own = range.contains(&key) && key.len() <= OWNER_BYTES_MAX;
            prop_assert!(!is_own || entries_of(&range).contains(&entry));
        }
    }
}
