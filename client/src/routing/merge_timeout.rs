//! A longer timeout for the operations that a merge delays.
//!
//! A merge pauses its shards for up to a dozen log syncs, which on a slow disk is longer than a
//! failover. A client whose short timeout is meant to report outages early would then report errors
//! although nothing has failed. Such a client can name a second timeout for this case.

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Client;

/// A client's second timeout, and the time at which a merge last refused one of its requests.
#[derive(Debug, Default)]
pub struct MergeTimeout {
    timeout: OnceLock<Duration>,
    refused_at: Mutex<Option<Instant>>,
}

impl MergeTimeout {
    /// Returns that of `client` and its clones.
    #[must_use]
    pub fn of(client: &Client) -> &Self {
        &client.shared().merge_timeout
    }

    /// Sets the timeout. Only the first call has an effect.
    pub fn set(&self, timeout: Duration) {
        self.timeout.get_or_init(|| timeout);
    }

    /// Returns the timeout if a merge has refused any request since an operation `began`. The
    /// operation may be waiting for that request, such as for a session.
    #[must_use]
    pub fn since(&self, began: Instant) -> Option<Duration> {
        let timeout = *self.timeout.get()?;
        (*self.refused_at.lock() >= Some(began)).then_some(timeout)
    }

    /// Runs `work` until `deadline`, or until this timeout if it applies by then.
    pub async fn limit<T>(
        &self,
        began: Instant,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let expired = async {
            tokio::time::sleep_until(deadline).await;
            if let Some(timeout) = self.since(began) {
                tokio::time::sleep_until(began + timeout).await;
            }
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = expired => None,
        }
    }

    pub(crate) fn on_refused(&self, now: Instant) {
        *self.refused_at.lock() = Some(now);
    }
}
