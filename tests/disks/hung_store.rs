//! A `file://` snapshot store on a mount that hangs.

use catena_jepsen::live::disks::DiskFault;
use catena_testkit::{http, wait_until};

use crate::disks::{can_mount, mount_disk};
use crate::harness::Cluster;

#[test]
#[ignore = "slow"]
fn daemons_start_serve_and_stop_while_the_snapshot_store_hangs() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let (dir, disk) = mount_disk(11);
    disk.set(DiskFault::Hangs);
    let url = format!("file://{}/store", dir.path().display());
    let store = [("--snapshot-store", &*url)];
    cluster.kill_master(1);
    cluster.kill(1);
    // Without a config, the node tries the store before the master.
    std::fs::remove_dir_all(cluster.node(1).dir.join("config")).expect("the node's configs");
    cluster.restart_master_with_env(1, &store, &[]);
    cluster.restart_changed(1, &store);
    wait_until("calls hang", || disk.blocked_calls() > 0);
    cluster.wait_logged(1, "cannot read the first config from the snapshot store");
    cluster.wait_healthy();
    cluster.wait_control_plane();
    cluster.json(&["put", "k", "v"]);
    for http in [&cluster.node(1).http, &cluster.master(1).http] {
        assert_eq!(http::get(http, "/livez").status, 200);
    }

    // The kernel keeps a process until its FUSE requests end, so only the main thread's exit shows.
    let pid = cluster.pid(1);
    crate::harness::signal(pid, rustix::process::Signal::TERM);
    wait_until("the node exits", || !crate::harness::is_alive(pid));
    disk.heal();
    assert_eq!(cluster.wait_exit(1), Some(0));
}
