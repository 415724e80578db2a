//! The writes that hold the only copy of a job, from their arrival until they are executed.
//!
//! A worker that times out closes its connection, and may send its write again on another one. So
//! each job's latest write is known, and replaces the earlier ones that have been abandoned.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::queues::Queue;
use super::{Executor, Store};
use crate::commands::{Call, Cancellation};
use crate::memory::Charge;
use crate::transaction::Unit;

/// The number of abandoned writes at which pops wait, so that no more jobs run and leave theirs.
const ABANDONED_MAX: usize = 16;
/// The memory of the abandoned writes that may be a producer's. They must not stop pops, so nothing
/// else bounds them.
const POSSIBLE_BYTES_MAX: usize = 16 << 20;

/// The state of a job's latest write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Its worker waits for the reply.
    Awaited,
    Abandoned,
    /// It is executed, but its worker cannot know that, and may send it again.
    Stored,
}

/// The held jobs of one user in one database.
#[derive(Debug, Default)]
pub(super) struct HeldJobs {
    /// The number and the state of the latest write for each digest of a job.
    latest: HashMap<u64, (u64, Progress)>,
    writes: u64,
    /// Celery's records, with the time of each and the state of its connection.
    records: HashMap<u64, (Instant, Arc<Cancellation>)>,
    /// The pushes that would undo the pops of jobs which have not started, by their numbers.
    put_backs: HashMap<u64, (Call, Arc<Charge>)>,
    abandoned: usize,
    /// The size of the abandoned possible outputs, which do not count in `abandoned`.
    possible_bytes: usize,
}

impl HeldJobs {
    pub(super) const fn has_abandoned(&self) -> bool {
        self.abandoned > 0
    }

    pub(super) const fn has_backlog(&self) -> bool {
        self.abandoned >= ABANDONED_MAX
    }

    /// Returns true if a connection from `opened_at` may be that of a worker which has left a popped
    /// job behind, and has reconnected. If it took another job, this node's death would lose both.
    pub(super) fn has_job_from_before(&self, opened_at: Instant) -> bool {
        let mut jobs = self.records.values();
        jobs.any(|(sent_at, state)| *sent_at <= opened_at && state.is_canceled())
    }
}

/// One write's entry in [`HeldJobs`]. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct HeldJob {
    store: Store,
    row: Bytes,
    digest: Option<u64>,
    number: u64,
    pub(crate) is_replacement: bool,
    is_abandoned: bool,
    possible_bytes: usize,
}

/// Returns all that a write has in common with one that replaces it.
fn jobs_of(unit: &Unit) -> Option<(&Bytes, &[Bytes], &[u8])> {
    Some((unit.first_row()?, unit.earlier_jobs(), unit.job_identity()?))
}

impl Executor {
    /// Registers `unit` as the latest write of its job, if it has one. It is overdue if it replaces
    /// an earlier write.
    pub(crate) fn hold_job(&self, unit: &mut Unit, sent_at: Instant) -> Option<HeldJob> {
        self.hold_behind(std::iter::empty(), unit, sent_at)
    }

