//! Daemons configured with a bucket: the leader writes snapshots to it, and a node without a config
//! boots from it.

use catena_proto::config::ConfigPosition;
use catena_testkit::wait_until;

use super::s3::S3Server;
use crate::harness::Cluster;

/// Counts the configs that a node has loaded from a snapshot store, across all its restarts.
fn configs_from_a_store(cluster: &Cluster, id: u64) -> usize {
    let log = cluster.log(id);
    let accepted = log.lines().filter(|line| line.contains("config accepted"));
    accepted.filter(|line| line.contains("snapshot")).count()
}

#[test]
fn a_node_boots_from_s3_without_masters_and_keeps_serving_without_s3() {
    let server = S3Server::start();
    let location = server.location();
    let bucket = [("--snapshot-store", &*location.address)];
    let mut cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    cluster.json(&["put", "before", "1"]);
    cluster.kill_master(1);
    cluster.restart_master_with_env(1, &bucket, &location.variables);
    let id = cluster.ready().cluster_id.parse().expect("a cluster id");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let store = location.store();
    wait_until("the leader writes to the bucket", || {
        let newest = runtime.block_on(store.newest(id, ConfigPosition::default()));
        newest.expect("the bucket responds").is_some()
    });
    cluster.kill_master(1);

    // Delete only the node's configs. It keeps its identity, log and state.
    let tail = cluster.with_role(1, "tail");
    cluster.kill(tail);
    std::fs::remove_dir_all(cluster.node(tail).dir.join("config")).expect("the node's configs");
    let before = configs_from_a_store(&cluster, tail);
    cluster.restart_with_env(tail, &bucket, &location.variables);
    wait_until("the node has its config from the bucket", || {
        configs_from_a_store(&cluster, tail) > before
    });
    cluster.wait_healthy();
    cluster.json(&["put", "booted", "2"]);

    // Stop the S3 server, and restart a node that is still configured to use it.
    drop(server);
    cluster.kill(tail);
    cluster.restart_with_env(tail, &bucket, &location.variables);
    cluster.wait_healthy();
    for (key, value) in [("before", "1"), ("booted", "2")] {
        assert_eq!(cluster.json(&["get", key])["value"], value);
    }
    cluster.json(&["put", "after", "3"]);
}
