//! The thread that writes the Raft log, so that no fsync blocks an async task.
//!
//! Jobs run one at a time in submission order, the order in which votes and entries must reach the
//! disk. A failure is reported once and never retried; every later job fails too.

use catena_proto::ids::{Seq, ShardId};
use catena_wal::{Disk, Log, LogError};
use openraft::storage::LogFlushed;
use tokio::sync::{mpsc, oneshot};

use crate::raft::fatal::FatalSignal;
use crate::raft::types::MasterRaft;

/// The capacity of the job queue. Raft waits for each of its jobs before it submits the next.
const JOBS_MAX: usize = 16;
/// The shard ID under which the Raft log is stored.
pub(crate) const RAFT: ShardId = ShardId::new(1);

/// The recipient of a job's result.
pub(crate) enum Completion {
    /// openraft's callback for appended entries.
    Flushed(LogFlushed<MasterRaft>),
    /// A task that waits for the result.
    Notify(oneshot::Sender<Result<(), String>>),
    /// No recipient: the write matters only once a later one is durable.
    Ignore,
}

impl Completion {
    fn complete(self, result: Result<(), String>) {
        match self {
            Self::Flushed(raft) => {
                raft.log_io_completed(result.map_err(std::io::Error::other));
            }
            // The task may have stopped waiting.
            Self::Notify(waiting) => drop(waiting.send(result)),
            Self::Ignore => {}
        }
    }
}

/// A request to the log thread.
pub(crate) enum Job {
    /// Appends entries, and optionally syncs them.
    Write {
        entries: Vec<catena_wal::Entry>,
        /// True to fsync before completing.
        sync: bool,
        done: Completion,
    },
    /// Allows the records up to this one to be deleted.
    Trim(Seq),
    /// Closes the log.
    Stop(oneshot::Sender<()>),
}

/// Starts the thread. It ends on `Stop`, or when all senders are dropped.
pub(crate) fn spawn<D: Disk + Send + 'static>(
    log: Log<D>,
    fatal_signal: FatalSignal,
) -> std::io::Result<mpsc::Sender<Job>> {
    let (jobs, inbox) = mpsc::channel(JOBS_MAX);
    catena_daemon::essential::spawn_thread("raft-log", move || run(log, inbox, &fatal_signal))?;
    Ok(jobs)
}

fn run<D: Disk>(mut log: Log<D>, mut inbox: mpsc::Receiver<Job>, fatal_signal: &FatalSignal) {
    let mut floor = Seq::ZERO;
    while let Some(job) = inbox.blocking_recv() {
        match job {
            Job::Write {
                entries,
                sync,
                done,
            } => {
                let written = write(&mut log, &entries, sync, floor);
                if let Err(error) = &written {
                    fatal_signal.disk(error);
                }
                done.complete(written.map_err(|error| error.to_string()));
            }
            Job::Trim(to) => {
                floor = floor.max(to);
                if let Err(error) = log.trim(|_| floor) {
                    fatal_signal.disk(error);
                }
            }
            Job::Stop(done) => {
                drop(log);
                let _ = done.send(());
                return;
            }
        }
    }
}

fn write<D: Disk>(
    log: &mut Log<D>,
    entries: &[catena_wal::Entry],
    sync: bool,
    floor: Seq,
) -> Result<(), LogError> {
    match log.append(entries) {
        // Nothing was written. Trimming purged entries may free space, so retry once.
        Err(LogError::Full { .. }) => {
            log.trim(|_| floor)?;
            log.append(entries)?;
        }
        done => done?,
    }
    if sync { log.sync() } else { Ok(()) }
}
