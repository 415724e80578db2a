//! Tasks and threads that the process cannot run without.
//!
//! A panic in one of them resolves [`panicked`], on which the daemons exit. A task that blocks its
//! worker fails the liveness probe. A task that serves one request is not essential: its panic
//! fails that request, so that no request can take down every replica.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Pause between two checks of a task that is being polled.
const CHECK_EVERY: Duration = Duration::from_millis(2);

/// The name of the first task or thread that panicked.
static PANICKED: LazyLock<watch::Sender<Option<&'static str>>> =
    LazyLock::new(|| watch::Sender::new(None));
/// The essential tasks that exist, by a serial number.
static TASKS: Mutex<BTreeMap<u64, Arc<Progress>>> = Mutex::new(BTreeMap::new());
static NEXT_TASK: AtomicU64 = AtomicU64::new(0);

/// Spawns an essential task on the current runtime. It may return, and it may be aborted.
pub fn spawn<F>(name: &'static str, task: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Boxed, or the wrapper would hold the future twice.
    tokio::spawn(supervise(name, Box::pin(task)))
}

/// Starts an essential thread with this name.
///
/// # Errors
/// The thread cannot be started.
pub fn spawn_thread(
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<std::thread::JoinHandle<()>> {
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(move || {
        let _guard = PanicGuard(name);
        work();
    })
}

/// Resolves with the name of the first essential task or thread of this process that panicked.
///
/// Cancel-safe.
pub async fn panicked() -> &'static str {
    let mut names = PANICKED.subscribe();
    let name = names.wait_for(Option::is_some).await;
    // The sender is a static, and is never dropped.
    name.ok().and_then(|name| *name).unwrap_or_default()
}

/// Waits until every essential task that is being polled now has yielded.
///
/// # Errors
/// The name of a task that has not yielded by `deadline`.
pub(crate) async fn all_yield(deadline: tokio::time::Instant) -> Result<(), &'static str> {
    let tasks: Vec<_> = TASKS.lock().values().cloned().collect();
    for task in tasks {
        let edges = task.poll_edges.load(Ordering::Relaxed);
        while edges % 2 == 1 && task.poll_edges.load(Ordering::Relaxed) == edges {
            if tokio::time::Instant::now() >= deadline {
                return Err(task.name);
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }
    Ok(())
}

async fn supervise<F: Future>(name: &'static str, task: F) -> F::Output {
    let registration = Registration::new(name);
    let edges = &registration.progress.poll_edges;
    let mut task = pin!(task);
    std::future::poll_fn(|context| {
        let guard = PanicGuard(name);
        edges.fetch_add(1, Ordering::Relaxed);
        let polled = task.as_mut().poll(context);
        edges.fetch_add(1, Ordering::Relaxed);
        drop(guard);
        polled
    })
    .await
}

struct Progress {
    name: &'static str,
    /// Number of polls begun plus polls ended. It is odd while the task is being polled.
    poll_edges: AtomicU64,
}

/// A task's entry in [`TASKS`].
struct Registration {
    number: u64,
    progress: Arc<Progress>,
}

impl Registration {
    fn new(name: &'static str) -> Self {
        let number = NEXT_TASK.fetch_add(1, Ordering::Relaxed);
        let progress = Arc::new(Progress {
            name,
            poll_edges: AtomicU64::new(0),
        });
        TASKS.lock().insert(number, Arc::clone(&progress));
        Self { number, progress }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        TASKS.lock().remove(&self.number);
    }
}

/// A guard that reports the named task or thread as panicked if it is dropped during unwinding.
struct PanicGuard(&'static str);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(task = self.0, "an essential task panicked; exiting");
            PANICKED.send_modify(|first| *first = first.or(Some(self.0)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_panic_is_reported() {
        spawn("returns", async {}).await.expect("it returns");
        let aborted = spawn("aborted", std::future::pending::<()>());
        tokio::task::yield_now().await;
        aborted.abort();
        assert!(aborted.await.is_err());
        let thread = spawn_thread("returns", || {}).expect("a thread");
        thread.join().expect("it returns");
        assert_eq!(*PANICKED.borrow(), None);

        let task = spawn("task", async { panic!("on purpose") });
        assert!(task.await.is_err());
        assert_eq!(PANICKED.send_replace(None), Some("task"));
        let thread = spawn_thread("thread", || panic!("on purpose")).expect("a thread");
        assert!(thread.join().is_err());
        assert_eq!(*PANICKED.borrow(), Some("thread"));
        assert_eq!(panicked().await, "thread");
    }
}
