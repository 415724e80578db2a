//! A full disk: appends are atomic, reads work, small entries still fit, and trimming frees space.

use catena_proto::ids::Seq;
use catena_proto::rng::Rng;
use catena_wal::{Disk, Fault, Log, LogError, SimDisk, SpaceLimit};

use crate::fixtures::{A, B, OPTIONS, SEGMENT, cut, group, meta, open, put, read, segments};

fn small_disk(segments: u64) -> SimDisk {
    let mut disk = SimDisk::default();
    disk.set_capacity(Some(segments * u64::from(SEGMENT)));
    disk
}

/// Appends until the disk is full. Returns the first seq that was refused.
fn fill(log: &mut Log<SimDisk>) -> u64 {
    let mut next = log.range(A).map_or(1, |(_, end)| end.get() + 1);
    loop {
        match log.append(&[group(A, next, next, 1, 1000)]) {
            Ok(()) => next += 1,
            Err(LogError::Full { .. }) => return next,
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn a_full_disk_is_detected_before_writing_and_reads_still_work() {
    let (mut log, _) = open(small_disk(2));
    let next = fill(&mut log);
    log.sync().expect("synced");
    assert_eq!(read(&log, A).len() as u64, next - 1);
    let writes = log.disk_mut().writes;
    assert_eq!(fill(&mut log), next);
    assert_eq!(log.disk_mut().writes, writes);
    // A restart on the full disk recovers everything.
    let (mut log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].end, Seq::new(next - 1));
    // With space available again, appends resume.
    log.disk_mut().set_capacity(None);
    put(&mut log, &[group(A, next, next, 1, 1000)]);
}

#[test]
fn a_batch_that_spans_segments_is_written_entirely_or_not_at_all() {
    let (mut log, _) = open(small_disk(3));
    let batch: Vec<_> = (1..=30).map(|i| group(A, i, i, 1, 900)).collect();
    let full = log.append(&batch);
    assert!(matches!(full, Err(LogError::Full { .. })), "{full:?}");
    assert_eq!(log.range(A), None);
    log.disk_mut().set_capacity(None);
    put(&mut log, &batch);
    let (log, _) = open(log.into_disk());
    assert_eq!(read(&log, A).len(), 30);
}

#[test]
fn metadata_and_truncations_still_fit_when_records_do_not() {
    let (mut log, _) = open(small_disk(1));
    let next = fill(&mut log);
    put(
        &mut log,
        &[meta(A, "epoch 9"), cut(A, next - 2, 1), meta(B, "b")],
    );
    let mixed = log.append(&[meta(A, "not alone"), group(A, next - 1, next - 1, 1, 900)]);
    assert!(matches!(mixed, Err(LogError::Full { .. })));
    let (_, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].meta.as_deref(), Some(&b"epoch 9"[..]));
    assert_eq!(recovered.shards[&A].end, Seq::new(next - 2));
    assert!(recovered.shards[&B].meta.is_some());
}

#[test]
fn a_trim_ignores_the_retention_on_a_full_disk() {
    let (mut log, _) = open(small_disk(3));
    let next = fill(&mut log);
    log.sync().expect("synced");
    assert_eq!(log.trim(|_| Seq::ZERO).expect("trimmed"), []);
    assert_eq!(log.usage().pinned_by, Some(A));
    assert!(log.usage().total_bytes < OPTIONS.retained_bytes);
    log.trim(|_| Seq::new(next - 1)).expect("trimmed");
    assert!(log.usage().spare);
    assert_eq!(log.usage().pinned_by, None);
    put(&mut log, &[group(A, next, next, 1, 1000)]);
    let (_, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].end, Seq::new(next));
    assert_eq!(recovered.shards[&A].damage, None);
}

#[test]
fn no_space_for_the_first_segment_is_full_and_not_broken() {
    let opened = Log::open(small_disk(0), OPTIONS);
    assert!(matches!(opened, Err(LogError::Full { .. })));
}

/// Found by the simulation (seed 700419).
#[test]
fn a_trim_without_space_for_its_copies_reports_no_progress() {
    let (mut log, _) = open(small_disk(3));
    let cold: Vec<_> = (1..=3).map(|i| group(B, i, i, 1, 1000)).collect();
    put(&mut log, &cold);
    fill(&mut log);
    log.sync().expect("synced");
    let floor = |shard| {
        if shard == A {
            Seq::new(u64::MAX)
        } else {
            Seq::new(1)
        }
    };
    let moved = log.trim(floor).expect("trimmed");
    assert_eq!(moved, [], "B's records stay where they are");
    assert_eq!(log.range(B), Some((Seq::ZERO, Seq::new(3))));
}

#[test]
fn two_segments_are_enough_on_a_disk_that_grants_no_space() {
    let (mut log, _) = open(small_disk(2));
    let mut next = fill(&mut log);
    // Another program takes every byte that is freed.
    log.disk_mut().set_capacity(Some(0));
    for _ in 0..10 {
        log.sync().expect("synced");
        log.trim(|_| Seq::new(next - 1)).expect("trimmed");
        let before = std::mem::replace(&mut next, fill(&mut log));
        assert!(next > before, "the trim freed no space");
    }
    log.sync().expect("synced");
    let (_, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].end, Seq::new(next - 1));
    assert_eq!(recovered.shards[&A].damage, None);
}

#[test]
fn a_power_cut_while_a_segment_is_reused_loses_nothing() {
    for seed in 0..200 {
        let (mut log, _) = open(small_disk(2));
        let next = fill(&mut log);
        log.sync().expect("synced");
        let fault = [None, Some(Fault::Write), Some(Fault::Sync)][seed as usize % 3];
        if let Some(fault) = fault {
            log.disk_mut().inject(fault);
        }
        let trimmed = log.trim(|_| Seq::new(next - 1));
        assert_eq!(trimmed.is_err(), fault.is_some(), "seed {seed}");
        let mut rng = Rng::new(seed * 7919);
        let mut disk = log.into_disk();
        disk.crash(|| rng.one_in(2));
        let (_, recovered) = open(disk);
        assert_eq!(recovered.shards[&A].end, Seq::new(next - 1), "seed {seed}");
        assert_eq!(recovered.shards[&A].damage, None, "seed {seed}");
        assert_eq!(recovered.hole, None, "seed {seed}");
    }
}

#[test]
fn a_space_limit_gives_up_retention_and_creates_no_file() {
    let (mut log, _) = open(small_disk(4));
    let next = fill(&mut log);
    log.sync().expect("synced");
    log.disk_mut().set_capacity(None);
    log.trim(|_| Seq::new(next - 1)).expect("trimmed");
    assert_eq!(segments(log.disk()).len(), 4, "all of it is retained");
    log.limit_space(SpaceLimit {
        retained_bytes: 0,
        may_grow: false,
    });
    log.trim(|_| Seq::new(next - 1)).expect("trimmed");
    assert_eq!(segments(log.disk()).len(), 1);
    assert!(fill(&mut log) > next, "the spare is still used");
    assert_eq!(log.disk().list().expect("listed").len(), 2);
}
