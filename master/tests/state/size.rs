//! One change costs the same in a small cluster and in one a hundred times as large. Costs are
//! counted, not timed.

use catena_master::size::{StateSize, measure};
use catena_master::state::MasterState;
use catena_master::state::bootstrap::{self, Plan};
use catena_proto::config::{NodeInfo, Settings};
use catena_proto::ids::{ClusterId, DiskId, NodeId};

fn cluster(nodes: u64, chains: usize) -> StateSize {
    let node = |id: u64| NodeInfo {
        node: NodeId::new(id),
        disk: DiskId::new(u128::MAX - u128::from(id)),
        addr: format!("node-{id}.example:7000"),
        http: format!("node-{id}.example:7001"),
        zone: format!("zone-{}", id % 3),
    };
    let first = bootstrap::initial_config(Plan {
        cluster: ClusterId::new(7),
        nodes: (1..=nodes).map(node).collect(),
        split_keys: bootstrap::even_split_keys(chains).expect("few enough"),
        replicas: 3,
        settings: Settings::default(),
    });
    let config = bootstrap::serving_config(&first.expect("a plan that works")).expect("chains");
    measure(&MasterState::from_config(config)).expect("it has chains")
}

#[test]
fn the_cost_of_a_change_is_independent_of_cluster_size() {
    let (small, large) = (cluster(10, 100), cluster(1_000, 10_000));
    // Only longer numbers and names may add to the size.
    let same = |of: fn(&StateSize) -> usize| {
        let (before, after) = (of(&small), of(&large));
        assert!(
            10 * after <= 11 * before,
            "{before}, then {after}: {large:#?}"
        );
    };
    same(|size| size.chain_bytes);
    same(|size| size.node_bytes);
    same(|size| size.change_log_bytes);
    same(|size| size.change_push_bytes);
    // A change copies only the entries that it touches, not the whole state.
    assert!(
        large.change_entries <= 2 * small.change_entries,
        "{} entries are copied, then {}",
        small.change_entries,
        large.change_entries
    );
    assert!(large.change_entries < 100, "{large:#?}");
}

#[test]
fn the_state_grows_at_most_linearly_with_the_cluster() {
    let (small, large) = (cluster(100, 1_000), cluster(1_000, 10_000));
    for (before, after) in [
        (small.held_bytes, large.held_bytes),
        (small.state_bytes, large.state_bytes),
    ] {
        assert!(after <= 11 * before, "{before}, then {after}");
    }
}
