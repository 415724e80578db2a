//! The self-probe: continuous linearizable reads of the node's own chains, round-robin.
//!
//! They give an idle cluster request statistics, so that a rollout gate never mistakes silence for
//! health. A probe takes the same path as a client's read: lease, overlay, engine, lease again.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ChainPhase, key_after};
use catena_proto::ids::ShardId;
use catena_shares::Party;
use tokio::task::JoinSet;

use super::ReadPath;
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::Topology;

/// Interval between pairs of probes. Twenty probes a second are enough for a rollout verdict within
/// three seconds, and cost less than a thousandth of a core. Running them in pairs wakes the
/// process no more often than heartbeats do.
const PROBE_EVERY: Duration = Duration::from_millis(100);
const PROBES_PER_TICK: usize = 2;
/// Time after which a probe counts as failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes until the node stops.
pub(crate) async fn run(reads: Arc<ReadPath>, me: NodeIdentity, lifecycle: Arc<Lifecycle>) {
    let mut last = ShardId::ZERO;
    // The timeout bounds the number of probes in flight.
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

/// Returns the next serving shard after `last` of which this node is a member, wrapping around.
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
    // The start is the only key that every range contains, but no key is empty.
    let start = start.filter(|start| !start.is_empty());
    let key = start.unwrap_or_else(|| key_after(b""));
    // `timed_get` records both success and failure.
    let _ = reads
        .timed_get(Party::NODE, &shard, &key, began.plus(PROBE_TIMEOUT))
        .await;
}
