//! Recovery of a shard that has lost all its disks: `status` reports it, and the command that `why`
//! prints works.

use catena_client::{Client, Options};
use catena_testkit::wait_until;
use serde_json::Value;

use crate::harness::Cluster;

fn chain(cluster: &Cluster) -> Value {
    cluster.status().unwrap_or_default()["chains"][0].clone()
}

fn members(cluster: &Cluster) -> Vec<u64> {
    let members = chain(cluster)["members"].as_array().cloned();
    let members = members.unwrap_or_default();
    members.iter().filter_map(|m| m["node"].as_u64()).collect()
}

/// Starts a cluster with one key, kills the members of its chain, and returns them.
fn without_members(nodes: &str) -> (Cluster, Vec<u64>) {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", nodes, "--replicas", "2"]);
    cluster.wait_healthy();
    cluster.run(&["put", "old", "1"]).ended(0);
    let members = members(&cluster);
    // Pause the controller, so that it does not shorten the chain between the two kills.
    cluster.run(&["controller", "pause", "membership"]).ended(0);
    members.iter().for_each(|id| cluster.kill(*id));
    (cluster, members)
}

fn restart_empty(cluster: &mut Cluster, id: u64) {
    std::fs::remove_dir_all(&cluster.node(id).dir).expect("the directory is removed");
    cluster.restart(id);
}

/// Runs the recovery that `why` prints, once and confirmed, and checks that the shard serves.
fn recover_as_printed(cluster: &Cluster) {
    let mut commands = Vec::new();
    wait_until("`why` prints a recovery", || {
        let why = cluster.run(&["why", "chain/1"]).text();
        let quoted = why.split('`').filter(|q| q.starts_with("catena chain "));
        commands = quoted.map(str::to_owned).collect();
        why.contains("the shard starts empty")
    });
    let [command] = &commands[..] else {
        panic!("one command was expected: {commands:?}");
    };
    assert_eq!(chain(cluster)["state"], "blocked");
    let args = command
        .split(' ')
        .skip(1)
        .chain(["--yes", "--wait-timeout", "30s"]);
    let done = cluster.run(&args.collect::<Vec<_>>()).ended(0);
    assert!(done.text().contains("starts EMPTY"), "{done:?}");
    cluster.run(&["put", "new", "2"]).ended(0);
    cluster.run(&["get", "old"]).ended(3);
}

#[test]
#[ignore = "slow"]
fn members_that_return_with_empty_disks_are_recovered_by_one_command() {
    let (mut cluster, lost) = without_members("2");
    lost.iter().for_each(|id| restart_empty(&mut cluster, *id));
    wait_until("the masters know both new disks", || {
        let events = cluster.run(&["events"]).text();
        events.matches("new-disk").count() == lost.len()
    });
    cluster
        .run(&["controller", "resume", "membership"])
        .ended(0);
    recover_as_printed(&cluster);
    wait_until("the chain has both members again", || {
        members(&cluster).len() == 2 && chain(&cluster)["state"] == "healthy"
    });
    assert_eq!(cluster.json(&["get", "new"])["value"], "2");
}

#[test]
fn a_spare_takes_over_from_members_that_are_gone_by_one_command() {
    let (cluster, lost) = without_members("3");
    cluster
        .run(&["controller", "resume", "membership"])
        .ended(0);
    recover_as_printed(&cluster);
    assert!(members(&cluster).iter().all(|id| !lost.contains(id)));
}

#[test]
#[ignore = "slow"]
fn a_node_that_deleted_its_replica_takes_over_by_one_command() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    cluster.wait_healthy();
    cluster.run(&["put", "old", "1"]).ended(0);
    let former = cluster.with_role(1, "solo");
    cluster
        .run(&["node", "drain", &former.to_string()])
        .ended(0);
    wait_until("the replica is deleted", || {
        let status = cluster.node_status(former);
        status.is_some_and(|status| status.replicas.is_empty())
    });
    cluster.kill(cluster.with_role(1, "solo"));
    recover_as_printed(&cluster);
    cluster.kill(former);
    cluster.restart(former);
    wait_until("the write survives a restart", || {
        cluster.run(&["get", "new"]).status == 0
    });
}

#[test]
fn clients_that_get_the_same_session_id_across_a_recovery_lose_no_write() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "1", "--replicas", "1"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let endpoints = cluster.ready().endpoints.clone();
    let connect = || runtime.block_on(Client::connect(endpoints.clone(), Options::default()));
    let increment = |client: &Client| runtime.block_on(client.increment("n", 1)).expect("done");
    let early = connect().expect("the client connects");
    increment(&early);
    cluster.kill(1);
    restart_empty(&mut cluster, 1);
    wait_until("the shard is recovered", || {
        cluster.run(&["events"]).text().contains("new-disk")
            && cluster.run(&["chain", "recover", "1", "1", "--yes"]).status == 0
    });
    // Each session was opened by the first record of its log.
    let late = connect().expect("the client connects");
    for client in [&late, &early, &late, &early] {
        increment(client);
    }
    assert_eq!(cluster.json(&["get", "n"])["value"], "4");
}
