//! Durability of a node's log across power cuts and failed fsyncs.

use std::path::Path;

use bytes::Bytes;
use catena_jepsen::live::disks::DiskFault;
use catena_proto::ids::{Epoch, Incarnation, Origin, Seq, ShardId};
use catena_wal::{Entry, Log, LogError, LogOptions, RealDisk};

use crate::disks::{can_mount, mount_after_power_cut, mount_disk};

const SHARD: ShardId = ShardId::new(1);
/// Small sizes, so that segments are created and trimmed during the test.
const OPTIONS: LogOptions = LogOptions {
    log_id: 7,
    segment_bytes: 64 << 10,
    retained_bytes: 128 << 10,
};
const CUTS: u64 = 40;

fn open(dir: &Path) -> Log<RealDisk> {
    let disk = RealDisk::open(&dir.join("log")).expect("a directory");
    let (log, recovered) = Log::open(disk, OPTIONS).expect("the log opens");
    let damage = recovered.shards.get(&SHARD).and_then(|s| s.damage.clone());
    assert_eq!((damage, recovered.hole), (None, None));
    log
}

fn group(seq: u64) -> Entry {
    Entry::Group {
        shard: SHARD,
        origin: Origin {
            epoch: Epoch::new(1),
            incarnation: Incarnation::new(9),
        },
        first: Seq::new(seq),
        last: Seq::new(seq),
        records: Bytes::from(vec![seq as u8; 300 + 1000 * (seq as usize % 3)]),
    }
}

/// Reads and verifies all records, and returns the last sequence number.
fn end(log: &Log<RealDisk>) -> u64 {
    let Some((start, end)) = log.range(SHARD) else {
        return 0;
    };
    let groups = log.read(SHARD, start, usize::MAX).expect("readable");
    let mut next = start.get() + 1;
    for group in groups {
        assert_eq!(group.first.get(), next);
        assert!(group.records.iter().all(|byte| *byte == next as u8));
        next += 1;
    }
    assert_eq!(next, end.get() + 1);
    end.get()
}

#[test]
fn synced_records_survive_power_cuts() {
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(1);
    let mut log = open(dir.path());
    let (mut seq, mut synced) = (0, 0);
    for cut in 0..CUTS {
        let groups: Vec<_> = (seq + 1..=seq + 1 + cut % 9).map(group).collect();
        seq += groups.len() as u64;
        log.append(&groups).expect("appended");
        if cut % 3 != 0 {
            log.sync().expect("synced");
            synced = seq;
        }
        if cut % 5 == 4 {
            log.trim(|_| Seq::new(synced)).expect("trimmed");
        }
        let (copy_dir, copy) = mount_after_power_cut(&disk, cut);
        let found = end(&open(copy_dir.path()));
        assert!((synced..=seq).contains(&found), "cut {cut}: {found}");
        // Records found by recovery also survive the next power cut (L5).
        let (again_dir, _again) = mount_after_power_cut(&copy, cut);
        assert_eq!(end(&open(again_dir.path())), found, "cut {cut}");
    }
}

#[test]
fn recovery_makes_records_left_in_the_page_cache_by_a_failed_sync_durable() {
    if !can_mount() {
        return;
    }
    let (dir, disk) = mount_disk(2);
    let mut log = open(dir.path());
    log.append(&[group(1)]).expect("appended");
    log.sync().expect("synced");
    log.append(&[group(2)]).expect("appended");
    disk.set(DiskFault::SyncFails);
    assert!(matches!(log.sync(), Err(LogError::Broken(_))));
    disk.heal();
    assert!(log.sync().is_err(), "a failed fsync must never be retried");
    drop(log);
    // The process restarts, but the kernel keeps its page cache.
    let found = end(&open(dir.path()));
    for seed in 0..10 {
        let (copy_dir, _copy) = mount_after_power_cut(&disk, seed);
        assert_eq!(end(&open(copy_dir.path())), found, "seed {seed}");
    }
}
