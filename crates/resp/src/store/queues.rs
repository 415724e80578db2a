//! The listener's knowledge of the workers of job queues: their credit, and their recent pops.
//!
//! It is a hint that exists only in memory. The heads bound the margins without it.

use std::collections::VecDeque;
use std::hash::RandomState;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_client::Batch;
use catena_client::internal::{Reserve, use_reserve};
use catena_composite::internal::Generation;
use catena_proto::range::KeyRange;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use super::Executor;
use super::credit::{Credit, Pool};
use super::failure::Failure;
use super::held::HeldJobs;
use crate::keyspace::database_of;
use crate::limits::DATABASES;
use crate::recent::RecentDigests;
use crate::transaction::Unit;
use crate::transaction::events::ROW_TTL;

/// Time after a blocking pop in which a write on another connection may be the record of its job.
const FOLLOW_UP_WINDOW: Duration = Duration::from_secs(5);

/// The time after which the shard of a record counts as down.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The ranges of records that are known for a database. An application of Celery or RQ has one.
const RECORD_RANGES_MAX: usize = 16;

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) credit: Credit,
    /// True once a blocking pop has given it an element.
    pub(super) has_popped: bool,
}

/// The state of one user in one database.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) pool: Pool,
    /// The time at which a blocking pop last took an element.
    pub(super) popped_at: Option<Instant>,
    /// True once a worker has tried to register that records its jobs after a plain pop.
    pub(super) has_recorder: bool,
    /// The rows in which those workers record them.
    pub(super) records: VecDeque<KeyRange>,
    /// A key among those rows whose shard has not responded. Pops wait until it does.
    pub(super) silent_record: Option<Bytes>,
    /// The time at which a pop last asked for the routes of those rows.
    routes_at: Option<Instant>,
    pub(super) unrecorded: Unrecorded,
    pub(super) held: HeldJobs,
    /// The IDs of popped jobs.
    pub(super) popped: RecentDigests,
}

impl Queue {
    /// Returns true at most once in a [`FOLLOW_UP_WINDOW`].
    pub(super) fn takes_turn_to_learn_routes(&mut self, now: Instant) -> bool {
        let is_due = self.routes_at.is_none_or(|at| now >= at + FOLLOW_UP_WINDOW);
        if is_due {
            self.routes_at = Some(now);
        }
        is_due
    }

    pub(super) fn on_registration(&mut self, records: Option<KeyRange>) {
        self.has_recorder = true;
        if let Some(rows) = records.filter(|rows| !self.records.contains(rows)) {
            self.records.truncate(RECORD_RANGES_MAX - 1);
            self.records.push_front(rows);
        }
    }
}

/// The size of the popped jobs that have no record yet. A job is forgotten after one or two
/// [`FOLLOW_UP_WINDOW`]s, because its worker may write none, or write it through another node.
#[derive(Debug, Default)]
pub(super) struct Unrecorded {
    /// The start of the current window.
    since: Option<Instant>,
    earlier_bytes: u64,
    current_bytes: u64,
}

impl Unrecorded {
    pub(super) fn bytes(&mut self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(*self.since.get_or_insert(now));
        if age >= FOLLOW_UP_WINDOW {
            let ended_bytes = std::mem::take(&mut self.current_bytes);
            self.earlier_bytes = ended_bytes * u64::from(age < 2 * FOLLOW_UP_WINDOW);
            self.since = Some(now);
        }
        self.earlier_bytes + self.current_bytes
    }

    pub(super) fn on_pop(&mut self, now: Instant, job_bytes: u64) {
        self.bytes(now);
        self.current_bytes += job_bytes;
    }

    pub(super) fn on_record(&mut self, bytes: u64) {
        let earlier_bytes = bytes.min(self.earlier_bytes);
        self.earlier_bytes -= earlier_bytes;
        self.current_bytes = self.current_bytes.saturating_sub(bytes - earlier_bytes);
    }
}

/// The state of one user.
#[derive(Debug, Default)]
pub(super) struct Queues {
    databases: [Mutex<Queue>; DATABASES as usize],
    /// Makes the digests of jobs and of their IDs.
    pub(super) hasher: RandomState,
    /// True once the user has sent a blocking command, or one of a job library.
    has_workers: AtomicBool,
    /// True once a commit has been allowed to outlast the time limit.
    pub(super) has_long_commits: AtomicBool,
    /// The number of commits that do so now.
    pub(super) overdue_commits: AtomicUsize,
}

impl Queues {
    pub(super) fn of(&self, row: Option<&Bytes>) -> MutexGuard<'_, Queue> {
        let database = row.and_then(|row| database_of(row)).unwrap_or_default();
        self.databases[usize::from(database.index())].lock()
    }

    pub(super) fn has_overdue_commit(&self) -> bool {
        self.overdue_commits.load(Ordering::Relaxed) > 0
    }
}

