//! Compaction: merges sorted runs in steps that each write one table and one manifest.
//!
//! A step moves the next key range of its input runs into the oldest of them. The version after
//! every step is complete, so a compaction needs little free space, can stop at any step, and
//! leaves nothing to recover. A merge of newer runs takes priority over a long merge of older ones.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns the compaction thread and paces it by the clock"
)]

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_daemon::essential::spawn_thread;
use parking_lot::{FairMutex, Mutex};

use super::super::{CompactionProgress, EngineStats};
use super::error::Error;
use super::keys::{self, KeySpan, SAMPLE};
use super::policy::{self, Garbage};
use super::sstable::{Cell, SsTable, TableOptions, entry_bytes};
use super::state::Storage;
use super::version::{Fragment, Merge, SortedRun, Version};

/// Nice value of the compaction thread, which gives it a tenth of a contended core. With a smaller
/// share, writers would wait for compaction.
const NICENESS: i32 = 10;
/// Interval at which an idle thread checks whether a pause is over or space has become short.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a full compaction, as a multiple of that compaction's duration; the pause also
/// has a fixed upper limit. Without a pause, a small state that is overwritten quickly would be
/// compacted after every flush.
const FULL_PAUSE_FACTOR: u32 = 50;
const FULL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Divisor of the memtable size that gives the amount of garbage not worth a compaction: 8 MiB by
/// default.
const SLACK_BUFFER_DIVISOR: u64 = 8;
/// Maximum size of the tombstones that one compaction step drops, as a multiple of the table size.
const STEP_INPUT_TABLES: u64 = 4;
/// Lower limit of a compaction step's output size, in bytes, however little disk space is free.
const STEP_BYTES_MIN: u64 = 256 << 10;
/// Bytes that a compaction writes between two fsyncs. This is more than for a flush, since a
/// compaction writes more and no request waits for it.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

/// A merge of adjacent runs.
struct Job {
    /// Indexes of the input runs in the version. They stay valid because flushes only append runs,
    /// and only the job of the newest runs removes any.
    runs: Range<usize>,
    /// Keys that are not merged yet.
    rest: KeySpan,
    /// For a merge of all runs: its start, and `dead_bytes` at that time.
    full: Option<(Instant, u64)>,
}

