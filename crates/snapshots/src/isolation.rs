//! Runs operations on a `file://` store on threads of their own.
//!
//! A call on a stuck network mount cannot be cancelled. It must occupy neither an async worker nor
//! the runtime's blocking pool, which reads and Raft need and which a shutdown waits for.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::sync::{Semaphore, oneshot};

/// Maximum number of threads per store. With two, a single call that never returns does not disable
/// the store.
const THREADS_MAX: usize = 2;

/// The permits that limit the threads of one store, shared with its clones.
#[derive(Clone)]
pub(crate) struct Threads(Arc<Semaphore>);

impl Threads {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }

    /// Waits for a free thread and runs `operation` on it. If this future is dropped, an operation
    /// that has started keeps its thread until it ends.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        operation: impl Future<Output = T> + Send + 'static,
    ) -> std::io::Result<T> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let (done, result) = oneshot::channel();
        let thread = thread::Builder::new().name("catena-store".into());
        thread.spawn(move || {
            let _permit = permit;
            // The caller may have timed out.
            let _ = done.send(run_to_end(operation));
        })?;
        let panicked = |_| std::io::Error::other("the operation panicked");
        result.await.map_err(panicked)
    }
}

/// Runs a future outside of any runtime, where `object_store` calls the file system directly.
fn run_to_end<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn abandoned_operations_hold_a_bounded_number_of_threads() {
        let threads = Threads::new();
        let (release, released) = tokio::sync::watch::channel(false);
        for _ in 0..20 {
            let mut released = released.clone();
            let hung = async move { drop(released.wait_for(|is_released| *is_released).await) };
            assert!(threads.run(hung).now_or_never().is_none());
        }
        drop(released);
        assert_eq!(release.receiver_count(), THREADS_MAX);
        release.send_replace(true);
        assert_eq!(threads.run(async { 7 }).await.expect("a thread"), 7);
    }
}