    /// Does the same for a write behind `earlier` ones of its connection, and replaces none of those.
    pub(crate) fn hold_behind<'a>(
        &self,
        earlier: impl Iterator<Item = &'a Unit>,
        unit: &mut Unit,
        sent_at: Instant,
    ) -> Option<HeldJob> {
        let jobs @ (row, ..) = jobs_of(unit)?;
        let copies = earlier.filter(|other| jobs_of(other) == Some(jobs)).count();
        let digest = self.store.0.queues.hasher.hash_one((jobs, copies));
        let job = self.hold_latest(row, digest);
        if let Some(tag) = unit.celery_record() {
            self.drop_put_back(row, tag);
            if let Some(state) = unit.cancellation() {
                let record = (sent_at, Arc::clone(state));
                job.queue().held.records.insert(job.number, record);
            }
        }
        if job.is_replacement {
            unit.mark_overdue();
        }
        Some(job)
    }

    /// Keeps the `push` that would undo the pop of the job with this `id` from `row`.
    pub(crate) fn hold_put_back(&self, row: &Bytes, push: Call, id: &[u8]) -> HeldJob {
        // This may overdraw the budget, which has already admitted the pop's read of the job.
        let mut charge = self.charge();
        charge.set(push.args().iter().map(Bytes::len).sum());
        let job = self.hold_latest(row, self.store.0.queues.hasher.hash_one(id));
        let put_back = (push, Arc::new(charge));
        job.queue().held.put_backs.insert(job.number, put_back);
        job
    }

    /// Records that the job with this `id` has started, whichever `row` of its database that is.
    pub(crate) fn drop_put_back(&self, row: &Bytes, id: &[u8]) {
        drop(self.hold_latest(row, self.store.0.queues.hasher.hash_one(id)));
    }

    fn hold_latest(&self, row: &Bytes, digest: u64) -> HeldJob {
        let mut job = self.hold(row);
        let jobs = &mut self.store.0.queues.of(Some(row)).held;
        let replaced = jobs.latest.insert(digest, (job.number, Progress::Awaited));
        if let Some((number, _)) = replaced {
            jobs.put_backs.remove(&number);
        }
        (job.digest, job.is_replacement) = (Some(digest), replaced.is_some());
        job
    }

    /// Returns the state of the write that `unit` would replace.
    pub(crate) fn progress_of(&self, unit: &Unit) -> Option<Progress> {
        let (jobs @ (row, ..), queues) = (jobs_of(unit)?, &self.store.0.queues);
        let digest = queues.hasher.hash_one((jobs, 0_usize));
        Some(queues.of(Some(row)).held.latest.get(&digest)?.1)
    }

    /// Registers a write to `row` that no other one replaces.
    pub(crate) fn hold(&self, row: &Bytes) -> HeldJob {
        let jobs = &mut self.store.0.queues.of(Some(row)).held;
        jobs.writes += 1;
        HeldJob {
            store: self.store.clone(),
            row: row.clone(),
            digest: None,
            number: jobs.writes,
            is_replacement: false,
            is_abandoned: false,
            possible_bytes: 0,
        }
    }
}

impl HeldJob {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.store.0.queues.of(Some(&self.row))
    }

    /// Records that the write's connection has ended.
    pub(crate) fn abandon(&mut self) {
        self.queue().held.abandoned += usize::from(!self.is_abandoned);
        self.is_abandoned = true;
    }

    /// Does the same for a possible output that needs `bytes` of memory. Returns false if too many
    /// are kept already.
    pub(crate) fn abandon_possible(&mut self, bytes: usize) -> bool {
        let jobs = &mut self.store.0.queues.of(Some(&self.row)).held;
        let fits = jobs.possible_bytes + bytes <= POSSIBLE_BYTES_MAX;
        if fits {
            jobs.possible_bytes += bytes;
            self.possible_bytes += bytes;
        }
        fits
    }

    /// Returns the push of [`Executor::hold_put_back`], unless the job has started.
    pub(crate) fn take_put_back(&self) -> Option<Call> {
        Some(self.queue().held.put_backs.remove(&self.number)?.0)
    }

    /// Returns the memory of that push.
    pub(crate) fn put_back_charge(&self) -> Option<Weak<Charge>> {
        let queue = self.queue();
        Some(Arc::downgrade(&queue.held.put_backs.get(&self.number)?.1))
    }

    pub(crate) const fn is_replaceable(&self) -> bool {
        self.digest.is_some()
    }

    fn latest(&self) -> Option<(u64, Progress)> {
        self.queue().held.latest.get(&self.digest?).copied()
    }

    /// Returns true if the worker has sent the write again.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaceable()
            && self
                .latest()
                .is_none_or(|(number, _)| number != self.number)
    }

    /// Returns true while the worker waits for this write, or for one that has replaced it.
    pub(crate) fn is_awaited(&self) -> bool {
        matches!(self.latest(), Some((_, Progress::Awaited)))
    }

    /// Changes the state of the write, unless it has been replaced.
    pub(crate) fn set_progress(&self, progress: Progress) {
        let jobs = &mut self.queue().held;
        let latest = self.digest.and_then(|digest| jobs.latest.get_mut(&digest));
        if let Some(latest) = latest.filter(|(number, _)| *number == self.number) {
            latest.1 = progress;
        }
    }
}

impl Drop for HeldJob {
    fn drop(&mut self) {
        let jobs = &mut self.queue().held;
        jobs.records.remove(&self.number);
        jobs.put_backs.remove(&self.number);
        jobs.abandoned -= usize::from(self.is_abandoned);
        jobs.possible_bytes -= self.possible_bytes;
        if let Some(digest) = self.digest
            && matches!(jobs.latest.get(&digest), Some((number, _)) if *number == self.number)
        {
            jobs.latest.remove(&digest);
        }
    }
}
