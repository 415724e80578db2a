//! One load of a namespace: its index, and the reads and writes of its rows.
//!
//! A store closes when its feed ends, and its calls then fail. The listener loads another.

mod changes;
mod footprint;
mod gate;
mod lead;
mod margin;
mod moves;
mod pin;
mod read;
mod recent;
mod state;
mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use catena_client::{Batch, BatchOutcome, Claim, Client, Seq};
use catena_proto::ids::Epoch;
use catena_shares::FairBudget;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::changes::{Changes, Commit, Disk};
pub(crate) use self::footprint::Footprint;
use self::lead::Lead;
pub(crate) use self::margin::write_own_rows;
pub(crate) use self::moves::{Vacate, first_batch};
pub(crate) use self::pin::Pin;
pub(crate) use self::read::{Entry, READS_PER_CALL, foreign_row};
use self::recent::Recent;
pub use self::state::mark_raised;
pub(crate) use self::state::{StateRow, namespaces_in, reset};
use self::writers::Writers;
use crate::config::Mutant;
use crate::error::{Error, Result};
use crate::index::{FIRST_REVISION, Index};
use crate::limits::{FEED_SILENCE_MAX, WAIT_TIMEOUT};
use crate::namespace::Namespace;
use crate::rows::{Rows, decode_revision};
use crate::wire::ResponseHeader;

/// Maximum reads of values in flight, which leaves room in the SDK's queues for other requests.
const VALUE_READS_MAX: usize = 2048;
/// Maximum ranges whose first page is selected and not charged yet.
const SELECTIONS_MAX: usize = 256;
/// Interval at which a batch that is no revision is looked for in the index.
const INDEX_POLL: Duration = Duration::from_millis(3);

/// One load of a namespace.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) client: Client,
    /// The recovery epoch of the shard. Positions of another one are not comparable (K10).
    recovered: Epoch,
    /// `None` once the store is closed.
    index: RwLock<Option<Index>>,
    /// The revision of the index, or `None` once the store is closed.
    applied: watch::Sender<Option<i64>>,
    /// The highest revision that this listener has seen, which the index may not have reached.
    newest: AtomicI64,
    /// A revision after which none that this listener has read or written has tombstones (K17).
    deferred: AtomicI64,
    fed_at: Mutex<Instant>,
    lead: Mutex<Lead>,
    /// Seconds since `fed_at` in which this process ran.
    silent_seconds: AtomicU64,
    pub(crate) recent: Mutex<Recent>,
    value_reads: Semaphore,
    pub(crate) selections: FairBudget,
    pub(crate) writers: Writers,
    /// True once the row `state` exists. Nothing is written before a client needs it.
    pub(crate) exists: watch::Sender<bool>,
    /// True if this listener has seen the namespace being deleted.
    pub(crate) was_deleted: bool,
    /// True while the row `anchor` is missing after a compaction on a full disk (K11).
    pub(crate) is_unanchored: AtomicBool,
    /// Leases whose timer was seen to end. The set may be wrong, so their rows must confirm it.
    pub(crate) ended_leases: Mutex<BTreeSet<i64>>,
    pub(crate) lease_ended: Notify,
    /// Held while history is dropped to make room in the margin of a quota.
    freeing_margin: tokio::sync::Mutex<()>,
}

/// The outcome of a conditional batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The batch has this position.
    Written(i64),
    /// The condition with this index failed, and nothing was changed.
    Conflict(usize),
}

/// Returns a log position as a revision. Positions stay below 2^53.
pub(crate) const fn revision_of(version: Seq) -> i64 {
    version.get().cast_signed()
}

pub(crate) const fn version_of(revision: i64) -> Seq {
    Seq::new(revision.cast_unsigned())
}

