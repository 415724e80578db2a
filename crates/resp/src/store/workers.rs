//! The threads that run scripts, so that a slow script stalls no async worker.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use super::failure::Failure;
use crate::limits::{RETRY_TIMEOUT, SCRIPT_TIMEOUT};
use crate::lua::Interpreter;
use crate::transaction::{ScriptClock, Scripting};

/// The number of threads. With several, one endless script does not hold up the others; each may
/// use the interpreter's whole memory limit.
const THREADS: usize = 4;
/// Lua limits its own recursion, but its C frames are large in an unoptimized build.
const STACK_BYTES: usize = 8 << 20;
/// Time after which no further script joins a commit.
const TURN_TIME: Duration = Duration::from_millis(100);

type Task = Box<dyn FnOnce(&mut Interpreter) + Send>;

#[derive(Debug)]
pub(super) struct Workers {
    /// One permit per thread, which bounds the channel.
    idle: Arc<Semaphore>,
    /// The threads start with the first script, and end when this is dropped.
    tasks: OnceLock<Sender<Task>>,
}

impl Default for Workers {
    fn default() -> Self {
        Self {
            idle: Arc::new(Semaphore::new(THREADS)),
            tasks: OnceLock::new(),
        }
    }
}

struct Clock(Instant);

impl ScriptClock for Clock {
    fn is_turn_over(&mut self) -> bool {
        self.0.elapsed() > TURN_TIME
    }

    fn is_timed_out(&mut self) -> bool {
        self.0.elapsed() > SCRIPT_TIMEOUT
    }
}

impl Workers {
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(Scripting<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let permit = tokio::time::timeout(RETRY_TIMEOUT, Arc::clone(&self.idle).acquire_owned());
        let Ok(Ok(permit)) = permit.await else {
            return Err(Failure::ScriptsBusy);
        };
        let (sender, result) = oneshot::channel();
        let task = move |interpreter: &mut Interpreter| {
            let clock = &mut Clock(Instant::now());
            let result = work(Scripting { interpreter, clock });
            drop(permit);
            // The connection may have closed.
            let _ = sender.send(result);
        };
        // Without a thread, the task is dropped, and so is the sender of its result.
        let _ = self.tasks.get_or_init(start_threads).send(Box::new(task));
        // One instruction cannot be interrupted, and colliding table keys can make it take minutes.
        // The thread is then lost for that long, but the lane continues.
        match tokio::time::timeout(2 * SCRIPT_TIMEOUT, result).await {
            Ok(Ok(result)) => Ok(result),
            _ => Err(Failure::ScriptsBusy),
        }
    }
}

fn start_threads() -> Sender<Task> {
    let (sender, receiver) = channel();
    let receiver = Arc::new(Mutex::new(receiver));
    for _ in 0..THREADS {
        let receiver = Arc::clone(&receiver);
        let thread = std::thread::Builder::new()
            .name("lua".into())
            .stack_size(STACK_BYTES);
        if let Err(why) = thread.spawn(move || run_tasks(&receiver)) {
            tracing::error!(%why, "cannot start a thread for scripts");
        }
    }
    sender
}

fn run_tasks(tasks: &Mutex<Receiver<Task>>) {
    let mut interpreter = Interpreter::new();
    let next = || tasks.lock().recv().ok();
    while let Some(task) = next() {
        // A panic fails one request, which has committed nothing.
        if catch_unwind(AssertUnwindSafe(|| task(&mut interpreter))).is_err() {
            interpreter = Interpreter::new();
        }
    }
}
