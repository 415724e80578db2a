//! Detection of a hung disk, by a task that does no disk I/O itself.
//!
//! A hung disk returns no error. The log thread blocks while everything else keeps running, so
//! peers and masters would see a healthy node. A node that detects a hang therefore closes its
//! streams to them. It is excluded like a partitioned node and rejoins when the disk recovers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::time::Mono;
use tokio::sync::watch;

use crate::runtime::base::clock;

/// Duration after which a disk call counts as hung. Busy disks have been seen to take two seconds,
/// and an exclusion costs a catch-up. With the masters' own detection time, the chain stalls for
/// six seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(4);

/// The watchdog for the log's disk calls.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    /// The start of the current call, in nanoseconds of the node's clock; 0 if there is none.
    since: AtomicU64,
    hung: watch::Sender<bool>,
}

impl DiskWatch {
    /// Runs a disk call under the watchdog.
    pub(crate) fn track<T>(&self, act: impl FnOnce() -> T) -> T {
        let began = clock::now().as_nanos().max(1);
        self.since.store(began, Ordering::Relaxed);
        let done = act();
        self.since.store(0, Ordering::Relaxed);
        done
    }

    /// Updates the hung state. Must be called often, from a thread that does no disk I/O.
    pub(crate) fn check(&self, now: Mono) {
        let since = self.since.load(Ordering::Relaxed);
        let hung = since != 0 && now.since(Mono::from_nanos(since)) >= HANG_TIMEOUT;
        let changed = self.hung.send_if_modified(|known| {
            let changed = *known != hung;
            *known = hung;
            changed
        });
        if changed && hung {
            tracing::error!(
                "the disk is hung: disconnecting from peers and masters until it responds"
            );
        } else if changed {
            tracing::info!("the disk responds again");
        }
    }

    /// Returns true if a disk call is hung now.
    pub(crate) fn is_hung(&self) -> bool {
        *self.hung.borrow()
    }

    /// Resolves when the disk is hung; at once if it already is.
    pub(crate) fn wait_hung(&self) -> impl Future<Output = ()> + Send + use<> {
        self.wait_for_state(true)
    }

    /// Resolves when the disk is not hung; at once if it already is not.
    pub(crate) fn wait_responsive(&self) -> impl Future<Output = ()> + Send + use<> {
        self.wait_for_state(false)
    }

    fn wait_for_state(&self, wanted: bool) -> impl Future<Output = ()> + Send + use<> {
        let mut hung = self.hung.subscribe();
        async move {
            if hung.wait_for(|hung| *hung == wanted).await.is_err() {
                // The node is gone, so the state never changes.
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
            assert!(!*disk.hung.borrow(), "the call has only just started");
            disk.check(now.plus(HANG_TIMEOUT));
            assert!(*disk.hung.borrow());
        });
        disk.wait_hung().await;
        disk.check(clock::now());
        disk.wait_responsive().await;
    }
}
