//! Keeps engine calls that may wait for the disk off the async workers.
//!
//! Debug builds check every such call, so every test that runs a node checks the rule.

use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::{FairMutex, FairMutexGuard};

/// Marks a call that may wait for the disk, or for a thread that does.
///
/// A debug build aborts if an async task makes the call. A panic would end only that task, and a
/// client's retry could hide it.
pub(super) fn may_block() {
    if cfg!(debug_assertions) && is_async_task() {
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(%backtrace, "an async task made an engine call that may block");
        catena_daemon::stderr::flush();
        std::process::abort();
    }
}

/// Marks a read of rows from the store. Tests can hold these reads.
pub(super) fn may_read_disk() {
    may_block();
    #[cfg(feature = "testing")]
    hold::wait();
}

/// Returns true if an async task is being polled on this thread.
///
/// Closures of `spawn_blocking` have a task id too, but tokio lets them call `block_on`. A
/// runtime's root future has no id: it starts the node before anything is served.
fn is_async_task() -> bool {
    tokio::task::try_id().is_some()
        && tokio::runtime::Handle::try_current().is_ok_and(|runtime| {
            catch_unwind(AssertUnwindSafe(|| runtime.block_on(async {}))).is_err()
        })
}

/// The lock of the engine's writer, which holds it across disk I/O.
///
/// It is fair, because a busy apply thread takes it again at once, and would otherwise starve expiry,
/// repairs and state transfers.
#[derive(Default)]
pub(super) struct WriterLock(FairMutex<()>);

impl WriterLock {
    pub(super) fn lock(&self) -> FairMutexGuard<'_, ()> {
        may_block();
        self.0.lock()
    }
}

#[cfg(feature = "testing")]
pub(super) mod hold {
    use parking_lot::{Condvar, Mutex};

    static HELD: Mutex<bool> = Mutex::new(false);
    static RELEASED: Condvar = Condvar::new();

    /// Holds or releases all reads of rows from stores in this process, as a hung disk would.
    pub fn hold_reads(held: bool) {
        *HELD.lock() = held;
        RELEASED.notify_all();
    }

    pub(super) fn wait() {
        RELEASED.wait_while(&mut HELD.lock(), |held| *held);
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "the test is about tasks and threads"
)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_an_async_task_may_not_block() {
        let in_task = tokio::spawn(async { is_async_task() });
        assert!(in_task.await.expect("the task ends"));
        let in_pool = tokio::task::spawn_blocking(is_async_task);
        assert!(!in_pool.await.expect("the job ends"));
        assert!(
            !std::thread::spawn(is_async_task)
                .join()
                .expect("the thread ends")
        );
    }

    #[test]
    fn a_thread_that_waits_for_the_writer_lock_precedes_the_next_batch() {
        let lock = WriterLock::default();
        for _ in 0..100 {
            let (has_run, (sender, receiver)) =
                (AtomicBool::new(false), std::sync::mpsc::channel());
            let batch = lock.lock();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let directory = std::fs::canonicalize("/proc/thread-self");
                    sender
                        .send(directory.expect("procfs"))
                        .expect("the test waits");
                    let _held = lock.lock();
                    has_run.store(true, Ordering::Relaxed);
                });
                let stat = receiver.recv().expect("the thread starts").join("stat");
                let is_asleep = || {
                    std::fs::read_to_string(&stat)
                        .expect("procfs")
                        .contains(") S ")
                };
                while !is_asleep() {
                    std::thread::yield_now();
                }
                drop(batch);
                let _next_batch = lock.lock();
                assert!(has_run.load(Ordering::Relaxed));
            });
        }
    }
}
