//! A node that would refuse every user is not ready.

use catena_testkit::wait_until;

use crate::security::cluster::{MASTER, NODES, SecureCluster};

#[test]
fn a_node_that_enforces_auth_is_ready_only_with_an_access_table() {
    let mut cluster = SecureCluster::start();
    let admin = cluster.holder("admin/root");
    let http = cluster.http(NODES[0]);
    let probe = || admin.http("GET", &http, "/readyz");
    wait_until("the empty table of a new cluster suffices", || {
        probe().0 == 200
    });
    cluster.kill(MASTER);
    for node in NODES {
        cluster.kill(node);
        // The node may not have stored its table yet.
        let _ = std::fs::remove_file(cluster.path(node).join("access"));
    }
    NODES.into_iter().for_each(|node| cluster.spawn(node));
    cluster.wait_serving();
    wait_until("the node serves admins", || {
        cluster.metric(NODES[0], "replicas_not_serving") == Some(0)
    });
    let (status, why) = probe();
    assert_eq!(status, 503, "{why}");
    assert!(why.contains("access table"), "{why}");

    cluster.spawn(MASTER);
    wait_until("the node has the table again", || probe().0 == 200);
}
