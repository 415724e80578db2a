//! The threads that run scripts, so that a slow script blocks no async worker.
//!
//! One Lua instruction cannot be interrupted, and colliding table keys can make it take minutes. A
//! thread that outlasts the time limit is therefore replaced, and ends when its instruction does.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::failure::Failure;
use crate::limits::{RETRY_TIMEOUT, SCRIPT_TIMEOUT};
use crate::lua::Interpreter;
use crate::transaction::ScriptClock;

/// The threads that one user may occupy. With several, one endless script does not hold up the
/// others; each may use the interpreter's whole memory limit.
const THREADS_PER_USER: usize = 4;
/// The number of threads, of which no user can occupy all.
const THREADS: usize = THREADS_PER_USER + 1;
/// Maximum number of replaced threads that still run. Each holds its interpreter's memory.
const STUCK_THREADS_MAX: usize = 2 * THREADS_PER_USER;
/// Lua limits its own recursion, but its C frames are large in an unoptimized build.
const STACK_BYTES: usize = 8 << 20;
/// Time after which no further script joins a commit.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// Time that a script gets to unwind after its time limit.
const UNWIND_TIME: Duration = Duration::from_millis(500);

struct Task {
    work: Box<dyn FnOnce(&mut Interpreter) + Send>,
    occupancy: Arc<Mutex<Occupancy>>,
    /// The thread's own channel, which it puts back among the idle ones.
    thread: Sender<Task>,
}

/// The idle threads. The last is used first, because its interpreter is still in the CPU's cache.
type IdleThreads = Mutex<Vec<Sender<Task>>>;

/// The permits that a task holds until it ends.
#[derive(Default)]
struct Occupancy {
    permits: Vec<OwnedSemaphorePermit>,
    is_replaced: bool,
}

/// One user's share of the threads.
#[derive(Debug)]
pub(super) struct Allowance {
    /// Permits to use a thread or to wait for one. The user's other scripts wait here, and so are
    /// never ahead of another user's.
    running: Arc<Semaphore>,
    /// The threads that the user may still get stuck. Without any left, its scripts are refused.
    stuck: Arc<Semaphore>,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            running: Arc::new(Semaphore::new(THREADS_PER_USER)),
            stuck: Arc::new(Semaphore::new(THREADS_PER_USER)),
        }
    }
}

#[derive(Debug)]
pub(super) struct Workers {
    /// One permit per thread, which bounds their number.
    idle: Arc<Semaphore>,
    replacements: Arc<Semaphore>,
    /// A thread starts when none is idle, and ends when this is dropped.
    threads: Arc<IdleThreads>,
    stuck_after: Duration,
}

impl Default for Workers {
    fn default() -> Self {
        Self {
            idle: Arc::new(Semaphore::new(THREADS)),
            replacements: Arc::new(Semaphore::new(STUCK_THREADS_MAX)),
            threads: Arc::default(),
            stuck_after: SCRIPT_TIMEOUT + UNWIND_TIME,
        }
    }
}

struct Clock(Instant);

impl ScriptClock for Clock {
    fn is_slice_over(&mut self) -> bool {
        self.0.elapsed() > TIME_SLICE
    }

    fn is_timed_out(&mut self) -> bool {
        self.0.elapsed() > SCRIPT_TIMEOUT
    }
}

