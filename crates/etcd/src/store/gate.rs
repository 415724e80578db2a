//! The gate (K7). A write that depends on a range conflicts with every other write, and would starve
//! on a busy namespace. It therefore puts a row whose absence all others require.
//!
//! The gate only gives a turn. No result depends on it, so it may expire at any time.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Expect, Seq};
use tokio::time::{Instant, sleep};

use super::{Outcome, Store, version_of};
use crate::error::{Error, Result};
use crate::limits::{GATE_TTL, WRITE_TIMEOUT};

/// The first and the longest pause between two reads of a gate. Most last a few milliseconds.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// A gate that this listener has put. Dropping it has it removed.
pub(crate) struct Gate<'a> {
    store: &'a Store,
    version: Seq,
    is_released: bool,
}

impl Gate<'_> {
    /// Makes `batch` remove the gate. It adds one condition.
    pub(super) fn release_with(&self, batch: Batch) -> Batch {
        release(self.store, self.version, batch)
    }

    pub(super) const fn mark_released(&mut self) {
        self.is_released = true;
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        if !self.is_released {
            self.store.abandoned_gate.send_replace(Some(self.version));
        }
    }
}

fn release(store: &Store, version: Seq, batch: Batch) -> Batch {
    let row = &store.rows().gate;
    let batch = batch.expect(row.clone(), Expect::Version(version));
    batch.delete(row.clone())
}

impl Store {
    /// Puts the gate, after any other one has ended. The caller sets a time limit.
    pub(crate) async fn close_gate(&self) -> Result<Gate<'_>> {
        let row = &self.rows().gate;
        loop {
            let batch = Batch::new().expect(row.clone(), Expect::Absent);
            let batch = batch.put_with_ttl(row.clone(), Bytes::new(), GATE_TTL);
            if let Outcome::Written(position) = self.execute(batch).await? {
                self.namespace.counters.gates.inc();
                return Ok(Gate {
                    store: self,
                    version: version_of(position),
                    is_released: false,
                });
            }
            self.wait_for_gate().await?;
        }
    }

    pub(super) async fn wait_for_gate(&self) -> Result<()> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut pause = PAUSE_MIN;
        while self.client.get(self.rows().gate.clone()).await?.is_some() {
            if Instant::now() > deadline {
                return Err(Error::TooManyRequests);
            }
            sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
        Ok(())
    }

    /// Removes the gates of calls that have ended without a commit. It never returns.
    pub(crate) async fn remove_abandoned_gates(&self) {
        let mut abandoned = self.abandoned_gate.subscribe();
        while abandoned.changed().await.is_ok() {
            let version = *abandoned.borrow_and_update();
            if let Some(version) = version {
                // After a failure, the gate expires.
                let _ = self
                    .client
                    .batch(release(self, version, Batch::new()))
                    .await;
            }
        }
    }
}
