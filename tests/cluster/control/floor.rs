//! Chains below their floor, with real processes. The simulation covers the orders of events.

use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Cluster, Finished, signal};

fn members(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.status().unwrap_or_default();
    let members = status["chains"][0]["members"].as_array().cloned();
    let nodes = members.into_iter().flatten().map(|m| m["node"].as_u64());
    nodes.flatten().collect()
}

/// Starts three nodes, and returns the members of their chain.
fn start() -> (Cluster, Vec<u64>) {
    let cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    cluster.run(&["put", "old", "1"]).ended(0);
    let members = members(&cluster);
    (cluster, members)
}

/// Leaves the head alone in its chain. The masters would not remove two of three nodes, so an
/// operator removes the tail, and only the middle member is paused.
fn isolate_head(cluster: &Cluster, chain: &[u64], meanwhile: impl FnOnce()) {
    let tail = chain[2].to_string();
    cluster
        .run(&["chain", "remove-member", "1", &tail])
        .ended(0);
    cluster.run(&["controller", "pause", "membership"]).ended(0);
    cluster.run(&["put", "recent", "1"]).ended(0);
    signal(cluster.pid(chain[1]), Signal::STOP);
    meanwhile();
    let resume = ["controller", "resume", "membership"];
    cluster.run(&resume).ended(0);
    wait_until("the head serves alone", || {
        let replicas = cluster.node_status(chain[0]).unwrap_or_default().replicas;
        replicas.iter().any(|r| r.role == "solo" && r.serving_reads)
    });
}

fn resume(cluster: &Cluster, node: u64) {
    signal(cluster.pid(node), Signal::CONT);
}

/// Waits until the chain has enough members to accept a write.
pub(super) fn wait_for_writes(cluster: &Cluster) {
    wait_until("a write succeeds", || {
        cluster.run(&["put", "new", "1"]).status == 0
    });
}

/// Waits until `why` suggests a recovery of shard 1 with the data of `node`, and runs it.
pub(super) fn recover_as_suggested(cluster: &Cluster, node: u64) -> Finished {
    let mut recover = String::new();
    wait_until("`why` prints a recovery that keeps data", || {
        let why = cluster.run(&["why", "chain/1"]).text();
        let mut quoted = why.split('`');
        let found = quoted.find_map(|text| text.strip_prefix("catena chain recover "));
        recover = format!("chain recover {} --yes", found.unwrap_or_default());
        found.is_some() && why.contains(&format!("what node {node} has"))
    });
    cluster.run(&Vec::from_iter(recover.split(' '))).ended(0)
}

/// Runs a data command on one node, because the others may be paused.
fn run_at(cluster: &Cluster, node: u64, args: &[&str]) -> Finished {
    let addr = cluster.node(node).addr.to_string();
    crate::harness::run(&[args, &["--endpoints", &addr]].concat())
}

/// Like [`run_at`], for a command that is expected to time out.
fn briefly(cluster: &Cluster, node: u64, args: &[&str]) -> Finished {
    run_at(cluster, node, &[args, &["--timeout", "2s"]].concat())
}

fn read_in_batch(cluster: &Cluster, node: u64, key: &str, timeout: &str) -> i32 {
    let addr = cluster.node(node).addr.to_string();
    let mut command = crate::harness::catena();
    command.args(["batch", "--timeout", timeout, "--endpoints", &addr]);
    let line = format!(r#"{{"op":"get","key":"{key}"}}"#);
    crate::harness::finish(&mut command, line.as_bytes()).status
}

#[track_caller]
fn assert_refuses_writes(cluster: &Cluster, node: u64) {
    // On a busy machine, a command can time out before it reaches the node.
    wait_until("a write is refused for lack of copies", || {
        let refused = briefly(cluster, node, &["put", "new", "1"]);
        assert_ne!(refused.status, 0, "{refused:?}");
        refused.status == 5 && refused.stderr.contains("too few copies")
    });
}

fn min_copies(cluster: &Cluster) -> u32 {
    let status = cluster.node_status(1).unwrap_or_default();
    let floors = status.config.and_then(|config| config.floors);
    floors.map_or(1, |floors| floors.min_copies)
}

#[test]
#[ignore = "slow"]
fn a_lone_head_withholds_its_last_write_until_a_second_member_has_it() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (mut cluster, chain) = start();
    let head = chain[0];
    isolate_head(&cluster, &chain, || {
        briefly(&cluster, head, &["put", "pending", "1"]).ended(6);
    });
    let check = |cluster: &Cluster| {
        assert_refuses_writes(cluster, head);
        run_at(cluster, head, &["get", "old"]).ended(0);
        run_at(cluster, head, &["get", "new"]).ended(3);
        run_at(cluster, head, &["scan", "--prefix", "o"]).ended(0);
        briefly(cluster, head, &["get", "pending"]).ended(5);
        briefly(cluster, head, &["scan", "--prefix", "p"]).ended(5);
        assert_eq!(read_in_batch(cluster, head, "old", "30s"), 0);
        // The batch ends as unknown if the client's timeout precedes the head's refusal.
        let status = read_in_batch(cluster, head, "pending", "2s");
        assert!(matches!(status, 5 | 6), "{status}");
        run_at(cluster, head, &["get", "pending", "--consistency", "stale"]).ended(0);
    };
    check(&cluster);

    // The node knows all that by itself.
    cluster.kill_master(1);
    cluster.kill(head);
    cluster.restart(head);
    wait_until("the head serves reads again", || {
        briefly(&cluster, head, &["get", "old"]).status == 0
    });
    check(&cluster);

    cluster.restart_master(1);
    resume(&cluster, chain[1]);
    wait_for_writes(&cluster);
    assert_eq!(cluster.json(&["get", "pending"])["value"], "1");
}

