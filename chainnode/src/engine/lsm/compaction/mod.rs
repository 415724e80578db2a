//! Compaction: merges sorted runs in steps that each write a manifest and at most one table.
//!
//! A step moves the next key range of its input runs into the oldest of them. The version after
//! every step is complete, so a compaction needs little free space, can stop at any step, and
//! leaves nothing to recover. A merge of newer runs takes priority over a long merge of older ones.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns the compaction thread and paces it by the clock"
)]

pub(super) mod deferral;
pub(super) mod policy;
mod step;

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{
    JoinHandle, {self},
};
use std::time::{Duration, Instant};

use catena_daemon::essential::spawn_thread;
use catena_platform::thread::ThreadStats;
use parking_lot::{FairMutex, Mutex};

use self::policy::{DiskSize, Garbage, ScanCredit};
use self::step::Step;
use super::super::{CompactionProgress, CpuTime, EngineStats};
use super::error::Error;
use super::keys::{
    KeySpan, SAMPLE, {self},
};
use super::sstable::{JobNo, TableInfo, compression_threads};
use super::state::Storage;
use super::version::{
    Fragment, SortedRun, Version, {self},
};
#[cfg(any(test, feature = "testing"))]
use crate::engine::migrate::test_tables;

/// Nice value of the compaction thread, which gives it a tenth of a contended core. With a smaller
/// share, writers would wait for compaction.
const NICENESS: i32 = 10;
/// Interval at which an idle thread checks whether a pause is over or space has become short.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Tables whose files are checked in each such interval. Listing them takes about a millisecond.
const TABLES_PER_CHECK: usize = 64;
/// The pause after a full compaction, as a multiple of that compaction's duration; the pause also
/// has a fixed upper limit. Without a pause, a small state that is overwritten quickly would be
/// compacted after every flush.
const FULL_PAUSE_FACTOR: u32 = 50;
const FULL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Divisor of the memtable size that gives the amount of garbage not worth a compaction: 8 MiB by
/// default.
const SLACK_BUFFER_DIVISOR: u64 = 8;
/// Divisor of the size of all tables that gives the new garbage after which they are measured again.
const REMEASURE_DIVISOR: u64 = 8;

static NEXT_JOB_NO: AtomicU64 = AtomicU64::new(0);

/// A merge of adjacent runs, or the rewrite of a part of one.
struct Job {
    no: JobNo,
    /// Indexes of the input runs in the version. They stay valid because flushes only append runs,
    /// and only the job of the newest runs removes any.
    runs: Range<usize>,
    /// Keys that are not merged yet.
    rest: KeySpan,
    /// Set for a merge of all runs.
    full: Option<FullStart>,
    /// True if the job compresses even while the store is busy.
    must_compress: bool,
    /// The time of the call to [`Compactor::compact_all`] that the job serves. A restart keeps it.
    requested_at: Option<Instant>,
}

/// The start of a full compaction, and the store's estimates at that time.
#[derive(Clone, Copy)]
struct FullStart {
    at: Instant,
    live_bytes: u64,
    dead_bytes: u64,
}

impl Job {
    fn new(runs: Range<usize>, full: Option<FullStart>) -> Self {
        let rest = keys::of_prefixes(0, SAMPLE);
        Self {
            no: NEXT_JOB_NO.fetch_add(1, Ordering::Relaxed),
            runs,
            rest,
            full,
            must_compress: false,
            requested_at: None,
        }
    }

    /// Returns a job that rewrites one table that `needs_rewrite`, in its place. It considers the
    /// runs from `first_run` on, oldest first, because the newer ones will soon be merged anyway.
    ///
    /// A table is freed only when all of it is rewritten, so the job starts only if the disk has
    /// room for that. It thus never takes the last free bytes, and needs no more than any step.
    fn for_table(
        version: &Version,
        first_run: usize,
        disk: DiskSize,
        needs_rewrite: fn(TableInfo) -> bool,
    ) -> Option<Self> {
        let is_due = |part: &&Fragment| {
            needs_rewrite(part.table.info) && 2 * part.table.info.bytes <= disk.free_bytes
        };
        let mut runs = version.runs.iter().enumerate().skip(first_run);
        let (run, part) = runs.find_map(|(no, run)| Some((no, run.0.iter().find(is_due)?)))?;
        let rest = part.keys.clone();
        Some(Self {
            rest,
            must_compress: true,
            ..Self::new(run..run + 1, None)
        })
    }
}

