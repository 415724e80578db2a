//! `catena serve node` on a disk that fails.

use catena_jepsen::live::disks::{DiskFault, FaultyDisk, corruption};
use catena_testkit::wait_until;

use crate::disks::can_mount;
use crate::harness::Cluster;
use crate::harness::contents::Contents;
use crate::harness::load::Load;

const KEYS: usize = 40;

/// Moves a node's data directory to a faulty disk. Declare the disk after the cluster, so that it
/// is dropped first.
#[track_caller]
pub(crate) fn on_a_faulty_disk(cluster: &mut Cluster, id: u64, seed: u64) -> FaultyDisk {
    cluster.kill(id);
    let dir = cluster.node(id).dir.clone();
    let kept = tempfile::tempdir().expect("a temporary directory");
    corruption::copy(&dir, kept.path()).expect("copied");
    let disk = FaultyDisk::mount(&dir, seed).expect("mounted");
    corruption::copy(kept.path(), &dir).expect("copied back");
    disk.sync_all();
    cluster.restart(id);
    cluster.wait_healthy();
    disk
}

#[test]
#[ignore = "slow"]
fn a_single_node_keeps_every_acknowledged_write_through_power_cuts() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let disk = on_a_faulty_disk(&mut cluster, 1, 7);
    let load = Load::start(&cluster.ready().endpoints);
    for _ in 0..6 {
        load.wait_progress(20);
        cluster.kill(1);
        disk.cut_power();
        disk.restore_power();
        cluster.restart(1);
    }
    load.wait_progress(20);
    assert!(load.finish() > 0);
    let log = cluster.log(1);
    assert!(!log.contains("corrupt"), "{log}");
    drop(disk);
}

#[test]
#[ignore = "slow"]
fn an_inconsistent_state_is_quarantined_and_rebuilt_automatically() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let contents = Contents::write(&cluster, "d/", KEYS);
    let dir = cluster.node(1).dir.clone();
    cluster.kill(1);
    let identity = dir.join("identity.json");
    let mut text = std::fs::read(&identity).expect("an identity");
    text[20] ^= 1;
    std::fs::write(&identity, text).expect("written");
    cluster.restart(1);
    cluster.wait_healthy();
    for seed in 0..3 {
        cluster.kill(1);
        let manifest = dir.join("state/lsm/manifest");
        let mut bytes = std::fs::read(&manifest).expect("a manifest");
        bytes[seed * 5] ^= 1;
        std::fs::write(&manifest, bytes).expect("written");
        cluster.restart(1);
        cluster.wait_healthy();
        contents.check(&cluster);
    }
    let log = cluster.log(1);
    assert!(log.contains("quarantined it; rebuilding"), "{log}");
    let kept = std::fs::read_dir(&dir)
        .expect("a directory")
        .filter(|entry| {
            let name = entry.as_ref().expect("an entry").file_name();
            name.to_string_lossy().contains("lost-")
        });
    assert_eq!(kept.count(), 1, "only the newest quarantined state is kept");
}

#[test]
#[ignore = "slow"]
fn a_failed_sync_exits_with_status_4_and_loses_no_acknowledged_write() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    let tail = cluster.with_role(1, "tail");
    let disk = on_a_faulty_disk(&mut cluster, tail, 8);
    let contents = Contents::write(&cluster, "d/", KEYS);
    disk.set(DiskFault::SyncFails);
    let write = cluster.run(&["put", "x", "y", "--timeout", "1s"]);
    assert_eq!(cluster.wait_exit(tail), Some(4), "{write:?}");
    disk.heal();
    disk.cut_power();
    disk.restore_power();
    cluster.restart(tail);
    cluster.wait_healthy();
    contents.check(&cluster);
    drop(disk);
}

#[test]
fn a_full_disk_refuses_writes_until_space_is_freed() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let disk = on_a_faulty_disk(&mut cluster, 1, 9);
    let contents = Contents::write(&cluster, "d/", KEYS);
    let pid = cluster.pid(1);
    disk.set(DiskFault::Full);
    cluster.wait_logged(1, "writes are refused; reads and deletes continue");
    let put = ["put", "x", "y", "--timeout", "1s"];
    let mut refused = None;
    wait_until("writes are refused", || {
        let write = cluster.run(&put);
        let done = write.status == 0;
        refused = Some(write);
        !done
    });
    let refused = refused.expect("a put was attempted");
    assert!(
        refused.stderr.contains("free space on that node's disk"),
        "{refused:?}"
    );
    contents.check(&cluster);
    disk.heal();
    wait_until("writes are accepted", || cluster.run(&put).status == 0);
    assert_eq!(cluster.pid(1), pid);
    assert!(
        cluster.node_status(1).is_some(),
        "the node must still be running"
    );
    drop(disk);
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_hung_disk_is_excluded_and_rejoins_when_it_recovers() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    let id = cluster.with_role(1, "middle");
    let disk = on_a_faulty_disk(&mut cluster, id, 10);
    let contents = Contents::write(&cluster, "d/", KEYS);
    let is_member = |cluster: &Cluster| {
        let status = cluster.status().unwrap_or_default();
        let members = status["chains"][0]["members"].as_array().cloned();
        members.is_none_or(|members| members.iter().any(|m| m["node"] == id))
    };
    disk.set(DiskFault::WritesHang);
    // A hung disk is detected only when a write needs it.
    cluster.run(&["put", "x", "y", "--timeout", "1s"]);
    wait_until("the node is excluded", || !is_member(&cluster));
    cluster.run(&["put", "x", "z"]).ended(0);
    disk.heal();
    wait_until("the node is a member again", || is_member(&cluster));
    cluster.wait_healthy();
    contents.check(&cluster);
    drop(disk);
}