impl Job {
    fn new(runs: Range<usize>, full: Option<(Instant, u64)>) -> Self {
        let rest = keys::of_prefixes(0, SAMPLE);
        Self { runs, rest, full }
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
}

impl Compactor {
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
            let done = self.step(&mut self.schedule.lock());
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
            let job = self.full_job();
            let started = job.full;
            (schedule.jobs, schedule.corrupt) = (vec![job], None);
            (started, self.storage.version().bytes())
        };
        let mut done_bytes = 0;
        loop {
            let mut schedule = self.schedule.lock();
            // A concurrent call replaces the job with one that covers at least as much.
            let is_requested = |job: &Job| job.full >= started;
            if schedule.jobs.first().is_some_and(is_requested) {
                self.step(&mut schedule)?;
            }
            if schedule.corrupt.is_some() {
                let why = "a table is corrupt; the scrub repairs its replica from a peer";
                return Err(Error::Corrupt(why.into()));
            }
            let job = schedule.jobs.first().filter(|job| is_requested(job));
            let rest_bytes = job.map(|job| {
                let runs = &self.storage.version().runs[job.runs.clone()];
                runs.iter().map(|run| run.bytes_of(&job.rest)).sum::<u64>()
            });
            drop(schedule);
            done_bytes = done_bytes.max(total_bytes.saturating_sub(rest_bytes.unwrap_or(0)));
            let progress = CompactionProgress {
                done_bytes,
                total_bytes,
            };
            if report(progress).is_break() {
                self.schedule.lock().jobs.retain(|job| job.full != started);
                return Ok(());
            }
            if rest_bytes.is_none() {
                return Ok(());
            }
        }
    }

    fn full_job(&self) -> Job {
        let state = self.storage.state.read();
        let full = (Instant::now(), state.dead_bytes);
        Job::new(0..state.version.runs.len(), Some(full))
    }

    /// Starts a job if the policy calls for one.
    fn plan(&self, schedule: &mut Schedule) {
        let (version, removals, live_bytes, dead_bytes) = {
            let state = self.storage.state.read();
            let version = Arc::clone(&state.version);
            (version, state.removals, state.live_bytes, state.dead_bytes)
        };
        schedule.corrupt.take_if(|(_, seen)| *seen != removals);
        let run_bytes: Vec<u64> = version.runs.iter().map(SortedRun::bytes).collect();
        let state_bytes = run_bytes.iter().sum();
        let headroom_bytes = policy::headroom_bytes(state_bytes, self.storage.table_bytes);
        let garbage = Garbage {
            state_bytes,
            live_bytes,
            dead_bytes: schedule.last_full.map(|(_, then)| dead_bytes - then),
            slack_bytes: self.storage.buffer_bytes / SLACK_BUFFER_DIVISOR,
            is_short: policy::is_short(self.storage.disk_size(), headroom_bytes),
        };
        let is_paused = |(until, _)| !garbage.is_short && Instant::now() < until;
        if schedule.corrupt.is_none()
            && schedule.jobs.first().is_none_or(|job| job.full.is_none())
            && !schedule.last_full.is_some_and(is_paused)
            && garbage.needs_full_compaction()
        {
            schedule.jobs = vec![self.full_job()];
            return;
        }
        let merging = schedule.jobs.last().map_or(0, |job| job.runs.end);
        let first_free = merging.max(schedule.corrupt.map_or(0, |(run, _)| run + 1));
        if let Some(tier) = policy::tier_to_merge(&run_bytes[first_free..]) {
            let job = Job::new(first_free + tier..run_bytes.len(), None);
            schedule.jobs.push(job);
        }
    }

    /// Runs one step, and returns whether there was any work.
    fn step(&self, schedule: &mut Schedule) -> Result<bool, Error> {
        self.check()?;
        let done = self.storage.sync_version().and_then(|()| {
            self.plan(schedule);
            self.advance(schedule)
        });
        match &done {
            Err(Error::Disk(why)) => *self.failure.lock() = Some(format!("compaction: {why}")),
            // Deletes that were flushed after these jobs started may be what frees space.
            Err(Error::Full) => {
                schedule.jobs.retain(|job| job.full.is_some());
                let runs = self.storage.version().runs.len();
                if let Some(job) = schedule.jobs.first_mut()
                    && job.runs.end < runs
                {
                    *job = self.full_job();
                }
            }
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
        let began = Instant::now();
        let mut input = StepInput::new(self, &version, job);
        let output = input.write_table();
        let (corrupt_run, next) = (input.corrupt_run(), input.next.take());
        drop(input);
        drop(version);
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
        let end = next.map(|cell| Bytes::copy_from_slice(&cell.key));
        let is_last = end.is_none();
        let written_bytes = output.as_ref().map_or(0, |part| part.table.info.bytes);
        let merged = job.rest.start.clone()..end.unwrap_or_else(|| job.rest.end.clone());
        let edit = |version: &mut Version| {
            let mut output = output;
            for run in &mut version.runs[job.runs.clone()] {
                run.replace(&merged, output.take());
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
            stats.compaction_written_bytes += written_bytes;
            stats.compaction_time += began.elapsed();
        }
        if is_applied {
            job.rest.start = merged.end;
            let finished = schedule.jobs.pop_if(|_| is_last);
            if let Some((started, dead_bytes)) = finished.and_then(|job| job.full) {
                let pause = (started.elapsed() * FULL_PAUSE_FACTOR).min(FULL_PAUSE_MAX);
                schedule.last_full = Some((Instant::now() + pause, dead_bytes));
            }
        }
        Ok(true)
    }
}

/// The input of one step.
struct StepInput<'a> {
    compactor: &'a Compactor,
    merge: Merge<'a>,
    /// The first entry that the step has not consumed; `None` at the end of the job.
    next: Option<Cell>,
    /// True if no older run exists, whose entries a tombstone would have to hide.
    drops_tombstones: bool,
    /// Bytes of tombstones that this step may still drop.
    input_bytes_left: u64,
    options: TableOptions,
}

