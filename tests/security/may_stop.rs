//! Only an admin, or a process for itself, takes a permit to stop.

use crate::security::cluster::{NODES, SecureCluster};

#[test]
fn a_monitor_sees_the_verdict_and_a_node_takes_only_its_own_permit() {
    let cluster = SecureCluster::start();
    let monitor = cluster.admin("user add watcher --role monitor");
    let wait = ["may-stop", "node/1", "--wait", "--wait-timeout", "60s"];
    cluster.with_token(&monitor, &wait).ended(7);
    cluster
        .with_token(&monitor, &[&wait[..], &["--dry-run"]].concat())
        .ended(0);
    cluster.as_holder(NODES[1], &wait).ended(7);
    cluster.as_holder(NODES[0], &wait).ended(0);
    cluster
        .as_holder(NODES[1], &["may-stop", "node/1", "--release"])
        .ended(7);

    let (admin, http) = (cluster.holder("admin/root"), cluster.http(NODES[0]));
    assert_eq!(admin.http("DELETE", &http, "/may-stop/permit").0, 200);
    assert_eq!(cluster.anonymous().http("GET", &http, "/may-stop").0, 401);
}
