//! Membership changes of the masters in a running cluster: adding, removing and replacing masters,
//! and refusing one that has lost its votes.

use catena_testkit::{ports, wait_until};

use crate::harness::daemon::Daemon;
use crate::harness::load::Load;
use crate::harness::{Cluster, catena, recorded_command};

/// Acknowledged writes to wait for, per writer, before and after each step.
const PROGRESS_WRITES: u64 = 30;

#[test]
#[ignore = "slow"]
fn all_masters_are_replaced_under_load_and_nodes_find_the_new_ones() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    // The first master is dead when it is replaced; the others are removed while they run.
    cluster.kill_master(1);
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        cluster.join_master(new);
        let (id, addr) = (new.to_string(), cluster.master(new).addr.clone());
        let planned = cluster.run(&["master", "add", &id, &addr, "--dry-run"]);
        if planned.status == 0 {
            assert!(
                !cluster.master_ids().contains(&new),
                "a dry run must not add the master"
            );
        }
        // The process may still be starting.
        wait_until("the new master is added", || {
            cluster.run(&["master", "add", &id, &addr]).status == 0
        });
        assert!(cluster.master_ids().contains(&new));
        let removed = cluster.run(&["master", "remove", &old.to_string(), "--yes"]);
        removed.ended(0);
        assert!(!cluster.master_ids().contains(&old));
        if old != 1 {
            cluster.kill_master(old);
        }
        load.wait_progress(PROGRESS_WRITES);
    }
    cluster.wait_control_plane();
    assert_eq!(cluster.master_ids(), [4, 5, 6]);

    // A node whose command line names only removed masters still finds the new ones.
    let id = cluster.with_role(1, "middle");
    cluster.kill(id);
    cluster.restart(id);
    cluster.wait_healthy();
    let node = id.to_string();
    cluster
        .run(&["chain", "remove-member", "1", &node, "--yes"])
        .ended(0);
    cluster.run(&["chain", "add-member", "1", &node]).ended(0);
    load.wait_progress(PROGRESS_WRITES);

    let leader = cluster.leader();
    let next = if leader == 4 { 5 } else { 4 };
    cluster
        .run(&["master", "transfer", &next.to_string()])
        .ended(0);
    assert_eq!(cluster.leader(), next);
    load.wait_progress(PROGRESS_WRITES);
    assert!(load.finish() > 0);
}

#[test]
fn a_master_with_a_wiped_directory_cannot_vote_until_it_is_added_again() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    // Master 1 is first in the list, so it is the one that would bootstrap a new cluster.
    cluster.kill_master(1);
    cluster.wipe_master(1);
    for (arg, status) in [(None, 2), (Some("--join"), 3), (Some("--bootstrap"), 3)] {
        let args: Vec<&str> = arg.into_iter().collect();
        cluster.restart_master_with(1, &args);
        assert_eq!(cluster.wait_master_exit(1), Some(status), "{args:?}");
    }
    let log = std::fs::read_to_string(cluster.master(1).dir.with_extension("log"));
    let log = log.expect("the master's log");
    assert!(
        log.contains("catena master remove 1"),
        "the log must name the fix: {log}"
    );
    cluster.run(&["put", "k", "v"]).ended(0);

    // With master 1 lost and master 2 down, no majority is left to remove another master.
    cluster.kill_master(2);
    let refused = cluster.run(&["master", "remove", "3", "--yes", "--timeout", "3s"]);
    assert!(matches!(refused.status, 1 | 5), "{refused:?}");
    cluster.restart_master(2);
    wait_until("the restored majority removes the lost master", || {
        let removed = cluster.run(&["master", "remove", "1", "--yes"]);
        // An earlier attempt may have been committed although it timed out.
        removed.status == 0 || cluster.master_ids() == [2, 3]
    });
    cluster.restart_master_with(1, &["--join"]);
    let addr = cluster.master(1).addr.clone();
    wait_until("master 1 is added again", || {
        cluster.run(&["master", "add", "1", &addr]).status == 0
    });
    cluster.wait_control_plane();
    assert_eq!(cluster.master_ids(), [1, 2, 3]);
}

