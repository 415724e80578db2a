//! Restoring the control plane from an older backup after all masters and their directories are
//! lost.

use catena_testkit::wait_until;
use serde_json::Value;

use crate::harness::load::Load;
use crate::harness::{self, Cluster};

/// Acknowledged writes to wait for, per writer, before and after each step.
const PROGRESS_WRITES: u64 = 30;

/// Creates and verifies a backup, and returns its path.
fn backup(cluster: &Cluster, dir: &std::path::Path) -> String {
    let file = dir.join("backup.json").display().to_string();
    let made = cluster.json(&["backup", "create", &file]);
    let read = harness::run(&["backup", "verify", &file, "--output", "json"]);
    assert_eq!(
        read.ended(0).json(),
        made,
        "`backup verify` needs no cluster and must match `backup create`"
    );
    assert_eq!(made["cluster_id"], *cluster.ready().cluster_id);
    file
}

/// Kills and wipes every master, and starts new ones from the backup.
fn restore(cluster: &mut Cluster, file: &str) {
    for id in [1, 2, 3] {
        cluster.kill_master(id);
        cluster.wipe_master(id);
    }
    for id in [1, 2, 3] {
        cluster.restart_master_with(id, &["--restore", file]);
    }
}

fn epoch(cluster: &Cluster) -> u64 {
    let status = cluster.status().unwrap_or(Value::Null);
    status["chains"][0]["epoch"].as_u64().unwrap_or(0)
}

#[test]
#[ignore = "slow"]
fn masters_restored_from_an_old_backup_adopt_the_configs_of_the_nodes() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&["--nodes", "4"]);
    cluster.wait_healthy();
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let file = backup(&cluster, scratch.path());
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);

    // Make changes that the backup does not contain: members, epochs and settings.
    let head = cluster.with_role(1, "head").to_string();
    cluster
        .run(&["chain", "remove-member", "1", &head, "--yes"])
        .ended(0);
    cluster.wait_healthy();
    cluster.run(&["settings", "set", "lease_ms=400"]).ended(0);
    let before = epoch(&cluster);
    load.wait_progress(PROGRESS_WRITES);

    restore(&mut cluster, &file);
    load.wait_progress(PROGRESS_WRITES);
    cluster.wait_control_plane();
    wait_until("the masters advance past the newest epoch", || {
        epoch(&cluster) > before + 1
    });
    cluster.wait_healthy();
    let status = cluster.status().expect("the status request succeeds");
    let members = status["chains"][0]["members"].to_string();
    assert!(
        !members.contains(&format!("\"node\":{head},")),
        "a member removed before the restore must stay out: {members}"
    );
    load.wait_progress(PROGRESS_WRITES);

    // The restored masters can reconfigure chains, and the same backup can be restored again.
    let tail = cluster.with_role(1, "tail").to_string();
    cluster
        .run(&["chain", "remove-member", "1", &tail, "--yes"])
        .ended(0);
    cluster.run(&["chain", "add-member", "1", &tail]).ended(0);
    restore(&mut cluster, &file);
    cluster.wait_control_plane();
    cluster.wait_healthy();
    let id = cluster.with_role(1, "middle");
    cluster.kill(id);
    cluster.restart(id);
    cluster.wait_healthy();
    load.wait_progress(PROGRESS_WRITES);
    assert!(load.finish() > 0);
}

#[test]
fn restored_masters_stay_frozen_while_a_member_is_missing_until_thawed() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let file = backup(&cluster, scratch.path());
    let before = epoch(&cluster);
    let tail = cluster.with_role(1, "tail");
    for id in [1, 2, 3] {
        cluster.kill_master(id);
    }
    cluster.kill(tail);
    for id in [1, 2, 3] {
        cluster.wipe_master(id);
        cluster.restart_master_with(id, &["--restore", &file]);
    }
    wait_until("an alarm names the missing node", || {
        let status = cluster.status().unwrap_or(Value::Null);
        let alarms = status["alarms"].to_string();
        // The alarm keeps its first text, which also names the nodes that were slow to subscribe.
        let named = alarms.split_once("until node ").map(|(_, rest)| rest);
        let named = named.and_then(|rest| rest.split_once(" has returned"));
        alarms.contains("master thaw")
            && named.is_some_and(|(nodes, _)| nodes.contains(&tail.to_string()))
    });
    assert_eq!(epoch(&cluster), before, "the epoch must not change");
    let node = cluster.with_role(1, "head").to_string();
    let refused = cluster.run(&["chain", "remove-member", "1", &node, "--yes"]);
    assert_eq!(refused.status, 1, "{refused:?}");
    let unconfirmed = cluster.run(&["master", "thaw"]);
    assert_eq!(
        unconfirmed.status, 2,
        "the thaw was not confirmed: {unconfirmed:?}"
    );
    cluster.run(&["master", "thaw", "--yes"]).ended(0);
    wait_until("the missing member is excluded", || {
        let done = cluster.run(&["put", "k", "v", "--timeout", "2s"]);
        done.status == 0
    });
    cluster.restart(tail);
    cluster.wait_healthy();
}
