//! The size of the committed records that wait for the engine, which limits the rate of a restore.
//!
//! A restore sends as fast as the log accepts, which is faster than the engine applies. Left to the
//! replicas' own limits, it would hold far more than the memory budget, and then be refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// The unapplied records of all replicas of a node.
#[derive(Debug)]
pub(crate) struct ApplyBacklog {
    bytes: AtomicUsize,
    /// The bytes that have left the backlog since the node started.
    applied_bytes: AtomicU64,
    bytes_max: usize,
    has_room: Notify,
}

/// A part of the backlog, which it leaves when this is dropped.
#[derive(Debug)]
pub(crate) struct BacklogShare {
    backlog: Arc<ApplyBacklog>,
    bytes: usize,
}

impl ApplyBacklog {
    /// Creates an empty backlog. With `bytes_max` at the size of the memtable, a load continues
    /// during a flush.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            applied_bytes: AtomicU64::new(0),
            bytes_max,
            has_room: Notify::new(),
        }
    }

    pub(crate) fn add(self: &Arc<Self>, bytes: usize) -> BacklogShare {
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        let backlog = Arc::clone(self);
        BacklogShare { backlog, bytes }
    }

    pub(crate) fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::SeqCst)
    }

    /// Returns the bytes that have entered the backlog since the node started. A share that is
    /// leaving may count twice.
    pub(crate) fn added_bytes(&self) -> u64 {
        self.bytes.load(Ordering::SeqCst) as u64 + self.applied_bytes()
    }

    /// Waits until the backlog is within its limit, or for `span` at most.
    pub(crate) async fn wait_for_room(&self, span: Duration) {
        let has_room = self.has_room.notified();
        if self.bytes.load(Ordering::SeqCst) > self.bytes_max {
            // After the timeout the replica's own limits decide.
            let _ = tokio::time::timeout(span, has_room).await;
        }
    }
}

impl Drop for BacklogShare {
    fn drop(&mut self) {
        let backlog = &self.backlog;
        let applied_bytes = &backlog.applied_bytes;
        applied_bytes.fetch_add(self.bytes as u64, Ordering::SeqCst);
        let before = backlog.bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        if before > backlog.bytes_max && before - self.bytes <= backlog.bytes_max {
            backlog.has_room.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    const SPAN: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_load_waits_until_enough_is_applied_but_not_forever() {
        let backlog = Arc::new(ApplyBacklog::new(100));
        let _within = backlog.add(100);
        assert!(poll!(pin!(backlog.wait_for_room(SPAN))).is_ready());
        let beyond = [backlog.add(1), backlog.add(1)];
        let mut waiting = pin!(backlog.wait_for_room(SPAN));
        for share in beyond {
            assert!(poll!(&mut waiting).is_pending());
            drop(share);
        }
        assert!(poll!(waiting).is_ready());

        let _stuck = backlog.add(1);
        let mut waiting = pin!(backlog.wait_for_room(SPAN));
        assert!(poll!(&mut waiting).is_pending());
        tokio::time::advance(SPAN).await;
        assert!(poll!(waiting).is_ready());
    }
}
