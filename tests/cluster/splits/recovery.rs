//! Recoveries, rebuilds and forced thaws after splits, by the commands that Catena advises.

use catena_testkit::wait_until;

use super::{empty_store, move_member, retry, run, start_placed};
use crate::harness::Cluster;

fn get(cluster: &Cluster, key: &str) -> String {
    run(cluster, &format!("get {key}")).trim().to_owned()
}

fn has_replica(cluster: &Cluster, node: u64, shard: u64) -> bool {
    let status = cluster.node_status(node);
    status.is_none_or(|status| {
        status.replicas.iter().any(|r| {
            r.chain
                .as_ref()
                .is_some_and(|chain| chain.shard_id == shard)
        })
    })
}

/// Waits until `why` advises the recovery of `shard` on `node`, and runs it. Returns both outputs.
#[track_caller]
fn recover_as_advised(cluster: &Cluster, shard: u64, node: u64) -> String {
    let (command, mut why) = (format!("chain recover {shard} {node}"), String::new());
    wait_until(&format!("`why` advises `{command}`"), || {
        why = cluster.run(&["why", &format!("chain/{shard}")]).text();
        why.contains(&format!("`catena {command}"))
    });
    why + &run(cluster, &format!("{command} --yes --wait-timeout 30s"))
}

#[test]
#[ignore = "slow"]
fn a_child_is_recovered_from_a_node_that_missed_its_split_and_the_parent_loses_nothing() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = start_placed("3", "1");
    run(&cluster, "put x old");
    let stale = cluster.with_role(1, "solo");
    let (lower, upper) = (stale % 3 + 1, (stale + 1) % 3 + 1);
    run(&cluster, &format!("chain add-member 1 {lower}"));
    cluster.kill(stale);
    for command in [
        "put a new",
        "put x new",
        "chain split 1 --at t",
        "chain split 1 --at m",
    ] {
        retry(&cluster, command);
    }
    for shard in [2, 3] {
        move_member(&cluster, shard, lower, upper);
    }
    wait_until("the moved replicas are deleted", || {
        [2, 3]
            .iter()
            .all(|shard| !has_replica(&cluster, lower, *shard))
    });
    cluster.kill(upper);
    cluster.restart(stale);

    // The recovery of the lower child must leave the rows of the upper one.
    for shard in [3, 2] {
        let printed = recover_as_advised(&cluster, shard, stale);
        assert!(
            !printed.contains("EMPTY") && !printed.contains("--yes"),
            "{printed}"
        );
    }
    assert_eq!([get(&cluster, "a"), get(&cluster, "x")], ["new", "old"]);
    run(&cluster, "put p 1");
    run(&cluster, &format!("chain add-member 1 {stale}"));
    cluster.restart(upper);
    run(&cluster, &format!("chain add-member 2 {upper}"));
    cluster.wait_healthy();
    assert_eq!(get(&cluster, "x"), "old");
}

#[test]
#[ignore = "slow"]
fn a_node_rebuilds_its_state_from_the_log_after_many_splits() {
    let mut cluster = start_placed("1", "1");
    let key = |no: u64| format!("k{no:02}");
    for no in 0..=24 {
        run(&cluster, &format!("put {} before", key(no)));
    }
    // Shard 1 is split 20 times, and its first child in a line of descendants.
    let flat = (1..=20).rev().map(|no| (1, no));
    for (shard, no) in flat.chain([(2, 21), (22, 22), (23, 23)]) {
        if no == 2 {
            // The engine flushes the earlier splits, so that they may leave the metadata.
            cluster.stop_node(1);
            cluster.restart(1);
        }
        retry(&cluster, &format!("chain split {shard} --at {}", key(no)));
        run(&cluster, &format!("put {}/after x", key(no)));
    }
    let rows = run(&cluster, "scan --output json");
    cluster.stop_node(1);
    std::fs::remove_dir_all(cluster.node(1).dir.join("state")).unwrap();
    cluster.restart(1);
    cluster.wait_healthy();
    assert_eq!(run(&cluster, "scan --output json"), rows);
}

/// Returns a cluster whose masters have thawed without a split and without the only member, which
/// has completed it, together with that node and the spare.
fn thawed_without_a_split() -> (Cluster, u64, u64) {
    let mut cluster = start_placed("2", "1");
    let member = cluster.with_role(1, "solo");
    let spare = 3 - member;
    retry(&cluster, "chain split 1 --at m --dry-run");
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("masters.json").display().to_string();
    run(&cluster, &format!("backup create {file}"));
    cluster.kill(spare);
    for command in [
        "put a 1",
        "chain split 1 --at m",
        "chain split 2 --at t",
        "put p 1",
        "put x 1",
    ] {
        retry(&cluster, command);
    }
    cluster.kill_master(1);
    cluster.stop_node(member);
    cluster.wipe_master(1);
    empty_store(&cluster);
    cluster.restart_master_with(1, &["--restore", &file]);
    cluster.restart(spare);
    retry(&cluster, "master thaw --yes");
    wait_until("the masters have thawed", || {
        cluster
            .run(&["why", "chain/1"])
            .text()
            .contains("chain recover")
    });
    (cluster, member, spare)
}

#[test]
#[ignore = "slow"]
fn a_recovery_adopts_the_splits_that_a_forced_thaw_has_lost() {
    let (mut cluster, member, _) = thawed_without_a_split();
    cluster.restart(member);
    let printed = recover_as_advised(&cluster, 1, member);
    assert!(!printed.contains("EMPTY"), "{printed}");
    for key in ["a", "p", "x"] {
        retry(&cluster, &format!("incr {key}"));
        assert_eq!(get(&cluster, key), "2");
    }
    cluster.wait_healthy();
}

#[test]
#[ignore = "slow"]
fn the_children_of_lost_splits_give_way_when_their_node_rejoins() {
    let (mut cluster, member, spare) = thawed_without_a_split();
    recover_as_advised(&cluster, 1, spare);
    run(&cluster, "put y 1");
    cluster.restart(member);
    move_member(&cluster, 1, spare, member);
    retry(&cluster, "chain split 1 --at m");
    run(&cluster, "put z 1");
    for _ in 0..2 {
        let rows = cluster.run(&["scan", "--output", "json"]).ended(0).lines();
        let keys: Vec<_> = rows.iter().filter_map(|row| row["key"].as_str()).collect();
        assert_eq!(keys, ["y", "z"]);
        cluster.kill(member);
        cluster.restart(member);
        cluster.wait_healthy();
    }
}
