//! A cluster whose only replica is on a disk that a test can fill.

use std::fs::File;
use std::io::Write;

use catena_jepsen::live::disks::{FaultyDisk, SmallDisk, corruption};
use catena_testkit::{require, wait_until};

use super::Cluster;

/// Two log segments, the margin and the reserve.
pub(crate) const DISK_BYTES: u64 = 200 << 20;
/// The reserve of a node with a small state.
const RESERVE_BYTES_MIN: u64 = 12 << 20;

/// Starts two listeners, of which the first has the only replica, on a small disk.
pub(crate) fn on_a_small_disk() -> Option<(Cluster, SmallDisk)> {
    if let Err(error) = FaultyDisk::available() {
        require::skip("fuse", &error);
        return None;
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--masters", "0"]);
    cluster.wait_healthy();
    assert_eq!(cluster.with_role(1, "solo"), 1);
    cluster.kill(1);
    let dir = cluster.node(1).dir.clone();
    let kept = tempfile::tempdir().expect("a temporary directory");
    corruption::copy(&dir, kept.path()).expect("copied");
    let disk = SmallDisk::mount(&dir, DISK_BYTES).expect("mounted");
    corruption::copy(kept.path(), &dir).expect("copied back");
    cluster.restart(1);
    wait_until("the log has a spare", || dir.join("log/spare").exists());
    Some((cluster, disk))
}

/// Fills the small disk, and returns the file that does so.
pub(crate) fn fill(cluster: &Cluster) -> File {
    let mut foreign = File::create(cluster.node(1).dir.join("foreign")).expect("a file");
    // Taking the space that the reserve has lent to a flush could leave no room for markers.
    let reserve = cluster.node(1).dir.join("reserve");
    let has_reserve = || {
        reserve
            .metadata()
            .is_ok_and(|file| file.len() >= RESERVE_BYTES_MIN)
    };
    wait_until("the disk counts as full", || {
        // A reserve that shrinks frees space again.
        while has_reserve() && foreign.write_all(&vec![1; 1 << 20]).is_ok() {}
        cluster.run(&["put", "x", "1"]).stderr.contains("is full")
    });
    foreign
}
