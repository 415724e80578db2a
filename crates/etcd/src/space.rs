//! The alarm `NOSPACE`: whether puts are refused because the index or a member's disk is full.
//!
//! The full disk may be any member's, and only the head of the chain knows of them all. It refuses
//! a put before it checks the conditions, so a put whose condition never holds finds out and
//! changes nothing.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Expect};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::error::Error;
use crate::store::Store;

/// Time for which a result is reused, since `/health` needs no credentials and a probe is logged.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a probe. During a failover, the last result stands.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of the last probe for a full disk.
#[derive(Debug, Default)]
pub(crate) struct DiskProbe {
    ended_at: Option<Instant>,
    is_full: bool,
}

/// Returns true if puts fail with `database space exceeded`.
pub(crate) async fn is_exceeded(store: &Store) -> bool {
    store.is_full().unwrap_or(false) || is_disk_full(store, &store.namespace.disk_probe).await
}

async fn is_disk_full(store: &Store, last: &Mutex<DiskProbe>) -> bool {
    let mut last = last.lock().await;
    let is_recent = |at: Instant| at.elapsed() < PROBE_INTERVAL;
    if last.ended_at.is_some_and(is_recent) {
        return last.is_full;
    }
    // The row of a member is never empty.
    let row = store.rows().member(store.namespace.config.node.get());
    let batch = Batch::new().expect(row.clone(), Expect::Value(Bytes::new()));
    let batch = batch.put(row, Bytes::new()).within_one_shard();
    let probed = timeout(PROBE_TIMEOUT, Box::pin(store.client.batch(batch))).await;
    match probed.map(|result| result.map_err(Error::from)) {
        Ok(Ok(_)) => last.is_full = false,
        Ok(Err(Error::NoSpace)) => last.is_full = true,
        Ok(Err(_)) | Err(_) => {}
    }
    last.ended_at = Some(Instant::now());
    last.is_full
}