/// The merges in progress.
#[derive(Default)]
struct Schedule {
    /// The jobs, ordered from the oldest runs to the newest. Only the last job advances.
    jobs: Vec<Job>,
    /// For the last full compaction: the end of its pause, and `dead_bytes` at its start.
    last_full: Option<(Instant, u64)>,
    /// The newest run that failed to read, and `removals` at that time. It and the older runs are
    /// left alone until a range is removed, which is how a replica is repaired.
    corrupt: Option<(usize, u64)>,
    /// Garbage that merges have left in reused tables. It counts toward `dead_bytes`.
    hidden_bytes: u64,
    /// True while disk space is short. Merges then reuse no table, since that leaves garbage.
    is_short: bool,
    scan_credit: ScanCredit,
    /// `dead_bytes` when the stored size of the live data was last measured.
    measured_at: Option<u64>,
    /// True while legacy tables are left that cannot be rewritten, which has been logged.
    is_rewrite_stuck: bool,
}

/// The compaction of one store. Any thread may run its steps, one at a time.
pub(super) struct Compactor {
    storage: Arc<Storage>,
    schedule: FairMutex<Schedule>,
    is_stopping: AtomicBool,
    /// The disk error that ended compaction, if a step has had one.
    failure: Mutex<Option<String>>,
    /// The statistics of compactions and write stalls. The lock is never held during I/O.
    pub(super) stats: Mutex<EngineStats>,
    pub(super) cpu: CpuTime,
}