impl Store {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        client: Client,
        recovered: Epoch,
        index: Index,
    ) -> Self {
        Self {
            recent: Mutex::new(Recent::new(namespace.recent_bytes_max)),
            namespace,
            client,
            recovered,
            applied: watch::Sender::new(Some(index.revision())),
            newest: AtomicI64::new(index.revision()),
            deferred: AtomicI64::new(index.deferred().unwrap_or(0)),
            index: RwLock::new(Some(index)),
            fed_at: Mutex::new(Instant::now()),
            lead: Mutex::default(),
            silent_seconds: AtomicU64::new(0),
            value_reads: Semaphore::new(VALUE_READS_MAX),
            selections: FairBudget::new(SELECTIONS_MAX),
            writers: Writers::default(),
            exists: watch::Sender::new(false),
            was_deleted: false,
            is_unanchored: AtomicBool::new(false),
            ended_leases: Mutex::default(),
            lease_ended: Notify::new(),
            freeing_margin: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn rows(&self) -> &Rows {
        &self.namespace.rows
    }

    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.namespace.header(revision)
    }

    /// Returns the header of a response that is not tied to a revision.
    pub(crate) fn newest_header(&self) -> Option<ResponseHeader> {
        self.header(self.newest())
    }

    pub(crate) fn index(&self) -> Result<MappedRwLockReadGuard<'_, Index>> {
        RwLockReadGuard::try_map(self.index.read(), Option::as_ref).map_err(|_| Error::Stopped)
    }

    /// Changes the index, and wakes the calls that wait for it.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Index) -> T) -> Result<T> {
        let mut guard = self.index.write();
        let index = guard.as_mut().ok_or(Error::Stopped)?;
        let changed = change(index);
        let revision = Some(index.revision());
        self.newest.fetch_max(index.revision(), Ordering::Relaxed);
        // Under the lock, so that it cannot undo `close`.
        self.applied
            .send_if_modified(|applied| std::mem::replace(applied, revision) != revision);
        Ok(changed)
    }

    /// Ends all calls, and returns the index.
    pub(crate) fn close(&self) -> Option<Index> {
        let index = self.index.write().take();
        self.applied.send_replace(None);
        index
    }

    /// Returns a channel that has the revision of the index, or `None` once the store is closed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<i64>> {
        self.applied.subscribe()
    }

    pub(crate) fn newest(&self) -> i64 {
        self.newest.load(Ordering::Acquire)
    }

    pub(crate) fn mark_fed(&self) {
        *self.fed_at.lock() = Instant::now();
        self.silent_seconds.store(0, Ordering::Relaxed);
    }

    /// Returns true if the feed has recently confirmed that it is current.
    pub(crate) fn is_fed(&self) -> bool {
        self.fed_at.lock().elapsed() < FEED_SILENCE_MAX
    }

    /// Returns true if calls that require a leader must fail (K9). Their clients then give up, so a
    /// pause of this process does not count: the feed has had no chance to catch up.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.silent_seconds.load(Ordering::Relaxed) >= FEED_SILENCE_MAX.as_secs() && !self.is_fed()
    }

    /// Counts the seconds for [`Self::is_leaderless`]. It never returns.
    pub(crate) async fn count_silence(&self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.silent_seconds.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns true if the index has no room for more keys.
    pub(crate) fn is_full(&self) -> Result<bool> {
        Ok(self.index()?.memory_bytes() > self.namespace.config.index_bytes_max)
    }

    /// Returns true if the index is so large that history must go.
    pub(crate) fn is_crowded(&self) -> Result<bool> {
        Ok(self.index()?.memory_bytes() > self.namespace.config.index_bytes_max / 4 * 3)
    }

    /// Returns the claim for a turn that holds back all changes of keys (K7).
    pub(crate) fn claim_of_namespace(&self) -> Claim {
        // Every change of a key puts this row, so a turn on it holds them all back.
        Claim {
            writes: [self.rows().revision.clone()].into(),
            ..Claim::default()
        }
    }

    /// Reads the current revision, linearizably (K4).
    pub(crate) async fn current_revision(&self) -> Result<i64> {
        if self.namespace.has_mutant(Mutant::NoWait) {
            return Ok(self.index()?.revision());
        }
        let row = self.client.get(self.rows().revision.clone()).await?;
        // After a recovery, the same position may stand for another state than it does in this
        // index.
        if !self.has_same_history() {
            return Err(Error::NoLeader);
        }
        let Some(row) = row else {
            return Ok(FIRST_REVISION);
        };
        let revision = revision_of(row.version);
        self.on_revision(revision, &row.value);
        Ok(revision)
    }

    /// Records a state of the row `revision`.
    fn on_revision(&self, revision: i64, contents: &[u8]) {
        let deferred = decode_revision(contents, revision);
        // This comes first, so that a reader who sees the revision also knows of its tombstones.
        self.deferred.fetch_max(deferred, Ordering::Relaxed);
        self.newest.fetch_max(revision, Ordering::Release);
    }

    /// Returns the revision of the index, once that has the writes through this listener. It needs
    /// no other node if the feed is down.
    pub(crate) async fn local_revision(&self) -> Result<i64> {
        if self.is_fed() {
            // An older state is a valid result too.
            let _ = self.wait_for(self.newest()).await;
        }
        Ok(self.index()?.revision())
    }

    pub(crate) fn has_applied(&self, revision: i64) -> bool {
        *self.applied.borrow() >= Some(revision)
    }

    /// Waits until the index has reached `revision`.
    pub(crate) async fn wait_for(&self, revision: i64) -> Result<()> {
        if self.has_applied(revision) {
            return Ok(());
        }
        let mut applied = self.subscribe();
        let reached = applied.wait_for(|applied| applied.is_none_or(|at| at >= revision));
        match timeout(WAIT_TIMEOUT, reached).await {
            Ok(Ok(applied)) if applied.is_some() => Ok(()),
            Ok(_) => Err(Error::Stopped),
            Err(_) => Err(Error::NoLeader),
        }
    }

    /// Waits until the index shows the effect of a batch that is no revision.
    pub(crate) async fn wait_until(&self, has_effect: impl Fn(&Index) -> bool) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !has_effect(&*self.index()?) {
            if Instant::now() > deadline {
                return Err(Error::NoLeader);
            }
            sleep(INDEX_POLL).await;
        }
        Ok(())
    }

    /// Commits a batch, at most once.
    pub(crate) async fn execute(&self, batch: Batch) -> Result<Outcome> {
        // K1: a batch across shards has no single position that could be its revision.
        let response = self.client.batch(batch.within_one_shard()).await?;
        if !self.has_same_history() {
            // The batch may have taken effect, but its position is no revision of this index. This
            // error tells the client that the outcome is unknown (K13).
            return Err(Error::TimedOut);
        }
        Ok(match response.done {
            BatchOutcome::Written(written) => Outcome::Written(revision_of(written.version)),
            BatchOutcome::Mismatch { condition, .. }
            | BatchOutcome::Otherwise { condition, .. } => {
                self.namespace.counters.conflicts.inc();
                Outcome::Conflict(condition)
            }
        })
    }

    /// Returns false once the SDK knows of a later recovery. It learns of one before any request
    /// succeeds in it, and the feed may notice later.
    fn has_same_history(&self) -> bool {
        let location = self.client.locate(&self.rows().revision);
        location.is_none_or(|location| location.recovered == self.recovered)
    }
}
