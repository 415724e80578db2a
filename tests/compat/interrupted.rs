//! Migrations that a kill, a power cut or a full disk interrupts. They need root and `/dev/fuse`.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use catena_chainnode::engine::open::open;
use catena_chainnode::engine::{EngineError, EngineKind, EngineOptions};
use catena_jepsen::live::disks::{DiskFault, DiskImage, FaultyDisk};
use catena_testkit::require;

use crate::compat::{describe, fixture};

const KINDS: [EngineKind; 2] = [EngineKind::Sled, EngineKind::Fjall];
/// The number of crashes per engine.
const SEEDS: u64 = 8;

/// Returns a disk with the engine's state of catena 0.2, or `None` if this machine has no FUSE.
fn disk_with_old_state(kind: EngineKind) -> Option<DiskImage> {
    let available = FaultyDisk::available();
    available.map_err(|why| require::skip("fuse", &why)).ok()?;
    let node = fixture::unpack(&format!("node-{kind}"));
    let dir = tempfile::tempdir().expect("a directory");
    let disk = FaultyDisk::mount(dir.path(), 0).expect("a disk");
    let mut copy = Command::new("cp");
    copy.arg("-r")
        .arg(node.path().join("state"))
        .arg(dir.path());
    assert!(copy.status().expect("cp runs").success());
    disk.sync_all();
    Some(disk.image())
}

fn migrate(kind: EngineKind, dir: &Path) -> Result<(), EngineError> {
    open(kind, &dir.join("state"), EngineOptions::default()).map(drop)
}

fn is_intact(kind: EngineKind, dir: &Path) -> bool {
    describe::state(kind, &dir.join("state")) == fixture::text(&format!("node-{kind}.flushed.txt"))
}

#[test]
#[ignore = "slow"]
fn a_migration_is_repeated_after_a_crash_at_any_moment() {
    for kind in KINDS {
        let Some(old) = disk_with_old_state(kind) else {
            return;
        };
        for seed in 0..SEEDS {
            let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
            let [before, after] = dirs.each_ref().map(|dir| dir.path());
            let disk = old.clone().mount_after_kill(before, seed).expect("a disk");
            disk.allow_caching();
            disk.start_sampling(seed);
            migrate(kind, before).expect("a migration");
            let image = disk.take_sample().expect("the migration writes");
            let crashed = match seed % 2 {
                0 => image.mount_after_kill(after, seed),
                _ => image.mount_after_cut(after, seed),
            };
            let crashed = crashed.expect("a disk");
            crashed.allow_caching();
            assert!(is_intact(kind, after), "{kind}, seed {seed}");
        }
    }
}

#[test]
fn a_migration_is_repeated_after_the_disk_was_full() {
    for kind in KINDS {
        let Some(old) = disk_with_old_state(kind) else {
            return;
        };
        let dir = tempfile::tempdir().expect("a directory");
        let disk = old.mount_after_kill(dir.path(), 0).expect("a disk");
        disk.set(DiskFault::Full);
        let mut filler = std::fs::File::create(dir.path().join("filler")).expect("a file");
        while filler.write_all(&[0; 4096]).is_ok() {}
        // Each attempt gets one step further.
        for free_blocks in 0..4 {
            let migrated = migrate(kind, dir.path());
            let is_full = matches!(migrated, Err(EngineError::Full { .. }));
            assert!(is_full, "{kind}, {free_blocks} blocks: {migrated:?}");
            let bytes = filler.metadata().expect("the file size").len();
            filler.set_len(bytes - 4096).expect("a shorter file");
        }
        disk.heal();
        assert!(is_intact(kind, dir.path()), "{kind}");
    }
}