impl Executor {
    /// Records that the user has workers, if `unit` shows that.
    pub(crate) fn note_worker(&self, unit: &Unit) {
        if !self.has_workers() && (unit.takes_job() || unit.moves_job()) {
            let queues = &self.store.0.queues;
            queues.has_workers.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_workers(&self) -> bool {
        self.store.0.queues.has_workers.load(Ordering::Relaxed)
    }

    /// Returns true if `unit` may be a worker's, and may outlast the time limit.
    pub(crate) fn is_follow_up(&self, unit: &Unit) -> bool {
        let follows_pop = || {
            let popped_at = self.store.0.queues.of(unit.first_row()).popped_at;
            popped_at.is_some_and(|at| at.elapsed() < FOLLOW_UP_WINDOW)
        };
        unit.moves_job()
            || unit.is_repeatable() && (follows_pop() || self.meter.worker.lock().has_popped)
    }

    /// Returns true if `unit` is a fetch that must wait, because its job might not be stored.
    pub(crate) async fn delays_fetch(&self, unit: &Unit) -> bool {
        match unit {
            _ if !unit.fetches_job() => false,
            // A scheduler frees space, so only the job that it has left behind delays it.
            Unit::Eval(_) => self
                .store
                .0
                .queues
                .of(unit.first_row())
                .held
                .has_abandoned(),
            _ => match unit.first_row() {
                Some(row) => self.lacks_room_for_job(row, None).await,
                None => false,
            },
        }
    }

    /// Returns true if a blocking pop of `row` must wait, because its job might not be recorded. A
    /// plain pop gives the time at which its connection was opened.
    pub(crate) async fn lacks_room_for_job(&self, row: &Bytes, opened_at: Option<Instant>) -> bool {
        let queues = &self.store.0.queues;
        let silent_record = match queues.of(Some(row)) {
            queue if queue.held.has_backlog() => return true,
            queue if opened_at.is_some_and(|at| queue.held.has_job_from_before(at)) => return true,
            queue => queue.silent_record.clone(),
        };
        if let Some(key) = silent_record
            && Box::pin(self.probe_record(row, key)).await.is_err()
        {
            return true;
        }
        if !queues.of(Some(row)).pool.is_overdrawn() {
            return false;
        }
        match Box::pin(self.probe_first_margin(row)).await {
            Ok(()) => {
                queues.of(Some(row)).pool.on_room_in_first_margin();
                false
            }
            // The pop itself reports any other error.
            Err(failure) => failure.full_prefix().is_some(),
        }
    }

    /// Returns `key`, in whose shard the jobs of the queue `row` are recorded, unless the user may not
    /// read it. Fails if that shard is down.
    pub(super) async fn probe_record(
        &self,
        row: &Bytes,
        key: Bytes,
    ) -> Result<Option<Bytes>, Failure> {
        let client = self.store.client().await?;
        let result = match timeout(LOOKUP_TIMEOUT, client.get(key.clone())).await {
            Ok(Ok(_)) => Ok(Some(key.clone())),
            Ok(Err(error)) if !error.is_unavailable() => Ok(None),
            Ok(Err(_)) | Err(_) => Err(Failure::SilentRecords),
        };
        self.store.0.queues.of(Some(row)).silent_record = result.is_err().then_some(key);
        result
    }

    /// Writes a short-lived row behind `row`, which no command or subscriber sees.
    async fn probe_first_margin(&self, row: &Bytes) -> Result<(), Failure> {
        let client = self.store.client().await?;
        let prefix = self.store.seal().element_prefix(row, Generation::EVENTS);
        let probe = Batch::new().put_with_ttl([&prefix[..], b"probe"].concat(), "", ROW_TTL);
        client.batch(use_reserve(probe, Reserve::Growing)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_asked_for_once_in_a_window() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        let turns = [0, 1, 2, 3, 4]
            .map(|halves| queue.takes_turn_to_learn_routes(start + FOLLOW_UP_WINDOW / 2 * halves));
        assert_eq!(turns, [true, false, true, false, true]);
    }

    #[test]
    fn a_job_counts_until_its_record_and_for_at_most_two_windows() {
        let (mut jobs, start) = (Unrecorded::default(), Instant::now());
        jobs.on_pop(start, 100);
        jobs.on_pop(start + FOLLOW_UP_WINDOW, 20);
        jobs.on_record(30);
        assert_eq!(jobs.bytes(start + FOLLOW_UP_WINDOW), 90);
        for window in 2..10 {
            jobs.on_pop(start + window * FOLLOW_UP_WINDOW, 20);
        }
        assert_eq!(jobs.bytes(start + 9 * FOLLOW_UP_WINDOW), 40);
        assert_eq!(jobs.bytes(start + 11 * FOLLOW_UP_WINDOW), 0);
    }
}
