//! A node is ready only once it has restored the copies that its absence has cost, and stays ready
//! through everything else.

use std::sync::atomic::{AtomicBool, Ordering};

use catena_testkit::{http, wait_until};
use serde_json::Value;

use crate::harness::Cluster;

#[track_caller]
fn wait_ready(cluster: &Cluster, nodes: &[u64]) {
    for node in nodes {
        wait_until(&format!("node {node} is ready"), || {
            cluster.http_get(*node, "/readyz").status == 200
        });
    }
}

/// Returns the nodes that are the `part` (`members` or `learners`) of a chain.
fn nodes_of(cluster: &Cluster, shard: usize, part: &str) -> Vec<u64> {
    let status = cluster.status().unwrap_or(Value::Null);
    let listed = status["chains"][shard - 1][part].as_array().into_iter();
    listed
        .flatten()
        .filter_map(|it| it["node"].as_u64())
        .collect()
}

#[track_caller]
fn wait_members(cluster: &Cluster, shard: usize, count: usize) {
    wait_until(&format!("shard {shard} has {count} members"), || {
        nodes_of(cluster, shard, "members").len() == count
    });
}

fn set_copy_rate(cluster: &Cluster, bytes_per_s: u64) {
    let setting = format!("repair_bytes_per_s={bytes_per_s}");
    cluster
        .run(&["settings", "set", &setting, "--at-once"])
        .ended(0);
}

/// Makes shard 2, which begins at `b`, too large to be copied during a test at the lowest rate.
fn slow_down_shard_2(cluster: &Cluster) {
    let load =
        "bench --workload get --value-size 1000000 --keys 60 --clients 2 --seconds 1 --timeout 60s";
    cluster.run(&Vec::from_iter(load.split(' '))).ended(0);
    set_copy_rate(cluster, 1 << 20);
}

#[track_caller]
fn assert_unready(cluster: &Cluster, node: u64, why: &str) {
    let response = cluster.http_get(node, "/readyz");
    assert!(
        response.status == 503 && response.body.contains(why),
        "{response:?}"
    );
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_new_disk_is_not_ready_before_it_has_its_largest_shard() {
    let mut cluster = Cluster::start(&["--masters", "1", "--split-keys", "b"]);
    slow_down_shard_2(&cluster);
    cluster.stop_node(3);
    std::fs::remove_dir_all(&cluster.node(3).dir).expect("the data directory");
    cluster.restart(3);
    wait_until("node 3 serves the small shard", || {
        assert_ne!(cluster.http_get(3, "/readyz").status, 200);
        let replicas = cluster.node_status(3).unwrap_or_default().replicas;
        replicas.iter().any(|replica| replica.serving_reads)
    });
    assert_unready(&cluster, 3, "shard 2");
    wait_ready(&cluster, &[1, 2]);
    set_copy_rate(&cluster, 1 << 30);
    wait_ready(&cluster, &[3]);
    assert!(nodes_of(&cluster, 2, "members").contains(&3));
}

#[test]
fn a_node_is_not_ready_while_a_chain_that_lost_it_is_short_even_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1", "--split-keys", "b"]);
    wait_ready(&cluster, &[1, 2, 3]);
    cluster
        .run(&["chain", "remove-member", "2", "3", "--yes"])
        .ended(0);
    let wait_short = |cluster: &Cluster| {
        wait_until("node 3 reports the short chain", || {
            cluster
                .http_get(3, "/readyz")
                .body
                .contains("shard 2: the chain is short")
        });
    };
    wait_short(&cluster);
    cluster.kill_master(1);
    cluster.kill(3);
    cluster.restart(3);
    wait_short(&cluster);
    wait_ready(&cluster, &[1, 2]);
    cluster.restart_master(1);
    cluster.wait_control_plane();
    cluster.run(&["chain", "add-member", "2", "3"]).ended(0);
    wait_ready(&cluster, &[3]);
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_restarts_with_a_dead_node_becomes_ready_also_below_its_floor() {
    let mut cluster = Cluster::start(&["--masters", "1", "--split-keys", "b"]);
    wait_ready(&cluster, &[1, 2, 3]);
    cluster.kill_master(1);
    cluster.kill_all();
    cluster.restart_master(1);
    [1, 2].into_iter().for_each(|node| cluster.restart(node));
    wait_ready(&cluster, &[1, 2]);

    cluster.run(&["chain", "min-copies", "3", "--yes"]).ended(0);
    wait_until("the chains are below their floor", || {
        cluster
            .status()
            .is_some_and(|status| status["chains"][1]["below_floor"] == true)
    });
    cluster.kill_master(1);
    cluster.kill(1);
    cluster.restart(1);
    wait_ready(&cluster, &[1, 2]);
}

#[test]
#[ignore = "slow"]
fn a_member_stays_ready_through_a_move_and_a_split_and_a_drained_node_is_ready() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "4", "--split-keys", "b"]);
    wait_ready(&cluster, &[1, 2, 3, 4]);
    let members = nodes_of(&cluster, 2, "members");
    let target = (1..=4)
        .find(|node| !members.contains(node))
        .expect("a fourth node");
    assert!(nodes_of(&cluster, 1, "members").contains(&target));
    let (is_done, probed) = (AtomicBool::new(false), &cluster.node(target).http);
    let failures = std::thread::scope(|scope| {
        let prober = scope.spawn(|| {
            let mut failures = Vec::new();
            wait_until("the changes are done", || {
                let response = http::get(probed, "/readyz");
                failures.extend((response.status != 200).then_some(response.body));
                is_done.load(Ordering::Relaxed)
            });
            failures
        });
        let [from, to] = [members[0], target].map(|node| node.to_string());
        cluster.run(&["chain", "move", "2", &from, &to]).ended(0);
        cluster.run(&["chain", "split", "2", "--at", "t"]).ended(0);
        is_done.store(true, Ordering::Relaxed);
        prober.join().expect("the prober ends")
    });
    // Neither change touches shard 1, whose lease can lapse on a busy machine.
    let is_of_change = |why: &&String| !why.starts_with("shard 1: the replica holds no lease");
    assert_eq!(failures.iter().find(is_of_change), None);
    cluster
        .run(&["node", "drain", &target.to_string()])
        .ended(0);
    wait_ready(&cluster, &[1, 2, 3, 4]);
}

#[test]
#[ignore = "slow"]
fn a_member_stays_ready_while_it_refills_the_chain_of_a_dead_node() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4", "--split-keys", "b"]);
    slow_down_shard_2(&cluster);
    wait_ready(&cluster, &[1, 2, 3, 4]);
    let [first, second] = [1, 2].map(|shard| nodes_of(&cluster, shard, "members"));
    let dead = second.iter().find(|node| !first.contains(node));
    let dead = *dead.expect("a member of shard 2 only");
    cluster.kill(dead);
    wait_members(&cluster, 2, 2);
    let mut learners = Vec::new();
    wait_until("another node refills shard 2", || {
        learners = nodes_of(&cluster, 2, "learners");
        !learners.is_empty()
    });
    wait_until("the learner knows its role", || {
        let replicas = cluster
            .node_status(learners[0])
            .unwrap_or_default()
            .replicas;
        replicas.iter().any(|replica| replica.role == "learner")
    });
    assert_eq!(cluster.http_get(learners[0], "/readyz").status, 200);
    cluster.kill(learners[0]);
    cluster.restart(learners[0]);
    wait_ready(&cluster, &learners[..1]);
    let members = nodes_of(&cluster, 2, "members");
    assert_eq!(members.len(), 2, "a restart does not wait for the refill");
}
