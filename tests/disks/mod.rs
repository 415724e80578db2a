//! Disk faults, injected under real processes and under the storage code itself.
//!
//! - `mounted`: the behavior of the faulty disk itself;
//! - `engines`: a power cut while a storage engine creates its directory, and a full disk while it
//!   rewrites its tables;
//! - `full_member`: the control plane and a member whose disk fills up;
//! - `full_shard`: transactions across shards, one of which has a full disk;
//! - `hung_store`: a snapshot store on a mount that hangs;
//! - `logs`: durability of the node's log across power cuts;
//! - `full`: nodes on small file systems that fill up;
//! - `nodes`: `catena serve node` on a faulty disk;
//! - `slow`: detection of a member with a slow disk.
//!
//! The tests need root and `/dev/fuse` (`CATENA_REQUIRE=fuse`). Seeds are fixed, and each failure
//! names its seed.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests use files, threads and processes"
)]

mod engines;
mod full;
mod full_member;
mod full_shard;
mod hung_store;
mod logs;
mod mounted;
mod nodes;
mod slow;

use catena_jepsen::live::disks::FaultyDisk;
use catena_testkit::require;

/// Returns true if this machine can mount a faulty disk, and reports a skipped test otherwise.
fn can_mount() -> bool {
    match FaultyDisk::available() {
        Ok(()) => true,
        Err(error) => {
            require::skip("fuse", &error);
            false
        }
    }
}

/// Mounts an empty faulty disk on a temporary directory. The directory comes first in the tuple, so
/// that its binding is dropped last.
#[track_caller]
fn mount_disk(seed: u64) -> (tempfile::TempDir, FaultyDisk) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = FaultyDisk::mount(dir.path(), seed).expect("mounted");
    (dir, disk)
}

/// Mounts a copy of `disk` as a power cut would leave it, on a new temporary directory.
#[track_caller]
fn mount_after_power_cut(disk: &FaultyDisk, seed: u64) -> (tempfile::TempDir, FaultyDisk) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let copy = disk.copy_after_cut(dir.path(), seed).expect("mounted");
    (dir, copy)
}
