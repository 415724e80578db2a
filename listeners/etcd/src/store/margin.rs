//! The writes that may use the margin of a full quota, because a namespace depends on them.
//!
//! Each is first sent as usual, and declared only after a refusal. The head bounds the margin, so
//! once it is used up, the oldest history must go.

use std::time::Duration;

use catena_client::{Batch, BatchResponse, Client, Error, Reserve, use_reserve};

use super::Store;
use crate::error;
use crate::space::is_over_quota;
use crate::upkeep::purge_past_pins;

/// The replaced values that are dropped at a time: about one batch, since a renewal waits for it.
const DROPPED_VALUES_MAX: usize = 1000;
/// The pause of a purge that meets that of another listener.
const PURGE_PAUSE: Duration = Duration::from_millis(10);

/// The size up to which a value may grow in the second margin, as for a new holder's name. A Lease
/// has about 600 bytes.
const RENEWAL_BYTES_MAX: usize = 2 << 10;

/// The part of a key by which a Kubernetes Lease is known, under any `--etcd-prefix`.
const KUBERNETES_LEASES: &[u8] = b"/leases/";
/// The key that a Kubernetes API server must update before it compacts.
const KUBERNETES_COMPACTION: &[u8] = b"compact_rev_key";

/// Returns true if an update of `key` keeps a lock or leads to a compaction. It adds history like
/// any put, so the updates of other keys must not use up the margin.
pub(super) fn is_upkeep_key(key: &[u8]) -> bool {
    let mut parts = key.windows(KUBERNETES_LEASES.len());
    key == KUBERNETES_COMPACTION || parts.any(|part| part == KUBERNETES_LEASES)
}

/// Returns true if an update adds hardly any live data, however often it is repeated.
pub(super) fn keeps_size(old: &[u8], new: &[u8]) -> bool {
    new.len() <= old.len().max(RENEWAL_BYTES_MAX)
}

/// Executes a batch of the listener's own rows, if necessary in the margin of a quota.
pub(crate) async fn write_own_rows(client: &Client, batch: Batch) -> Result<BatchResponse, Error> {
    let batch = batch.within_one_shard();
    match client.batch(batch.clone()).await {
        Err(error) if error.exceeded_quota().is_some() => {
            client.batch(use_reserve(batch, Reserve::Freeing)).await
        }
        result => result,
    }
}

impl Store {
    /// Compacts and purges the oldest history, for an update that the margin has refused (K23).
    /// Returns false if there is none. Fails with `NoSpace` if a disk is full.
    pub(crate) async fn free_margin(&self) -> error::Result<bool> {
        let Ok(_freeing) = self.freeing_margin.try_lock() else {
            // The room that another call makes may be enough for this one.
            drop(self.freeing_margin.lock().await);
            return Ok(true);
        };
        if !is_over_quota(self).await? {
            return Ok(true);
        }
        // The index may lack the revisions that have filled the margin.
        let current = self.current_revision().await?;
        self.wait_for(current).await?;
        let ended = self.index()?.end_of_oldest_values(DROPPED_VALUES_MAX);
        let Some(ended) = ended else {
            return Ok(false);
        };
        // A compaction keeps the values that its own revision has ended.
        match self.compact(current.min(ended + 1)).await {
            Ok(_) | Err(error::Error::Compacted) => {}
            Err(error) => return Err(error),
        }
        if self.index()?.compaction().revision <= ended {
            return Ok(false);
        }
        purge_past_pins(self, ended + 1, PURGE_PAUSE).await?;
        Ok(true)
    }
}
