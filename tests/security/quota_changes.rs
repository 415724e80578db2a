//! Only an admin changes quotas, except that a node changes those of Redis databases.

use crate::security::cluster::{NODES, SecureCluster};

#[test]
#[ignore = "slow"]
fn a_monitor_lists_quotas_and_a_node_changes_only_those_of_redis_databases() {
    let cluster = SecureCluster::start();
    let monitor = cluster.admin("user add watcher --role monitor");
    cluster.admin("quota set --user watcher --requests-per-second 500");
    let listed = cluster.with_token(&monitor, &["quota", "list"]).ended(0);
    assert!(listed.text().contains("watcher"), "{listed:?}");
    let lift = ["quota", "remove", "--user", "watcher"];
    cluster.with_token(&monitor, &lift).ended(7);
    cluster.as_holder(NODES[0], &lift).ended(7);
    for (prefix, status) in [("resp/", 7), ("resp/0/a/", 7), ("app/", 7), ("resp/0/", 0)] {
        let set = ["quota", "set", prefix, "--bytes", "1GiB"];
        cluster.as_holder(NODES[0], &set).ended(status);
    }
}