#[test]
fn with_auto_join_a_majority_replaces_a_wiped_master_and_a_minority_does_not() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    for id in 1..=3 {
        cluster.kill_master(id);
    }
    cluster.wipe_master(1);
    cluster.restart_master_with(1, &["--auto-join", "--bootstrap"]);
    cluster.restart_master_with(2, &["--auto-join"]);
    let log = cluster.master(1).dir.with_extension("log");
    wait_until("master 1 waits instead of exiting", || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains("waits to be added"))
    });
    // Masters 1 and 2 respond, but the new master 1 has no vote to make a majority with.
    let paused = cluster.run(&["controller", "pause", "placement", "--timeout", "3s"]);
    // The outcome is unknown if the timeout ends during an attempt instead of between two.
    assert!([5, 6].contains(&paused.status), "{paused:?}");
    let health = |cluster: &Cluster| cluster.run(&["health", &cluster.master(1).http]);
    assert!(health(&cluster).ended(1).stderr.contains("no leader"));

    cluster.restart_master_with(3, &["--auto-join"]);
    wait_until("master 1 is ready", || health(&cluster).status == 0);
    wait_until("the event is recorded", || {
        cluster.run(&["events"]).text().contains("replace-master")
    });
    // Now it votes: without master 3, it and master 2 commit a change.
    cluster.kill_master(3);
    wait_until("masters 1 and 2 are a majority", || {
        cluster.run(&["controller", "pause", "placement"]).status == 0
    });
}

#[test]
fn with_auto_join_a_running_master_is_not_replaced_by_another_with_its_id() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    for id in 1..=3 {
        cluster.kill_master(id);
        cluster.restart_master_with(id, &["--auto-join"]);
    }
    cluster.wait_control_plane();
    let scratch = tempfile::tempdir().expect("a directory");
    let (addr, http) = (ports::free().to_string(), ports::free().to_string());
    let dir = scratch.path().join("second").display().to_string();
    let changes = [("--dir", &*dir), ("--listen", &addr), ("--http", &http)];
    let mut second = recorded_command(cluster.master(2), &changes);
    second.args(["--auto-join", "--advertise", &addr]);
    let _second = Daemon::start(&mut second, scratch.path().join("log"));
    let refusal = format!("master 2 is running at {}", cluster.master(2).addr);
    wait_until("the leader refuses the second master 2", || {
        let logs = (1..=3).map(|id| cluster.master(id).dir.with_extension("log"));
        let mut logs = logs.flat_map(std::fs::read_to_string);
        logs.any(|log| log.contains(&refusal))
    });
    assert!(!cluster.run(&["master", "list"]).text().contains(&addr));
}

#[test]
fn a_removed_master_stays_out_in_its_pod_and_joins_again_in_a_new_one() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let in_pod = |uid| ["--auto-join", "--pod-uid", uid];
    for id in 1..=3 {
        cluster.kill_master(id);
        cluster.restart_master_with(id, &in_pod("first"));
    }
    cluster.wait_control_plane();
    let dir = cluster.master(3).dir.clone();
    wait_until("master 3 records its pod", || dir.join("pod").exists());
    cluster.kill_master(3);
    wait_until("master 3 is removed", || {
        let removed = cluster.run(&["master", "remove", "3", "--yes"]);
        removed.status == 0 || cluster.master_ids() == [1, 2]
    });
    cluster.restart_master_with(3, &in_pod("first"));
    assert_eq!(cluster.wait_master_exit(3), Some(3));

    std::fs::write(dir.join("deny.txt"), "user/app\n").expect("written");
    cluster.restart_master_with(3, &in_pod("second"));
    wait_until("master 3 is ready", || {
        cluster.run(&["health", &cluster.master(3).http]).status == 0
    });
    assert_eq!(cluster.master_ids(), [1, 2, 3]);
    assert!(dir.join("deny.txt").exists());
    assert!(dir.join("removed/log").exists());
}

#[test]
fn a_restarted_master_is_not_ready_on_the_strength_of_its_stored_leader() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_control_plane();
    let follower = cluster.leader() % 3 + 1;
    cluster.kill_master(follower);
    for id in (1..=3).filter(|id| *id != follower) {
        cluster.kill_master(id);
    }
    cluster.restart_master_with(follower, &["--election-timeout", "5s"]);
    wait_until("the master reports that it has no leader", || {
        let probe = cluster.run(&["health", &cluster.master(follower).http]);
        probe.ended(1).stderr.contains("no leader")
    });
}

#[test]
fn a_master_that_starts_over_creates_no_second_cluster() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, log) = (scratch.path().join("master"), scratch.path().join("log"));
    std::fs::create_dir_all(dir.join("removed.tmp")).expect("created");
    let (addr, http) = (ports::free().to_string(), ports::free().to_string());
    let mut command = catena();
    command.args(["serve", "master", "--bootstrap", "--auto-join"]);
    command.args(["--master-id", "1", "--cluster-id", &"1".repeat(32)]);
    command.args(["--masters", &addr, "--listen", &addr, "--http", &http]);
    let _master = Daemon::start(command.arg("--dir").arg(dir), log.clone());
    wait_until("the only listed master waits to be added", || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains("finds no cluster to join"))
    });
}
