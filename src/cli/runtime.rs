//! The Tokio runtimes on which commands run.

use std::num::NonZero;
use std::time::Duration;

use tokio::runtime::Builder;

use super::exit::Failure;

/// The time that blocking tasks get to finish after the command has ended. A DNS lookup or a disk
/// that hangs must not keep the process alive.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a client command on the current thread, which has the shortest startup time.
pub(crate) fn run_single_threaded<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    run(&mut Builder::new_current_thread(), work)
}

/// Runs a local cluster, a benchmark or a restore with the default number of workers.
pub(crate) fn run_multi_threaded<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    run_with_workers(None, work)
}

/// Runs `work` with this many workers, or else with one per core, less one.
///
/// A node has further threads outside Tokio. On two cores, a second worker that wakes up to look
/// for work accounts for a third of a single reader's latency.
pub(crate) fn run_with_workers<T>(
    workers: Option<usize>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let workers = workers.unwrap_or((cores - 1).max(1));
    run(Builder::new_multi_thread().worker_threads(workers), work)
}

fn run<T>(
    builder: &mut Builder,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let runtime = builder.enable_all().build().map_err(|why| {
        let help = "raise this process's limits on threads and open files";
        Failure::local("starting the runtime", why, help)
    })?;
    let result = runtime.block_on(work);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}
