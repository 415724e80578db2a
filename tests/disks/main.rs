//! Disks that fail, for real processes and for the very code that writes to them.
//!
//! - `mounted`: the faulty disk itself, as programs see it;
//! - `engines`: a power cut while a storage engine creates its directory;
//! - `full_member`: the control plane and a member whose disk fills up;
//! - `hung_store`: a snapshot store on a mount that hangs;
//! - `logs`: what a power cut leaves of the node's log;
//! - `full`: nodes on small file systems that fill up;
//! - `nodes`: `catena serve node` on such a disk.
//!
//! Each test needs root and `/dev/fuse` (`CATENA_REQUIRE=fuse`). Seeds are fixed, and named in each failure.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests use files, threads and processes"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod engines;
mod full;
mod full_member;
mod hung_store;
mod logs;
mod mounted;
mod nodes;
mod slow;

use catena_jepsen::live::disks::FaultyDisk;
use harness::require;

/// Whether this machine can mount a faulty disk; says so if not.
fn can_mount() -> bool {
    match FaultyDisk::available() {
        Ok(()) => true,
        Err(why) => {
            require::skip("fuse", &why);
            false
        }
    }
}

/// An empty disk, and the temporary folder that it is mounted on: named first, so that it is dropped last.
#[track_caller]
fn a_disk(seed: u64) -> (tempfile::TempDir, FaultyDisk) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let disk = FaultyDisk::mount(dir.path(), seed).expect("mounted");
    (dir, disk)
}

/// What is left of a disk after a power cut, on a folder of its own.
#[track_caller]
fn a_cut_copy(disk: &FaultyDisk, seed: u64) -> (tempfile::TempDir, FaultyDisk) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let copy = disk.copy_after_cut(dir.path(), seed).expect("mounted");
    (dir, copy)
}
