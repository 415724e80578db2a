//! The node asks itself: a linearizable read of each chain that it is a member of, in turn, all the time.
//!
//! So a cluster without clients has figures too, and whoever judges this node
//! (a roll-out's gate) never takes silence for health. A question takes the way of a
//! client's: lease, overlay, engine, and the lease again.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ChainPhase, key_after};
use catena_proto::ids::ShardId;
use tokio::task::JoinSet;

use super::ReadPath;
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::Topology;

/// Twenty a second: enough for a judgement within three seconds, and less than a thousandth of a core. They go in pairs,
/// so that they wake the process no more often than its links do.
const PROBE_EVERY: Duration = Duration::from_millis(100);
const PROBES_PER_TICK: usize = 2;
/// A question without an answer by then has failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks until the node stops.
pub(crate) async fn run(reads: Arc<ReadPath>, me: NodeIdentity, lifecycle: Arc<Lifecycle>) {
    let mut last = ShardId::ZERO;
    // As many as fit into the time of an answer: each ends by itself.
    let mut in_flight = JoinSet::new();
    while !lifecycle.is_stopping() {
        for _ in 0..PROBES_PER_TICK {
            if let Some(shard) = next(&reads.topology, me, last) {
                last = shard;
                in_flight.spawn(probe(Arc::clone(&reads), shard));
            }
        }
        while in_flight.try_join_next().is_some() {}
        lifecycle.sleep(clock::until_next(PROBE_EVERY)).await;
    }
}

/// The member's shard after this one, round and round.
fn next(topology: &Topology, me: NodeIdentity, last: ShardId) -> Option<ShardId> {
    let config = topology.config();

    let serves = |shard: &ShardId| {
        let chain = &config.chains[shard];
        chain.phase == ChainPhase::Serving && chain.member(me.node, me.disk).is_some()
    };
    let after = config.chains.after(&last).map(|(shard, _)| *shard);
    let all = after.chain(config.chains.keys().copied());
    all.into_iter().find(serves)
}

async fn probe(reads: Arc<ReadPath>, id: ShardId) {
    let began = clock::now();
    let Some(shard) = reads.topology.shard(id) else {
        return;
    };
    let start = shard.replica.read().chain().map(|c| c.range.start.clone());
    let key = key_after(&start.unwrap_or_default());
    // Both outcomes are counted on the way.
    let _ = reads
        .timed_get(&shard, &key, began.plus(PROBE_TIMEOUT))
        .await;
}
