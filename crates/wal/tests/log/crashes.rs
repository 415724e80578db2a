//! Power cuts: synced data survives, unsynced data may, and a torn tail is truncated.

use catena_proto::ids::Seq;
use catena_proto::rng::Rng;
use catena_wal::{SimDisk, Tail};

use crate::fixtures::{A, B, group, meta, open, put, read, segments};

#[test]
fn a_crash_keeps_synced_entries_and_drops_unsynced_ones() {
    let (mut log, _) = open(SimDisk::default());
    put(
        &mut log,
        &[group(A, 1, 2, 1, 10), group(B, 1, 1, 2, 10), meta(A, "m")],
    );
    log.append(&[group(A, 3, 3, 3, 10)]).expect("appended");
    let mut disk = log.into_disk();
    disk.crash(|| false);
    let (log, recovered) = open(disk);
    assert_eq!(read(&log, A), [(1, 2, 1)]);
    assert_eq!(read(&log, B), [(1, 1, 2)]);
    assert_eq!(recovered.shards[&A].meta.as_deref(), Some(&b"m"[..]));
    assert_eq!(recovered.tail, Tail::Clean);
}

#[test]
fn a_torn_batch_with_a_gap_is_truncated_and_is_not_corruption() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 10)]);
    // Two frames of one unsynced batch: the first loses its sectors, the second does not.
    log.append(&[group(A, 2, 2, 2, 1500), group(B, 1, 1, 3, 600)])
        .expect("appended");
    let mut disk = log.into_disk();
    let mut sector = 0;
    disk.crash(|| {
        sector += 1;
        sector > 2
    });
    let (mut log, recovered) = open(disk);
    assert!(
        matches!(recovered.tail, Tail::Torn { .. }),
        "{:?}",
        recovered.tail
    );
    assert!(recovered.shards.values().all(|s| s.damage.is_none()));
    assert_eq!(read(&log, A), [(1, 1, 1)]);
    // Data beyond the truncation never reappears, whatever is written before it.
    put(&mut log, &[group(A, 2, 2, 4, 1500)]);
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.tail, Tail::Clean);
    assert_eq!(read(&log, A), [(1, 1, 1), (2, 2, 4)]);
    assert!(!recovered.shards.contains_key(&B));
}

#[test]
fn a_torn_batch_that_spans_segments_is_truncated_in_the_first() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 10)]);
    let batch: Vec<_> = (2..=20).map(|i| group(A, i, i, 2, 900)).collect();
    log.append(&batch).expect("appended");
    let mut disk = log.into_disk();
    // The names survive, the first segment loses its unsynced data, and later segments keep theirs.
    let mut calls = 0;
    disk.crash(|| {
        calls += 1;
        calls > 16
    });
    assert_eq!(segments(&disk).len(), 3);
    let (mut log, recovered) = open(disk);
    assert!(matches!(recovered.tail, Tail::Torn { segment: 1, .. }));
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(read(&log, A), [(1, 1, 1)]);
    for i in 2..=20 {
        put(&mut log, &[group(A, i, i, 3, 900)]);
    }
    let (log, _) = open(log.into_disk());
    assert!(read(&log, A)[1..].iter().all(|g| g.2 == 3));
}

#[test]
fn a_crash_between_a_new_segment_and_the_end_of_the_old_one_loses_nothing() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=7 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    log.append(&[group(A, 8, 8, 1, 900)]).expect("appended");
    let mut disk = log.into_disk();
    disk.crash(|| false);
    assert_eq!(segments(&disk).len(), 2);
    let (mut log, recovered) = open(disk);
    assert_eq!(recovered.shards[&A].end, Seq::new(7));
    for i in 8..=20 {
        put(&mut log, &[group(A, i, i, 2, 500)]);
    }
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(read(&log, A).len(), 20);
}

#[test]
fn everything_recovered_is_durable_when_open_returns() {
    for seed in 0..50 {
        let (mut log, _) = open(SimDisk::default());
        put(&mut log, &[group(A, 1, 1, 1, 600)]);
        for i in 2..=6 {
            log.append(&[group(A, i, i, 1, 600)]).expect("appended");
        }
        let mut disk = log.into_disk();
        // The process dies, but not the machine: all data is in the page cache, some of it on disk.
        let mut rng = Rng::new(seed);
        disk.write_back(|| rng.one_in(2));
        let (log, recovered) = open(disk);
        assert_eq!(recovered.shards[&A].end, Seq::new(6));
        let mut disk = log.into_disk();
        disk.crash(|| rng.one_in(2));
        let (log, recovered) = open(disk);
        assert_eq!(recovered.shards[&A].damage, None);
        assert_eq!(read(&log, A).len(), 6);
    }
}

#[test]
fn repeated_crashes_and_recoveries_lose_nothing() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 600), meta(A, "m")]);
    let mut rng = Rng::new(5);
    for _ in 0..200 {
        let mut disk = log.into_disk();
        disk.crash(|| rng.one_in(2));
        let (reopened, recovered) = open(disk);
        assert_eq!(recovered.shards[&A].damage, None);
        assert_eq!(recovered.shards[&A].meta.as_deref(), Some(&b"m"[..]));
        log = reopened;
        assert_eq!(read(&log, A), [(1, 1, 1)]);
    }
}
