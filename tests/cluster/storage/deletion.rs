//! Rule M5 with real processes: a removed replica's data and metrics are deleted, and the node can
//! rejoin.

use std::path::Path;

use catena_chainnode::engine::{self, EngineKind, EngineOptions};
use catena_proto::ids::ShardId;
use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::contents::Contents;

const KEYS: usize = 40;
const SERIES: &str = "{shard=\"1\"}";

/// Counts the rows below `old/` and the sessions in the state of a stopped node.
fn stored(dir: &Path) -> (usize, usize) {
    let state = dir.join("state");
    let opened = engine::open::open(EngineKind::default(), &state, EngineOptions::default());
    let engine = opened.expect("the state opens");
    let keys = (0..KEYS).map(|no| format!("old/{no:06}"));
    let rows = keys.filter(|key| engine.get(key.as_bytes()).expect("readable").is_some());
    let view = engine.view().expect("a view");
    let sessions = view.sessions(ShardId::new(1)).expect("readable");
    (rows.count(), sessions.len())
}

#[track_caller]
fn wait_deleted(cluster: &Cluster, node: u64) {
    wait_until("the replica is gone from the node's status", || {
        cluster
            .node_status(node)
            .is_some_and(|status| status.replicas.is_empty())
    });
    let metrics = cluster.http_get(node, "/metrics").body;
    assert!(metrics.contains("catena_config_version"), "{metrics}");
    assert!(!metrics.contains(SERIES), "{metrics}");
}

#[test]
#[ignore = "slow"]
fn a_drained_node_deletes_its_replica_and_rejoins_with_the_right_contents() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4"]);
    cluster.wait_healthy();
    let old = Contents::write(&cluster, "old/", KEYS);
    cluster.run(&["put", "gone", "1"]).ended(0);
    let node = cluster.with_role(1, "head");
    let name = node.to_string();
    assert!(cluster.http_get(node, "/metrics").body.contains(SERIES));

    cluster.run(&["node", "drain", &name]).ended(0);
    wait_deleted(&cluster, node);
    let refused = cluster
        .run(&["chain", "recover", "1", &name, "--yes"])
        .ended(1);
    assert!(
        refused.stderr.contains("has no data of shard 1"),
        "{refused:?}"
    );
    cluster.stop_node(node);
    assert_eq!(stored(&cluster.node(node).dir), (0, 0));
    cluster.restart(node);
    wait_deleted(&cluster, node);

    let new = Contents::write(&cluster, "new/", KEYS);
    cluster.run(&["del", "gone"]).ended(0);
    cluster.run(&["node", "undrain", &name]).ended(0);
    // The node replaces a member that is down when it is removed.
    let absent = cluster.with_role(1, "middle");
    cluster.stop_node(absent);
    wait_until("the node is a member again", || {
        let status = cluster.status().unwrap_or_default();
        let tail = &status["chains"][0]["members"][2];
        tail["node"] == node && tail["in_sync"] == true
    });
    assert!(cluster.http_get(node, "/metrics").body.contains(SERIES));
    old.check(&cluster);
    new.check(&cluster);
    assert_eq!(stored(&cluster.node(absent).dir).0, KEYS);
    cluster.restart(absent);
    wait_deleted(&cluster, absent);
    for _ in 0..6 {
        cluster.run(&["get", "gone"]).ended(3);
    }
    let log = cluster.log(node);
    assert!(
        !log.contains("corrupt") && !log.contains("damaged"),
        "{log}"
    );
}