#[test]
#[ignore = "slow"]
fn the_disk_of_a_lone_head_takes_no_acknowledged_write_with_it() {
    let (mut cluster, chain) = start();
    let head = chain[0];
    isolate_head(&cluster, &chain, || {});
    assert_refuses_writes(&cluster, head);
    cluster.kill(head);
    std::fs::remove_dir_all(&cluster.node(head).dir).expect("the directory is removed");
    cluster.restart(head);
    wait_until("`why` asks for the member that left last", || {
        let why = cluster.run(&["why", "chain/1"]).text();
        why.contains(&format!("node {} was a member of shard 1", chain[1]))
    });
    resume(&cluster, chain[1]);
    let done = recover_as_suggested(&cluster, chain[1]);
    assert!(done.text().contains("catena chain min-copies"), "{done:?}");
    assert_eq!(cluster.json(&["get", "recent"])["value"], "1");
    wait_for_writes(&cluster);
}

#[test]
fn one_command_lowers_the_floor_and_says_what_that_risks() {
    let (cluster, chain) = start();
    let head = chain[0];
    isolate_head(&cluster, &chain, || {
        briefly(&cluster, head, &["put", "pending", "1"]).ended(6);
    });
    let lower = ["chain", "min-copies", "1", "--shard", "1"];
    let unconfirmed = cluster.run(&lower).ended(2);
    assert!(unconfirmed.stderr.contains("one disk"), "{unconfirmed:?}");
    assert_refuses_writes(&cluster, head);
    let lowered = cluster.json(&[&lower[..], &["--yes"]].concat());
    assert_eq!(
        (&lowered["before"], &lowered["in_force"]),
        (&2.into(), &Value::Bool(true))
    );
    run_at(&cluster, head, &["get", "pending"]).ended(0);
    run_at(&cluster, head, &["put", "new", "1"]).ended(0);
    cluster.run(&["chain", "min-copies", "2"]).ended(0);
    assert_refuses_writes(&cluster, head);
    resume(&cluster, chain[1]);

    cluster.run(&["chain", "min-copies", "4"]).ended(1);
    cluster.run(&["chain", "min-copies", "0"]).ended(1);
    cluster
        .run(&["chain", "min-copies", "2", "--shard", "9"])
        .ended(3);
}

#[test]
#[ignore = "slow"]
fn masters_restored_from_an_older_backup_adopt_the_floor_of_the_nodes() {
    let (mut cluster, _) = start();
    assert_eq!(min_copies(&cluster), 2);
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let file = scratch.path().join("backup.json").display().to_string();
    cluster.run(&["backup", "create", &file]).ended(0);
    cluster.run(&["chain", "min-copies", "3"]).ended(0);
    cluster.kill_master(1);
    cluster.wipe_master(1);
    cluster.restart_master_with(1, &["--restore", &file]);
    let ask = ["chain", "min-copies", "3", "--dry-run", "--output", "json"];
    wait_until("the masters have thawed", || cluster.run(&ask).status == 0);
    assert_eq!(cluster.run(&ask).json()["before"], 3);
    assert_eq!(min_copies(&cluster), 3);
}

#[test]
#[ignore = "slow"]
fn a_removal_needs_a_confirmation_while_another_member_may_stop() {
    let (cluster, _) = start();
    cluster.run(&["may-stop", "node/1", "--wait"]).ended(0);
    let refused = cluster.run(&["chain", "remove-member", "1", "2"]).ended(2);
    assert!(refused.stderr.contains("has a permit"), "{refused:?}");
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_two_replicas_has_no_floor() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "2"]);
    cluster.wait_healthy();
    assert_eq!(min_copies(&cluster), 1);
}
