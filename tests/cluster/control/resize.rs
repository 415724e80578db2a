//! `catena resize`, which retires the nodes and masters above an ID.

use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::load::Load;

fn nodes_in_state(cluster: &Cluster, state: &str) -> Vec<u64> {
    let nodes = cluster.run(&["node", "list", "--output", "json"]).lines();
    let nodes = nodes.iter().filter(|node| node["state"] == state);
    nodes.filter_map(|node| node["id"].as_u64()).collect()
}

#[test]
#[ignore = "slow"]
fn a_cluster_shrinks_under_load_and_takes_a_node_back() {
    let mut cluster = Cluster::start_with_masters(&["--nodes", "5", "--shards", "4"]);
    cluster.wait_healthy();
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    let refused = cluster.run(&["resize", "--nodes", "2"]).ended(1);
    assert!(refused.stderr.contains("keep at least 3 nodes"));
    cluster
        .run(&["resize", "--nodes", "3", "--dry-run"])
        .ended(0);
    assert_eq!(nodes_in_state(&cluster, "up"), [1, 2, 3, 4, 5]);

    cluster.run(&["resize", "--nodes", "3"]).ended(0);
    wait_until("nodes 4 and 5 are empty", || {
        nodes_in_state(&cluster, "drained") == [4, 5]
    });
    // A running node is not forgotten, and a node within the size returns.
    let forget = ["resize", "--nodes", "4", "--forget"];
    cluster
        .run(&[&forget[..], &["--wait-timeout", "1s"]].concat())
        .ended(6);
    wait_until("only node 5 is retired", || {
        nodes_in_state(&cluster, "drained") == [5]
    });
    cluster.stop_node(5);
    cluster.run(&forget).ended(0);
    cluster.run(&["resize", "--masters", "1", "--yes"]).ended(0);
    assert_eq!(cluster.master_ids(), [1]);
    assert_eq!(nodes_in_state(&cluster, "down"), [0; 0]);
    let repeated = cluster.run(&[&forget[..], &["--masters", "1"]].concat());
    assert_eq!(repeated.ended(0).text(), "");
    assert!(load.finish_without_unknown() > 0);
}
