//! Nodes that cannot persist configs or find the masters, and masters that were rolled back.

use std::path::Path;
use std::process::Command;

use catena_testkit::wait_until;
use serde_json::Value;

use crate::harness::Cluster;

fn chain(cluster: &Cluster) -> Value {
    cluster.status().unwrap_or(Value::Null)["chains"][0].clone()
}

/// Returns true if the node is a member of the chain, or `None` if `status` fails.
fn is_member(cluster: &Cluster, node: u64) -> Option<bool> {
    let chain = chain(cluster);
    let mut members = chain["members"].as_array()?.iter();
    Some(members.any(|member| member["node"] == node))
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

#[test]
#[ignore = "slow"]
fn a_member_that_cannot_persist_configs_is_removed_and_returns_when_it_can() {
    let cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let tail = cluster.with_role(1, "tail");
    let configs = cluster.node(tail).dir.join("config");
    let aside = configs.with_extension("aside");
    std::fs::rename(&configs, &aside).expect("renamed");
    std::fs::write(&configs, "").expect("a file in its place");
    cluster
        .run(&[
            "settings",
            "set",
            "lease_ms=400",
            "--at-once",
            "--because",
            "a test",
        ])
        .ended(0);
    wait_until("the tail is removed", || {
        is_member(&cluster, tail) == Some(false)
    });
    cluster.run(&["put", "k", "v"]).ended(0);

    std::fs::remove_file(&configs).expect("removed");
    std::fs::rename(&aside, &configs).expect("renamed back");
    wait_until("the node is a member again", || {
        is_member(&cluster, tail) == Some(true)
    });
}

#[test]
#[ignore = "slow"]
fn masters_on_old_directories_catch_up_with_the_nodes_and_fail_over() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4"]);
    cluster.wait_healthy();
    let dir = cluster.master(1).dir.clone();
    let old = dir.with_extension("old");
    cluster.kill_master(1);
    copy(&dir, &old);
    cluster.restart_master(1);
    cluster.wait_control_plane();

    let removed = cluster.with_role(1, "head");
    let removal = ["chain", "remove-member", "1", &removed.to_string(), "--yes"];
    cluster.run(&removal).ended(0);
    wait_until("a spare has joined", || {
        let chain = chain(&cluster);
        chain["state"] == "healthy" && chain["members"].as_array().is_some_and(|m| m.len() == 3)
    });
    cluster.run(&["put", "k", "v"]).ended(0);
    let epoch = chain(&cluster)["epoch"].as_u64();

    cluster.kill_master(1);
    std::fs::remove_dir_all(&dir).expect("removed");
    std::fs::rename(&old, &dir).expect("renamed");
    cluster.restart_master(1);
    wait_until("the masters pass the nodes' epoch", || {
        chain(&cluster)["epoch"].as_u64() > epoch
    });
    cluster.wait_healthy();
    assert_eq!(is_member(&cluster, removed), Some(false));

    let tail = cluster.with_role(1, "tail");
    cluster.kill(tail);
    wait_until("a dead member is removed", || {
        is_member(&cluster, tail) == Some(false)
    });
    assert_eq!(cluster.run(&["get", "k"]).ended(0).text().trim(), "v");
}

#[test]
fn a_node_on_a_wildcard_address_restarts_without_a_route_to_a_master() {
    let mut cluster = Cluster::start(&["--masters", "0", "--nodes", "1", "--replicas", "1"]);
    cluster.run(&["put", "k", "v"]).ended(0);
    let wildcard = cluster.node(1).addr.replace("127.0.0.1", "0.0.0.0");
    cluster.kill(1);
    cluster.restart_changed(1, &[("--advertise", &wildcard)]);
    cluster.wait_healthy();
    assert_eq!(cluster.run(&["get", "k"]).ended(0).text().trim(), "v");
}