impl Compactor {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        Self {
            storage,
            schedule: FairMutex::default(),
            is_stopping: AtomicBool::new(false),
            failure: Mutex::new(None),
            stats: Mutex::default(),
            cpu: CpuTime::default(),
        }
    }

    /// Runs one step on the caller's thread, and returns whether there was any work.
    pub(super) fn run_step(&self) -> Result<bool, Error> {
        self.step(&mut self.schedule.lock())
    }

    /// Returns true while any thread runs a step.
    pub(super) fn is_in_step(&self) -> bool {
        self.schedule.is_locked()
    }

    /// Returns the disk failure that ended compaction, if any.
    pub(super) fn check(&self) -> Result<(), Error> {
        match &*self.failure.lock() {
            Some(why) => Err(Error::Disk(io::Error::other(why.clone()))),
            None => Ok(()),
        }
    }

    /// Write stall: runs steps on the caller's thread while there are too many runs and a step can
    /// be made.
    pub(super) fn limit_runs(&self) {
        while self.storage.version().runs.len() >= policy::RUNS_MAX {
            let began = Instant::now();
            let done = self.run_step();
            self.stats.lock().write_stall_time += began.elapsed();
            if !matches!(done, Ok(true)) {
                return;
            }
        }
    }

    /// Merges all runs on the caller's thread, and reports after each step.
    pub(super) fn compact_all(
        &self,
        report: &mut dyn FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let (started, total_bytes) = {
            let mut schedule = self.schedule.lock();
            // A requested compaction should leave nothing of deleted values in the tables.
            self.storage.retire_dictionaries();
            let job = Job {
                must_compress: true,
                requested_at: Some(Instant::now()),
                ..self.full_job(schedule.hidden_bytes)
            };
            let started = job.requested_at;
            (schedule.jobs, schedule.corrupt) = (vec![job], None);
            (started, self.storage.version().bytes())
        };
        let mut done_bytes = 0;
        loop {
            let mut schedule = self.schedule.lock();
            // A concurrent call replaces the job with one that covers at least as much.
            let is_requested = |job: &Job| job.requested_at >= started;
            if schedule.jobs.first().is_some_and(is_requested) {
                self.step(&mut schedule)?;
            }
            if schedule.corrupt.is_some() {
                let why = "a table does not match the manifest; the node's log names it";
                return Err(Error::Corrupt(why.into()));
            }
            let job = schedule.jobs.first().filter(|job| is_requested(job));
            let rest_bytes = job.map(|job| {
                let runs = &self.storage.version().runs[job.runs.clone()];
                let rest = runs.iter().flat_map(|run| run.within(&job.rest));
                version::infos(rest).map(|info| info.bytes).sum::<u64>()
            });
            drop(schedule);
            done_bytes = done_bytes.max(total_bytes.saturating_sub(rest_bytes.unwrap_or(0)));
            let progress = CompactionProgress {
                done_bytes,
                total_bytes,
            };
            if report(progress).is_break() {
                let jobs = &mut self.schedule.lock().jobs;
                jobs.retain(|job| job.requested_at != started);
                return Ok(());
            }
            if rest_bytes.is_none() {
                return Ok(());
            }
        }
    }

    fn full_job(&self, hidden_bytes: u64) -> Job {
        let state = self.storage.state.read();
        let full = FullStart {
            at: Instant::now(),
            live_bytes: state.live_bytes,
            dead_bytes: state.dead_bytes + hidden_bytes,
        };
        Job::new(0..state.version.runs.len(), Some(full))
    }

    /// Drops all jobs but a full compaction, and starts that again if it lacks newer runs. A job
    /// cannot see the deletes in those runs, so it would rewrite rows that are already deleted.
    fn restart_jobs(&self, schedule: &mut Schedule) {
        schedule.jobs.retain(|job| job.full.is_some());
        if let Some(job) = schedule.jobs.first_mut()
            && job.runs.end < self.storage.version().runs.len()
        {
            *job = Job {
                must_compress: job.must_compress,
                requested_at: job.requested_at,
                ..self.full_job(schedule.hidden_bytes)
            };
        }
    }

    /// Starts a job if the policy calls for one.
    fn plan(&self, schedule: &mut Schedule) {
        let (version, removals, live_bytes, dead_bytes) = {
            let state = self.storage.state.read();
            let version = Arc::clone(&state.version);
            (version, state.removals, state.live_bytes, state.dead_bytes)
        };
        schedule.corrupt.take_if(|(_, seen)| *seen != removals);
        let running = schedule.jobs.first().and_then(|job| job.full);
        if running.is_some_and(|start| policy::is_worth_restarting(start.live_bytes, live_bytes)) {
            return self.restart_jobs(schedule);
        }
        let run_bytes: Vec<u64> = version.runs.iter().map(SortedRun::plain_bytes).collect();
        let (state_bytes, dead_bytes) = (version.plain_bytes(), dead_bytes + schedule.hidden_bytes);
        let headroom_bytes = policy::headroom_bytes(version.bytes(), self.storage.table_bytes);
        let disk = self.storage.disk_size();
        let garbage = Garbage {
            state_bytes,
            disk_bytes: version.bytes(),
            live_bytes,
            dead_bytes: schedule.last_full.map(|(_, then)| dead_bytes - then),
            slack_bytes: self.storage.buffer_bytes / SLACK_BUFFER_DIVISOR,
            is_short: policy::is_short(disk, headroom_bytes),
        };
        schedule.is_short = garbage.is_short;
        let is_paused = |(until, _)| !garbage.is_short && Instant::now() < until;
        if schedule.corrupt.is_none()
            && schedule.jobs.first().is_none_or(|job| job.full.is_none())
            && !schedule.last_full.is_some_and(is_paused)
            && (garbage.needs_full_compaction() || self.wastes_disk(garbage, dead_bytes, schedule))
        {
            schedule.jobs = vec![self.full_job(schedule.hidden_bytes)];
            return;
        }
        let merging = schedule.jobs.last().map_or(0, |job| job.runs.end);
        let first_free = merging.max(schedule.corrupt.map_or(0, |(run, _)| run + 1));
        let (free, credit) = (&run_bytes[first_free..], &mut schedule.scan_credit);
        let seeks = self.storage.extra_seeks.swap(0, Ordering::Relaxed);
        credit.earn(seeks, self.storage.buffer_bytes);
        let for_scans = || (!garbage.is_short).then(|| credit.spend(free)).flatten();
        if let Some(tier) = policy::tier_to_merge(free).or_else(for_scans) {
            let job = Job::new(first_free + tier..run_bytes.len(), None);
            schedule.jobs.push(job);
        }
        let may_rewrite = schedule.jobs.is_empty();
        #[cfg(any(test, feature = "testing"))]
        let may_rewrite = may_rewrite && !test_tables::are_used_in(self.storage.dir.path());
        if may_rewrite {
            let job = Job::for_table(&version, first_free, disk, TableInfo::is_legacy);
            schedule.jobs.extend(job);
            let is_stuck = schedule.jobs.is_empty() && version.legacy_bytes() > 0;
            if is_stuck && !schedule.is_rewrite_stuck {
                tracing::warn!(
                    free_bytes = disk.free_bytes,
                    "cannot rewrite the tables of an earlier release yet: free the space for two \
                     tables, or repair the corrupt one"
                );
            }
            schedule.is_rewrite_stuck = is_stuck;
        }
        let may_compress = if garbage.is_short {
            // While a snapshot keeps the replaced tables, each rewrite only takes more space.
            self.storage.dir.open_tables() <= version.tables().len()
        } else {
            self.storage.deferral.may_rewrite(Instant::now())
        };
        if schedule.jobs.is_empty() && may_compress {
            let job = Job::for_table(&version, first_free, disk, TableInfo::is_deferred);
            schedule.jobs.extend(job);
        }
    }

    /// See [`Garbage::wastes_disk`]. Another measurement needs new garbage.
    fn wastes_disk(&self, garbage: Garbage, dead_bytes: u64, schedule: &mut Schedule) -> bool {
        let is_due = |then: u64| dead_bytes - then > garbage.disk_bytes / REMEASURE_DIVISOR;
        schedule.measured_at.is_none_or(is_due)
            && garbage.wastes_disk(|| {
                schedule.measured_at = Some(dead_bytes);
                self.storage.measure_stored_live_bytes()
            })
    }

    /// Runs one step, and returns whether there was any work.
    fn step(&self, schedule: &mut Schedule) -> Result<bool, Error> {
        let _span = self.cpu.span();
        self.check()?;
        let done = self.storage.sync_version().and_then(|()| {
            self.plan(schedule);
            self.advance(schedule)
        });
        match &done {
            Err(Error::Disk(why)) => *self.failure.lock() = Some(format!("compaction: {why}")),
            // Deletes that were flushed after these jobs started may be what frees space.
            Err(Error::Full) => self.restart_jobs(schedule),
            _ => {}
        }
        done
    }

    fn advance(&self, schedule: &mut Schedule) -> Result<bool, Error> {
        let Some(job) = schedule.jobs.last_mut() else {
            return Ok(false);
        };
        let (version, removals) = {
            let state = self.storage.state.read();
            (Arc::clone(&state.version), state.removals)
        };
        let (began, cpu_wait_before) = (Instant::now(), cpu_wait());
        // Other jobs mostly copy values as they are, which a further thread would only slow down.
        let is_rewrite = job.must_compress && job.full.is_none();
        let mut step = Step {
            storage: &self.storage,
            is_stopping: &self.is_stopping,
            version: &version,
            job: job.no,
            runs: job.runs.clone(),
            rest: job.rest.clone(),
            // The purpose of a full compaction is to drop garbage, and that of a job with one run
            // is to rewrite.
            may_reuse: job.full.is_none() && job.runs.len() > 1 && !schedule.is_short,
            defers_compression: !job.must_compress && self.storage.defers_compression(),
            compression_threads: if is_rewrite { compression_threads() } else { 0 },
            last_input: 0,
        };
        let (output, corrupt_run) = (step.run(), step.last_input);
        drop(version);
        if job.must_compress {
            // Without the kernel's statistics, no core counts as spare.
            let waited = match (cpu_wait_before, cpu_wait()) {
                (Some(before), Some(after)) => after.saturating_sub(before),
                _ => Duration::MAX,
            };
            let waited = waited.max(self.storage.dir.take_compression_wait());
            self.storage
                .deferral
                .on_rewrite(Instant::now(), began.elapsed(), waited);
        }
        let output = match output {
            Err(Error::Corrupt(why)) => {
                tracing::error!(
                    why,
                    "compaction skips corrupt tables until they are repaired"
                );
                schedule.corrupt = Some((job.runs.start + corrupt_run, removals));
                schedule.jobs.clear();
                return Ok(true);
            }
            output => output?,
        };
        let (merged, mut fragments) = (output.merged, output.fragments);
        let is_last = merged.end == job.rest.end;
        let edit = |version: &mut Version| {
            for run in &mut version.runs[job.runs.clone()] {
                run.replace(&merged, std::mem::take(&mut fragments));
            }
            if is_last {
                let emptied = version
                    .runs
                    .extract_if(job.runs.clone(), |run| run.0.is_empty());
                emptied.for_each(drop);
            }
        };
        let is_applied = self.storage.edit_version(removals, edit)?;
        {
            let mut stats = self.stats.lock();
            stats.compactions += u64::from(is_applied && is_last);
            stats.compaction_written_bytes += output.written_bytes;
            stats.compaction_time += began.elapsed();
        }
        if is_applied {
            job.rest.start = merged.end;
            schedule.hidden_bytes += output.hidden_bytes;
            let finished = schedule.jobs.pop_if(|_| is_last);
            if let Some(start) = finished.and_then(|job| job.full) {
                let pause = (start.at.elapsed() * FULL_PAUSE_FACTOR).min(FULL_PAUSE_MAX);
                schedule.last_full = Some((Instant::now() + pause, start.dead_bytes));
            }
        }
        Ok(true)
    }
}

