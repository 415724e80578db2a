//! The gate (K7). A write that depends on a range conflicts with every other write, and would starve
//! on a busy namespace. It therefore puts a row whose absence all others require.
//!
//! The gate only gives a turn. No result depends on it, so it may expire at any time.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Expect};
use tokio::time::{Instant, sleep};

use super::{Outcome, Store};
use crate::error::{Error, Result};
use crate::limits::{GATE_TTL, WRITE_TIMEOUT};

/// The first and the longest pause between two reads of a gate. Most last a few milliseconds.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// Abandoned gates that are remembered. All but the last have been replaced or have expired.
const ABANDONED_MAX: usize = 16;

/// A gate that this listener has put, or is putting. Dropping it has it removed.
pub(crate) struct Gate<'a> {
    store: &'a Store,
    /// The contents of the row, which no other gate has.
    token: Bytes,
    is_released: bool,
}

impl Gate<'_> {
    /// Makes `batch` remove the gate. It adds one condition.
    pub(super) fn release_with(&self, batch: Batch) -> Batch {
        release(self.store, self.token.clone(), batch)
    }

    pub(super) const fn mark_released(&mut self) {
        self.is_released = true;
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        if !self.is_released {
            let mut abandoned = self.store.abandoned_gates.lock();
            abandoned.truncate(ABANDONED_MAX - 1);
            abandoned.insert(0, self.token.clone());
            self.store.gate_abandoned.notify_one();
        }
    }
}

fn release(store: &Store, token: Bytes, batch: Batch) -> Batch {
    let row = &store.rows().gate;
    let batch = batch.expect(row.clone(), Expect::Value(token));
    batch.delete(row.clone())
}

impl Store {
    /// Puts the gate, after any other one has ended. The caller sets a time limit.
    pub(crate) async fn close_gate(&self) -> Result<Gate<'_>> {
        let row = &self.rows().gate;
        let token = getrandom::u64().map_err(|error| Error::Internal(error.to_string()))?;
        // It exists before the put, which takes effect even if the call is cancelled.
        let gate = Gate {
            store: self,
            token: format!("{token:016x}").into(),
            is_released: false,
        };
        loop {
            let batch = Batch::new().expect(row.clone(), Expect::Absent);
            let batch = batch.put_with_ttl(row.clone(), gate.token.clone(), GATE_TTL);
            if let Outcome::Written(_) = self.execute(batch).await? {
                self.namespace.counters.gates.inc();
                return Ok(gate);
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
        loop {
            self.gate_abandoned.notified().await;
            let tokens = std::mem::take(&mut *self.abandoned_gates.lock());
            for token in tokens {
                // After a failure, the gate expires.
                let batch = release(self, token, Batch::new()).within_one_shard();
                let _ = self.client.batch(batch).await;
            }
        }
    }
}
