//! The signals from a connection to a command that has the long time limit.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    is_canceled: AtomicBool,
    is_abandoned: AtomicBool,
}

impl Cancellation {
    /// Makes further runs of a blocking command take nothing, and reply with null.
    pub(crate) fn cancel(&self) {
        self.is_canceled.store(true, Ordering::Relaxed);
    }

    /// Records that nobody waits for the reply beyond the ordinary time limit.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}