impl<'a> StepInput<'a> {
    fn new(compactor: &'a Compactor, version: &'a Version, job: &'a Job) -> Self {
        let storage = &*compactor.storage;
        let runs = &version.runs[job.runs.clone()];
        let read = |table: &SsTable, keys: &KeySpan| table.range_uncached(&storage.dir, keys);
        let inputs = runs.iter().map(|run| run.range(&job.rest, false, read));
        let tables = runs
            .iter()
            .flat_map(|run| &run.0)
            .map(|part| part.table.info);
        let largest = tables.max_by_key(|info| info.bytes).unwrap_or_default();
        let room = (storage.disk_size().free_bytes / 2).max(STEP_BYTES_MIN);
        Self {
            compactor,
            merge: Merge::new(inputs, false),
            next: None,
            drops_tombstones: job.runs.start == 0,
            input_bytes_left: STEP_INPUT_TABLES * storage.table_bytes,
            options: TableOptions {
                bytes_max: storage.table_bytes.min(room),
                key_bytes_mean: largest.key_bytes_mean,
                unsynced_bytes_max: UNSYNCED_BYTES_MAX,
            },
        }
    }

    /// Advances to the next entry that must be kept. Returns false at the end of the job, or once
    /// the step has used up its input budget.
    fn read_next(&mut self) -> Result<bool, Error> {
        loop {
            self.next = self.merge.try_next()?;
            let Some(cell) = &self.next else {
                return Ok(false);
            };
            if self.input_bytes_left == 0 {
                return Ok(false);
            }
            if cell.value.get().is_some() || !self.drops_tombstones {
                return Ok(true);
            }
            let bytes = entry_bytes(&cell.key, None);
            self.input_bytes_left = self.input_bytes_left.saturating_sub(bytes);
        }
    }

    /// Writes the step's table, unless it drops all that it reads.
    fn write_table(&mut self) -> Result<Option<Fragment>, Error> {
        if !self.read_next()? {
            return Ok(None);
        }
        let compactor = self.compactor;
        let table = compactor.storage.dir.write(self.options, |table| {
            while let Some(cell) = &self.next
                && table.has_room_for(cell.key[0])
            {
                table.add(&cell.key, cell.value.get())?;
                if !self.read_next()? || compactor.is_stopping.load(Ordering::Relaxed) {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(Some(table.into()))
    }

    /// Returns the position, among the job's runs, of the run that an error came from.
    const fn corrupt_run(&self) -> usize {
        self.merge.last_input
    }
}

/// The background thread of a [`Compactor`]. Dropping it ends the current step and waits.
pub(super) struct CompactionThread {
    pub(super) compactor: Arc<Compactor>,
    thread: Option<JoinHandle<()>>,
}

impl CompactionThread {
    pub(super) fn start(storage: Arc<Storage>) -> io::Result<Self> {
        let compactor = Arc::new(Compactor {
            storage,
            schedule: FairMutex::default(),
            is_stopping: AtomicBool::new(false),
            failure: Mutex::new(None),
            stats: Mutex::default(),
        });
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
    while !compactor.is_stopping.load(Ordering::Relaxed) {
        let done = compactor.step(&mut compactor.schedule.lock());
        match done {
            Ok(true) => {}
            Ok(false) | Err(Error::Full) => thread::park_timeout(CHECK_EVERY),
            Err(why) => {
                tracing::error!(%why, "compaction failed; the next flush stops the node");
                compactor.failure.lock().get_or_insert(why.to_string());
                return;
            }
        }
    }
}
