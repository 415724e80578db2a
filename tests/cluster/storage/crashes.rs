//! Nodes are killed under load, one at a time and all at once. The chain recovers automatically, no
//! acknowledged write is lost, and no write is applied twice.

use catena_jepsen::live::disks::corruption;
use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::contents::Contents;
use crate::harness::load::Load;

/// Acknowledged writes to wait for, per writer, before and after each crash.
const PROGRESS_WRITES: u64 = 30;

/// Waits until the chain is healthy and every writer makes progress.
#[track_caller]
fn wait_recovered(cluster: &Cluster, load: &Load) {
    cluster.wait_healthy();
    load.wait_progress(PROGRESS_WRITES);
}

#[test]
fn killing_each_role_under_load_loses_and_duplicates_no_write() {
    let mut cluster = Cluster::start(&[]);
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    for role in ["head", "middle", "tail"] {
        let id = cluster.with_role(1, role);
        cluster.kill(id);
        cluster.restart(id);
        wait_recovered(&cluster, &load);
    }
    assert!(load.finish() > 0);
}

#[test]
#[ignore = "slow"]
fn all_nodes_crash_under_load_and_restart_in_every_order() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    cluster.json(&["put", "life/short", "v", "--ttl", "2s"]);
    cluster.json(&["put", "life/long", "v", "--ttl", "1h"]);
    let orders = [
        [1, 2, 3],
        [1, 3, 2],
        [2, 1, 3],
        [2, 3, 1],
        [3, 1, 2],
        [3, 2, 1],
    ];
    for order in orders {
        cluster.kill_all();
        for id in order {
            cluster.restart(id);
            cluster.wait_listening(id);
        }
        wait_recovered(&cluster, &load);
    }
    assert!(load.finish() > 0);
    // Log time resumes after the crashes: the short TTL expires, and the long one survives.
    wait_until("the short TTL expires", || {
        cluster.run(&["get", "life/short"]).status == 3
    });
    cluster.run(&["get", "life/long"]).ended(0);
}

#[test]
#[ignore = "slow"]
fn a_head_with_a_rolled_back_disk_adopts_the_acknowledged_writes() {
    // Members flush every few seconds. One that has flushed the writes knows that they are
    // committed, and fences the chain instead (L2).
    assert!((0..5).any(|_| rolled_back_head_adopts_writes()));
}

/// Rolls the head's disk back during a crash of all members. Returns true if the chain serves all
/// writes again, and false if it is fenced.
fn rolled_back_head_adopts_writes() -> bool {
    let mut cluster = Cluster::start(&[]);
    let head = cluster.with_role(1, "head");
    let dir = cluster.node(head).dir.clone();
    let old = tempfile::tempdir().expect("a temporary directory");
    let restart_all = |cluster: &mut Cluster| (1..=3).for_each(|id| cluster.restart(id));
    cluster.kill_all();
    corruption::copy(&dir, old.path()).expect("copied");
    restart_all(&mut cluster);
    let contents = Contents::write(&cluster, "k/", 10);
    cluster.kill_all();
    std::fs::remove_dir_all(&dir).expect("removed");
    std::fs::create_dir(&dir).expect("created");
    corruption::copy(old.path(), &dir).expect("copied back");
    restart_all(&mut cluster);
    let is_fenced = || (1..=3).any(|id| cluster.log(id).contains("fenced"));
    wait_until("the chain takes writes or is fenced", || {
        is_fenced() || cluster.run(&["put", "new", "v"]).status == 0
    });
    if is_fenced() {
        return false;
    }
    contents.check(&cluster);
    assert!(cluster.log(head).contains("adopted the records"));
    true
}