/// Returns the total time for which the calling thread has waited for a core.
fn cpu_wait() -> Option<Duration> {
    ThreadStats::current()?.cpu_wait()
}

/// The background thread of a [`Compactor`]. Dropping it ends the current step and waits.
pub(super) struct CompactionThread {
    pub(super) compactor: Arc<Compactor>,
    thread: Option<JoinHandle<()>>,
}

impl CompactionThread {
    pub(super) fn start(storage: Arc<Storage>) -> io::Result<Self> {
        let compactor = Arc::new(Compactor::new(storage));
        let own = Arc::clone(&compactor);
        let thread = Some(spawn_thread("catena-compact", move || run(&own))?);
        Ok(Self { compactor, thread })
    }

    /// Makes the thread look for work now.
    pub(super) fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }
}

impl Drop for CompactionThread {
    fn drop(&mut self) {
        self.compactor.is_stopping.store(true, Ordering::Relaxed);
        self.wake();
        // A panic of the thread was reported when it happened.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn run(compactor: &Compactor) {
    if let Err(why) = catena_platform::process::set_thread_niceness(NICENESS) {
        tracing::warn!(%why, "cannot lower the priority of the compaction thread");
    }
    let (mut checked_at, mut next_checked) = (Instant::now(), 0);
    while !compactor.is_stopping.load(Ordering::Relaxed) {
        if checked_at.elapsed() >= CHECK_EVERY {
            next_checked = compactor
                .storage
                .check_tables(next_checked, TABLES_PER_CHECK);
            checked_at = Instant::now();
        }
        match compactor.run_step() {
            Ok(true) => {}
            Ok(false) | Err(Error::Full | Error::NoDescriptor) => thread::park_timeout(CHECK_EVERY),
            Err(why) => {
                tracing::error!(%why, "compaction failed; the next flush stops the node");
                compactor.failure.lock().get_or_insert(why.to_string());
                return;
            }
        }
    }
}
