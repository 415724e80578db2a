//! Replica placement: draining and undraining a node under load, moving members, blocked drains,
//! and spreading across zones.

use std::collections::BTreeSet;

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::load::Load;

/// Acknowledged writes to wait for, per writer, before and after each change.
const PROGRESS_WRITES: u64 = 30;

/// Returns the members of every chain, head first.
fn chains(cluster: &Cluster) -> Vec<Vec<u64>> {
    let status = cluster.status().unwrap_or(Value::Null);
    let chains = status["chains"].as_array().cloned().unwrap_or_default();
    let members = |chain: &Value| {
        let members = chain["members"].as_array().cloned().unwrap_or_default();
        members.iter().filter_map(|m| m["node"].as_u64()).collect()
    };
    chains.iter().map(members).collect()
}

/// Returns the number of chains that a node is a member of.
fn replica_count(cluster: &Cluster, node: u64) -> usize {
    let chains = chains(cluster);
    chains.iter().filter(|chain| chain.contains(&node)).count()
}

fn state_of(cluster: &Cluster, node: u64) -> String {
    let shown = cluster.json(&["node", "show", &node.to_string()]);
    shown["state"].as_str().unwrap_or_default().to_owned()
}

/// Repeats a dry run until its plan has bytes to copy, and returns the plan. The first writes take
/// a moment to reach the engine.
fn wait_for_plan(cluster: &Cluster, args: &[&str]) -> Value {
    let mut plan = Value::Null;
    wait_until("there is something to copy", || {
        plan = cluster.json(args);
        plan["bytes"].as_u64() > Some(0)
    });
    plan
}

#[test]
#[ignore = "slow"]
fn a_node_is_drained_under_load_and_gets_replicas_after_undrain() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "3", "--nodes", "4", "--shards", "4"]);
    cluster.wait_healthy();
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    let node = chains(&cluster)[0][0];
    let name = node.to_string();

    let plan = wait_for_plan(&cluster, &["node", "drain", &name, "--dry-run"]);
    let chains_changed = plan["chains"].as_array().map_or(0, Vec::len);
    assert!(chains_changed > 0, "{plan}");
    assert_eq!(
        (&plan["blockers"], &plan["done"]),
        (&json!([]), &json!(false))
    );
    assert_eq!(state_of(&cluster, node), "up", "a dry run changes nothing");

    let drained = cluster.json(&["node", "drain", &name]);
    assert_eq!(drained["done"], true, "{drained}");
    assert_eq!(replica_count(&cluster, node), 0);
    assert_eq!(state_of(&cluster, node), "drained");
    wait_until("every chain has three members", || {
        chains(&cluster).iter().all(|chain| chain.len() == 3)
    });
    load.wait_progress(PROGRESS_WRITES);

    cluster.run(&["node", "undrain", &name]).ended(0);
    assert!(
        replica_count(&cluster, node) > 0,
        "{}",
        cluster.run(&["status"]).text()
    );
    assert_eq!(state_of(&cluster, node), "up");
    load.wait_progress(PROGRESS_WRITES);
    assert!(load.finish() > 0);
    decommission_and_forget(&mut cluster);
}

/// Decommissions, stops and forgets a node, then starts it as a new node with the same id.
fn decommission_and_forget(cluster: &mut Cluster) {
    let node = chains(cluster)[1][0];
    let name = node.to_string();
    cluster.run(&["node", "forget", &name]).ended(1);
    cluster.run(&["node", "decommission", &name]).ended(0);
    let why = cluster.json(&["why", &format!("drain/{node}")]);
    assert!(why["to_do"].to_string().contains("node forget"), "{why}");
    cluster.kill(node);
    wait_until("the node can be forgotten", || {
        cluster.run(&["node", "forget", &name]).status == 0
    });
    cluster.run(&["node", "forget", &name]).ended(3);
    cluster.restart(node);
    wait_until("the node registers again", || {
        let shown = cluster.run(&["node", "show", &name, "--output", "json"]);
        shown.status == 0 && shown.json()["state"] == "up"
    });
}

#[test]
#[ignore = "slow"]
fn members_move_and_change_their_order_under_load() {
    let cluster = Cluster::start(&["--masters", "3", "--nodes", "4"]);
    cluster.wait_healthy();
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    let members = chains(&cluster)[0].clone();
    let spare = cluster
        .node_ids()
        .into_iter()
        .find(|id| !members.contains(id));
    let (from, to) = (members[0].to_string(), spare.expect("a spare").to_string());

    wait_for_plan(&cluster, &["chain", "move", "1", &from, &to, "--dry-run"]);
    let moved = cluster.json(&["chain", "move", "1", &from, &to]);
    let then = json!([members[1], members[2], spare]);
    assert_eq!(
        (&moved["in_force"], &moved["after"]["members"]),
        (&json!(true), &then)
    );
    load.wait_progress(PROGRESS_WRITES);

    let args = [&to, &members[2].to_string(), &members[1].to_string()];
    let order = [&["chain", "reorder", "1"][..], &args.map(String::as_str)].concat();
    let ordered = cluster.json(&order);
    assert_eq!(
        ordered["after"]["members"],
        json!([spare, members[2], members[1]])
    );
    load.wait_progress(PROGRESS_WRITES);
    let wrong = cluster.run(&["chain", "reorder", "1", &to, &to, &to]);
    assert_eq!(wrong.status, 1, "{wrong:?}");
    assert!(load.finish() > 0);
}

#[test]
#[ignore = "slow"]
fn a_blocked_drain_reports_the_reason() {
    let cluster = Cluster::start(&["--masters", "3"]);
    cluster.wait_healthy();
    let refused = cluster
        .run(&["node", "drain", "3", "--output", "json"])
        .ended(1);
    let error = refused.error();
    assert_eq!(error["code"], "cannot_finish", "{error}");
    assert!(error["message"].to_string().contains("shard 1"), "{error}");
    assert_eq!(state_of(&cluster, 3), "up", "nothing was changed");

    // With `--no-wait`, the drain stays pending until a replacement node is available.
    cluster.run(&["node", "drain", "3", "--no-wait"]).ended(0);
    assert_eq!(state_of(&cluster, 3), "draining");
    let why = cluster.json(&["why", "drain/3"]);
    assert!(why["blocked_by"].to_string().contains("shard 1"), "{why}");
    assert!(
        why["to_do"].as_array().is_some_and(|all| !all.is_empty()),
        "{why}"
    );
    let shown = cluster.json(&["node", "show", "3"]);
    assert!(shown["why"].to_string().contains("shard 1"), "{shown}");
    assert_eq!(replica_count(&cluster, 3), 1);
    cluster.run(&["node", "undrain", "3"]).ended(0);
    assert_eq!(state_of(&cluster, 3), "up");
    cluster.run(&["why", "drain/9"]).ended(3);
    cluster.run(&["why", "nonsense"]).ended(1);
}

#[test]
fn members_of_a_chain_are_in_different_zones() {
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "6",
        "--zones",
        "a,b,c",
        "--shards",
        "2",
    ];
    let cluster = Cluster::start(&flags);
    wait_until("every chain has a member in each zone", || {
        let status = cluster.status().unwrap_or(Value::Null);
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let zone = |id: &u64| {
            let node = nodes.iter().find(|node| node["id"] == *id);
            node.map(|node| node["zone"].to_string())
        };
        let chains = chains(&cluster);
        let apart = |chain: &Vec<u64>| chain.iter().map(zone).collect::<BTreeSet<_>>().len() == 3;
        !chains.is_empty() && chains.iter().all(|chain| chain.len() == 3 && apart(chain))
    });
}