impl Workers {
    /// Runs `work` on a thread. The caller must await the result, because that watches the thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        allowance: &Allowance,
        work: impl FnOnce(&mut Interpreter, &mut dyn ScriptClock) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let permits = tokio::time::timeout(RETRY_TIMEOUT, async {
            // The user's own permit comes first, so that its backlog is never ahead of another
            // user's script.
            let share = Arc::clone(&allowance.running).acquire_owned().await.ok()?;
            let thread = Arc::clone(&self.idle).acquire_owned().await.ok()?;
            Some(vec![thread, share])
        });
        let (Ok(Some(permits)), 1..) = (permits.await, allowance.stuck.available_permits()) else {
            return Err(Failure::ScriptsBusy);
        };
        let idle = self.threads.lock().pop();
        let thread = idle.unwrap_or_else(|| self.start_thread());
        let (sender, result) = oneshot::channel();
        let occupancy = Arc::new(Mutex::new(Occupancy {
            permits,
            is_replaced: false,
        }));
        // If the thread could not start, this drops the task, and `result` fails.
        let _ = thread.clone().send(Task {
            work: Box::new(move |interpreter| {
                // The connection may have closed.
                let _ = sender.send(work(interpreter, &mut Clock(Instant::now())));
            }),
            occupancy: Arc::clone(&occupancy),
            thread,
        });
        match tokio::time::timeout(self.stuck_after, result).await {
            Ok(result) => result.map_err(|_| Failure::ScriptsBusy),
            Err(_) => {
                self.replace(&mut occupancy.lock(), allowance);
                Err(Failure::ScriptStuck)
            }
        }
    }

    fn replace(&self, occupancy: &mut Occupancy, allowance: &Allowance) {
        // The task has ended just after the timeout.
        if occupancy.permits.is_empty() {
            return;
        }
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        // Dropping the task's permits lets a new thread start. Without a replacement, it keeps
        // them, so that the number of threads stays bounded.
        if let Some(replacement) = take(&self.replacements) {
            (occupancy.permits, occupancy.is_replaced) = (vec![replacement], true);
        }
        occupancy.permits.extend(take(&allowance.stuck));
        let is_replaced = occupancy.is_replaced;
        tracing::warn!(is_replaced, "a script holds its thread past the time limit");
    }

    fn start_thread(&self) -> Sender<Task> {
        let ((sender, tasks), idle) = (channel(), Arc::downgrade(&self.threads));
        let thread = std::thread::Builder::new()
            .name("lua".into())
            .stack_size(STACK_BYTES);
        if let Err(why) = thread.spawn(move || run_tasks(&tasks, &idle)) {
            tracing::error!(%why, "cannot start a thread for scripts");
        }
        sender
    }
}

fn run_tasks(tasks: &Receiver<Task>, idle: &Weak<IdleThreads>) {
    let mut interpreter = Interpreter::new();
    for Task {
        work,
        occupancy,
        thread,
    } in tasks
    {
        // A panic fails one request, which has committed nothing.
        if catch_unwind(AssertUnwindSafe(|| work(&mut interpreter))).is_err() {
            interpreter = Interpreter::new();
        }
        // The permits are released only when the thread can be found again.
        let occupancy = std::mem::take(&mut *occupancy.lock());
        match idle.upgrade() {
            Some(idle) if !occupancy.is_replaced => idle.lock().push(thread),
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stuck_threads_are_replaced_and_count_against_their_user() {
        let mut workers = Workers::default();
        let timeout = std::mem::replace(&mut workers.stuck_after, Duration::from_millis(1));
        let (user, other) = (Allowance::default(), Allowance::default());
        let mut releases = Vec::new();
        for _ in 0..THREADS_PER_USER {
            let (release, released) = channel::<()>();
            releases.push(release);
            let stuck = workers.run(&user, move |_, _| released.recv()).await;
            assert!(matches!(stuck, Err(Failure::ScriptStuck)));
        }
        workers.stuck_after = timeout;
        assert!(workers.run(&other, |_, _| ()).await.is_ok());
        let refused = workers.run(&user, |_, _| ()).await;
        assert!(matches!(refused, Err(Failure::ScriptsBusy)));

        drop(releases);
        drop(user.stuck.acquire_many(THREADS_PER_USER as u32).await);
        assert!(workers.run(&user, |_, _| ()).await.is_ok());
    }

    #[tokio::test]
    async fn a_user_with_many_endless_scripts_leaves_a_thread_to_the_others() {
        let workers = Workers::default();
        let (user, other) = (Allowance::default(), Allowance::default());
        let (releases, waits): (Vec<_>, Vec<_>) = (0..4 * THREADS).map(|_| channel::<()>()).unzip();
        let run = |released: Receiver<()>| workers.run(&user, move |_, _| released.recv());
        let mut endless = futures::future::join_all(waits.into_iter().map(run));
        assert!(futures::FutureExt::now_or_never(&mut endless).is_none());
        assert!(workers.run(&other, |_, _| ()).await.is_ok());
        drop(releases);
        assert!(endless.await.iter().all(Result::is_ok));
    }
}
