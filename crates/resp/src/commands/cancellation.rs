//! The signal from a connection to a command that may outlast the time limit.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    is_canceled: AtomicBool,
    is_closed: AtomicBool,
}

impl Cancellation {
    /// Makes further runs of the command take nothing. If the client `has_closed` the connection,
    /// the reply of an earlier run is not needed either.
    pub(crate) fn cancel(&self, has_closed: bool) {
        self.is_canceled.store(true, Ordering::Relaxed);
        self.is_closed.fetch_or(has_closed, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}
