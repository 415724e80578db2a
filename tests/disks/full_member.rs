//! The control plane and a member whose disk fills up: alarms, `status`, `why` and replacement.

use std::path::{Path, PathBuf};

use catena_client::{Batch, Reserve, ScanRange, use_reserve};
use catena_jepsen::live::disks::{SmallDisk, corruption};
use catena_testkit::wait_until;
use serde_json::Value;

use crate::disks::can_mount;
use crate::harness::Cluster;
use crate::harness::contents::Contents;

const DISK_BYTES: u64 = 400 << 20;
/// Below the warning threshold of such a disk, and above the reserve.
const LOW_BYTES: u64 = 70 << 20;
/// Below the reserve.
const FULL_BYTES: u64 = 8 << 20;

/// Moves the data directory of a node to a small file system.
fn on_a_small_disk(cluster: &mut Cluster, id: u64) -> SmallDisk {
    cluster.kill(id);
    let dir = cluster.node(id).dir.clone();
    let kept = tempfile::tempdir().expect("a temporary directory");
    corruption::copy(&dir, kept.path()).expect("copied");
    let disk = SmallDisk::mount(&dir, DISK_BYTES).expect("mounted");
    corruption::copy(kept.path(), &dir).expect("copied back");
    cluster.restart(id);
    cluster.wait_healthy();
    disk
}

/// Grows a foreign file until `free_bytes` are left on its file system. Returns the file.
fn fill(dir: &Path, free_bytes: u64) -> PathBuf {
    let path = dir.join("foreign");
    let mut options = std::fs::File::options();
    let file = options
        .create(true)
        .append(true)
        .open(&path)
        .expect("a file");
    let disk = rustix::fs::statvfs(dir).expect("a file system");
    let more = (disk.f_bavail * disk.f_frsize).saturating_sub(free_bytes);
    let len = file.metadata().expect("a length").len() + more;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len).expect("allocated");
    path
}

/// Waits for a status that lists the alarm `name` about `node`, and returns it.
#[track_caller]
fn wait_alarm(cluster: &Cluster, name: &str, node: u64) -> Value {
    let mut status = Value::Null;
    wait_until(&format!("node {node} raises {name}"), || {
        status = cluster.status().unwrap_or_default();
        let mut alarms = status["alarms"].as_array().into_iter().flatten();
        let names = |alarm: &Value| {
            alarm["detail"]
                .to_string()
                .contains(&format!("node {node}"))
        };
        alarms.any(|alarm| alarm["name"] == name && names(alarm))
    });
    status
}

#[test]
fn a_full_head_is_reported_without_masters_and_replaced_with_them() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4"]);
    cluster.wait_healthy();
    let head = cluster.with_role(1, "head");
    // Without a master the node keeps its position over the restart.
    cluster.kill_master(1);
    let disk = on_a_small_disk(&mut cluster, head);
    let dir = cluster.node(head).dir.clone();
    let contents = Contents::write(&cluster, "d/", 40);

    fill(&dir, LOW_BYTES);
    let status = wait_alarm(&cluster, "DISK_LOW", head);
    assert_eq!(status["chains"][0]["state"], "healthy", "{status:#}");
    cluster.run(&["put", "x", "1"]).ended(0);

    let foreign = fill(&dir, FULL_BYTES);
    let status = wait_alarm(&cluster, "DISK_FULL", head);
    assert_eq!(status["chains"][0]["state"], "degraded", "{status:#}");
    let text = cluster.run(&["status"]).text();
    let why = format!("writes are refused: the disk is full on node {head}");
    assert!(text.contains(&why), "{text}");

    cluster.restart_master(1);
    wait_until("writes are accepted again", || {
        cluster.run(&["put", "x", "2", "--timeout", "1s"]).status == 0
    });
    cluster.wait_healthy();
    assert_ne!(cluster.with_role(1, "head"), head);
    let why = cluster.json(&["why", &format!("node/{head}")]);
    assert!(why["blocked_by"].to_string().contains("is full"), "{why}");
    contents.check(&cluster);

    std::fs::remove_file(foreign).expect("removed");
    wait_until("the alarms clear", || {
        let status = cluster.status().unwrap_or_default();
        status["alarms"].as_array().is_some_and(Vec::is_empty)
    });
    drop(disk);
}

#[test]
#[ignore = "slow"]
fn a_full_disk_admits_evictions_and_the_steps_of_workers() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let _disk = on_a_small_disk(&mut cluster, 1);
    let (runtime, client) = cluster.patient_client();
    let run = |batch| runtime.block_on(client.batch(batch));
    let job = || vec![1; 100_000];
    for key in (0..30)
        .map(|no| format!("c/{no}"))
        .chain(["waiting".into()])
    {
        run(Batch::new().put(key, job())).expect("written");
    }
    fill(&cluster.node(1).dir, FULL_BYTES);
    let step = || Batch::new().delete("waiting").put("active", job());
    wait_until("the disk is full", || {
        run(Batch::new().put("x", "")).is_err()
    });
    run(step()).expect_err("it is not declared");
    wait_until("the job moves", || {
        run(use_reserve(step(), Reserve::Freeing)).is_ok()
    });
    cluster.set_quota("c/ --bytes 1MiB --evict lru");
    wait_until("the oldest key is evicted", || {
        // A get would count as a use.
        let mut scan = client.scan(ScanRange::prefix("c/0"));
        matches!(runtime.block_on(scan.next()), Ok(None))
    });
}
