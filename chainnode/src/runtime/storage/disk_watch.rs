//! Whether the disk answers, judged by who does not use it (FAULTS 15).
//!
//! A disk that hangs gives no error: the log's thread stands still, and all the
//! others go on, so that fellows and masters would see a healthy node. One that
//! finds its disk hanging therefore falls silent itself: it ends its streams to
//! them, is excluded as one that is cut off, and comes back when the disk does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::time::Mono;
use tokio::sync::watch;

use crate::runtime::base::clock;

/// One call to the disk that takes longer hangs. Disks that are merely busy have been seen to take two seconds, and an
/// exclusion costs a catch-up; with what the masters need on top, the chain stands still for six seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(4);

/// What is known of the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    /// When the call that is under way began, in nanoseconds of the node's clock; 0 without one.
    since: AtomicU64,
    hung: watch::Sender<bool>,
}

impl DiskWatch {
    /// Does something that needs the disk.
    pub(crate) fn track<T>(&self, act: impl FnOnce() -> T) -> T {
        let began = clock::now().as_nanos().max(1);
        self.since.store(began, Ordering::Relaxed);
        let done = act();
        self.since.store(0, Ordering::Relaxed);
        done
    }

    /// Looks at it from outside; called often, from a thread that does not use the disk.
    pub(crate) fn check(&self, now: Mono) {
        let since = self.since.load(Ordering::Relaxed);
        let hung = since != 0 && now.since(Mono::from_nanos(since)) >= HANG_TIMEOUT;
        let changed = self.hung.send_if_modified(|known| {
            let changed = *known != hung;
            *known = hung;
            changed
        });
        if changed && hung {
            tracing::error!("the disk hangs: this node falls silent until it answers");
        } else if changed {
            tracing::info!("the disk answers again");
        }
    }

    /// Returns whether a call to the disk hangs now.
    pub(crate) fn is_hung(&self) -> bool {
        *self.hung.borrow()
    }

    /// Resolves when the disk hangs, or at once if it does.
    pub(crate) fn wait_hung(&self) -> impl Future<Output = ()> + Send + use<> {
        self.wait_for_state(true)
    }

    /// Resolves when the disk answers, or at once if it does.
    pub(crate) fn wait_responsive(&self) -> impl Future<Output = ()> + Send + use<> {
        self.wait_for_state(false)
    }

    fn wait_for_state(&self, wanted: bool) -> impl Future<Output = ()> + Send + use<> {
        let mut hung = self.hung.subscribe();
        async move {
            if hung.wait_for(|hung| *hung == wanted).await.is_err() {
                // The node is gone, and nobody waits for its disk.
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hung_call_and_its_recovery_are_detected() {
        let disk = DiskWatch::default();
        disk.wait_responsive().await;
        disk.track(|| {
            let now = clock::now();
            disk.check(now);
            assert!(!*disk.hung.borrow(), "it has only begun");
            disk.check(now.plus(HANG_TIMEOUT));
            assert!(*disk.hung.borrow());
        });
        disk.wait_hung().await;
        disk.check(clock::now());
        disk.wait_responsive().await;
    }
}
