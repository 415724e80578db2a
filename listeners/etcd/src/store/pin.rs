//! Pins, which keep the old values of a response that is sent page by page (K19).
//!
//! A read must work while the shard takes no writes, so no failure here is an error. The read then
//! goes on without a pin, and fails only if a purge overtakes it.

use bytes::Bytes;
use catena_client::Client;
use tokio::time::{Instant, timeout};

use super::Store;
use crate::error::Result;
use crate::limits::{PIN_TTL, PIN_WAIT};
use crate::rows::{Name, scan_of};

/// A row that keeps every listener from purging what a read needs. Dropping it deletes the row.
#[derive(Debug)]
pub(crate) struct Pin {
    client: Client,
    /// `None` if the read has no pin.
    row: Option<Bytes>,
    written_at: Instant,
}

impl Store {
    /// Keeps the state and the events of `revision`, except from a purge that has already begun.
    pub(crate) async fn pin(&self, revision: i64) -> Pin {
        // An older listener would purge in spite of a pin. Without a feed, the put would probably
        // only delay the read.
        let may_write = self.namespace.has_rows_of_0_5() && self.is_fed();
        let nonce = getrandom::u64().unwrap_or_default();
        let mut pin = Pin {
            client: self.client.clone(),
            row: may_write.then(|| self.rows().pin(revision, nonce)),
            written_at: Instant::now(),
        };
        pin.write().await;
        pin
    }

    /// Returns the oldest revision that any listener has pinned.
    pub(crate) async fn oldest_pin(&self) -> Result<Option<i64>> {
        // The names of pins begin with their revision, so the first is the oldest.
        let first = scan_of(self.rows().all_pins()).keys_only().limited(1);
        let first = self.client.scan(first).next().await?;
        Ok(first.and_then(|row| match self.rows().parse(&row.key) {
            Name::Pin(revision) => Some(revision),
            _ => None,
        }))
    }
}

impl Pin {
    /// Renews the pin if that is due. A response that is not read stops calling this.
    pub(crate) async fn renew(&mut self) {
        if self.written_at.elapsed() > PIN_TTL / 4 {
            self.write().await;
        }
    }

    async fn write(&mut self) {
        self.written_at = Instant::now();
        if let Some(row) = &self.row {
            let writing = self.client.put_with_ttl(row.clone(), Bytes::new(), PIN_TTL);
            let _ = timeout(PIN_WAIT, Box::pin(writing)).await;
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if let (Some(row), Ok(runtime)) = (self.row.take(), tokio::runtime::Handle::try_current()) {
            let client = self.client.clone();
            // After a failure, the row expires.
            runtime.spawn(async move { drop(client.delete(row).await) });
        }
    }
}
