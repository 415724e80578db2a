//! A fresh size profile of one shard, from which an operator's split chooses its key.

use std::sync::Arc;

use catena_proto::ids::ShardId;
use catena_proto::wire;
use tonic::Status;

use crate::engine::PageLimit;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::Storage;
use crate::runtime::storage::read_pool::Lane;

/// The part of a shard that is read. Beyond it, the estimated median has a standard error of at
/// most 6 % of the shard, unless the rows are tiny.
const READ_LIMIT: PageLimit = PageLimit {
    rows: 131_072,
    bytes: 8 << 20,
};

/// Measures this node's replica of a shard.
pub(super) async fn sample(
    topology: &Topology,
    storage: &Arc<Storage>,
    shard_id: u64,
) -> Result<wire::SampleShardResponse, Status> {
    let shard = topology.shard(ShardId::new(shard_id));
    let chain = shard.and_then(|shard| shard.replica.read().synced_chain().cloned());
    let chain = chain.ok_or_else(|| {
        Status::not_found(format!(
            "this node has no complete replica of shard {shard_id}: use a member that is in sync"
        ))
    })?;
    let (for_job, range) = (Arc::clone(storage), chain.range.clone());
    let measure = move || for_job.engine.measure_size(&range, READ_LIMIT);
    let measured = storage.read_pool.run_background(Lane::Admin, measure);
    let profile = measured
        .await
        .map_err(|why| Status::unavailable(why.to_string()))?
        .map_err(|why| Status::unavailable(why.to_string()))?;
    Ok(wire::SampleShardResponse {
        chain: Some((&chain).into()),
        ..profile.into()
    })
}
