//! The leader's metrics of each chain's copies and floor, and of each node's state.

use catena_daemon::metrics::gauge_value;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::view::LeaderView;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardLabel {
    shard: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    node: u64,
    state: String,
}

pub(super) fn register(view: &LeaderView, registry: &mut Registry) {
    let [copies, floors] = [(); 2].map(|()| Family::<ShardLabel, Gauge>::default());
    for chain in &view.chains {
        let label = ShardLabel {
            shard: chain.shard_id,
        };
        if let Some(count) = chain.copies {
            copies.get_or_create(&label).set(count.into());
        }
        floors.get_or_create(&label).set(chain.min_copies.into());
    }
    registry.register(
        "chain_copies",
        "Number of members of each chain that are in sync and running; only on the leader",
        copies,
    );
    registry.register(
        "chain_min_copies",
        "Floor of each chain: the members that must have a write on disk; only on the leader",
        floors,
    );
    let below = view.chains.iter().filter(|chain| chain.is_below_floor);
    registry.register(
        "chains_below_floor",
        "Number of chains that refuse writes because they are below their floor; only on the leader",
        ConstGauge::new(gauge_value(below.count())),
    );
    let chains = view.chains.iter();
    let single = chains.filter(|c| c.replicas_wanted > 1 && c.copies.is_some_and(|n| n <= 1));
    registry.register(
        "chains_single_copy",
        "Number of chains that have fallen to one running copy or none; only on the leader",
        ConstGauge::new(gauge_value(single.count())),
    );
    let states = Family::<StateLabel, Gauge>::default();
    for node in view.nodes.iter().filter(|node| !node.health.is_empty()) {
        let (node, state) = (node.node_id, node.health.clone());
        states.get_or_create(&StateLabel { node, state }).set(1);
    }
    registry.register(
        "node_state",
        "1 for the state of each node: healthy, slow, stalled, evicted or probation; only on the \
         leader",
        states,
    );
}
