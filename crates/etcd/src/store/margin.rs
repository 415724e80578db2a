//! The writes that may use the margin of a full quota, because a namespace depends on them.
//!
//! Each is first sent as usual, and declared only after a refusal. The head bounds the margin.

use catena_client::internal::{Reserve, use_reserve};
use catena_client::{Batch, BatchResponse, Client, Error};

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
