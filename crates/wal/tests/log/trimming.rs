//! Trimming frees old segments and copies forward what is still needed.

use catena_proto::ids::{LogGeneration, Seq, ShardId};
use catena_wal::{Fault, Log, ReadError, Runs, SimDisk};

use crate::fixtures::{A, B, cut, group, meta, open, origin, put, read, reset, segments};

/// Fills several segments with records of A that can be trimmed.
fn age(log: &mut Log<SimDisk>) {
    let from = log.range(A).map_or(0, |(_, end)| end.get());
    for i in from + 1..=from + 60 {
        put(log, &[group(A, i, i, 1, 900)]);
    }
}

fn trim(log: &mut Log<SimDisk>, floor_of_b: u64) -> Vec<(ShardId, Seq)> {
    let all = Seq::new(u64::MAX);
    log.trim(|shard| {
        if shard == A {
            all
        } else {
            Seq::new(floor_of_b)
        }
    })
    .expect("trimmed")
}

#[test]
fn trimming_keeps_what_is_above_the_floor_and_copies_a_cold_shard_forward() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[meta(B, "cold"), group(B, 1, 1, 9, 10)]);
    age(&mut log);
    let before = log.usage().total_bytes;
    // A hot shard that still needs its records pins every segment.
    assert_eq!(log.trim(|_| Seq::ZERO).expect("trimmed"), []);
    assert_eq!(log.usage().pinned_by, Some(A));
    let moved = log
        .trim(|shard| if shard == A { Seq::new(55) } else { Seq::ZERO })
        .expect("trimmed");
    assert!(log.usage().total_bytes < before);
    assert!(
        moved
            .iter()
            .any(|(s, start)| *s == A && *start <= Seq::new(55))
    );
    for _ in 0..2 {
        let (start, end) = log.range(A).expect("there");
        assert!(start <= Seq::new(55) && end == Seq::new(60));
        assert_eq!(read(&log, B), [(1, 1, 9)]);
        let gone = log.read(A, Seq::ZERO, 1);
        assert!(matches!(gone, Err(ReadError::Trimmed { .. })));
        let (reopened, recovered) = open(log.into_disk());
        assert_eq!(recovered.shards[&B].meta.as_deref(), Some(&b"cold"[..]));
        // The span starts at the record, not at the seq before it. Peers would take the latter for
        // a fork (L2).
        let newest = recovered.shards[&B].spans.last();
        assert_eq!(newest.map(|(_, first)| *first), Some(Seq::new(1)));
        assert!(
            recovered.shards.values().all(|s| s.damage.is_none()),
            "{recovered:?}"
        );
        log = reopened;
    }
}

#[test]
fn a_fully_trimmed_shard_keeps_its_position_generation_and_metadata() {
    let (mut log, _) = open(SimDisk::default());
    put(
        &mut log,
        &[meta(B, "b"), group(B, 1, 7, 9, 10), cut(B, 5, 3)],
    );
    for _ in 0..3 {
        age(&mut log);
        trim(&mut log, 5);
        let (reopened, recovered) = open(log.into_disk());
        let found = &recovered.shards[&B];
        assert_eq!((found.start, found.end), (Seq::new(5), Seq::new(5)));
        assert_eq!(found.generation, LogGeneration::new(3));
        assert_eq!(found.meta.as_deref(), Some(&b"b"[..]));
        log = reopened;
    }
    put(&mut log, &[group(B, 6, 6, 4, 10)]);
    assert_eq!(read(&open(log.into_disk()).0, B), [(6, 6, 4)]);
}

#[test]
fn metadata_older_than_the_newest_truncation_is_copied_forward() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[meta(B, "b"), group(B, 1, 1, 9, 10)]);
    for i in 1..=20 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    put(&mut log, &[cut(B, 1, 1)]);
    age(&mut log);
    trim(&mut log, 1);
    let (_, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&B].meta.as_deref(), Some(&b"b"[..]));
}

#[test]
fn a_generation_without_metadata_is_copied_forward() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(B, 1, 9, 9, 10), cut(B, 5, 4)]);
    let mut end = 5;
    for _ in 0..3 {
        age(&mut log);
        end += 1;
        put(&mut log, &[group(B, end, end, 9, 10)]);
        trim(&mut log, end - 1);
    }
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&B].generation, LogGeneration::new(4));
    assert_eq!(read(&log, B), [(end, end, 9)]);
}

#[test]
fn a_cold_shard_truncated_inside_a_group_pins_nothing() {
    let (mut log, _) = open(SimDisk::default());
    put(
        &mut log,
        &[group(B, 1, 4, 5, 10), cut(B, 2, 1), group(B, 3, 3, 6, 10)],
    );
    age(&mut log);
    let before = segments(log.disk_mut()).len();
    trim(&mut log, 0);
    assert!(segments(log.disk_mut()).len() < before);
    for _ in 0..2 {
        assert_eq!(read(&log, B), [(1, 2, 5), (3, 3, 6)]);
        log = open(log.into_disk()).0;
    }
}

#[test]
fn a_lukewarm_shard_with_a_few_records_in_many_segments_pins_nothing() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=80 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
        if i % 9 == 0 {
            put(&mut log, &[group(B, i / 9, i / 9, 2, 50)]);
        }
    }
    let moved = trim(&mut log, 3);
    assert_eq!(log.usage().pinned_by, None);
    assert!(log.usage().total_bytes <= 6 * u64::from(crate::fixtures::SEGMENT));
    let start = log.range(B).expect("there").0;
    assert!(start <= Seq::new(3));
    assert!(start == Seq::ZERO || moved.contains(&(B, start)));
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&B].start, start);
    assert_eq!(read(&log, B).last(), Some(&(8, 8, 2)));
}

#[test]
fn a_truncation_into_an_earlier_segment_survives_its_trim() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=9 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    put(&mut log, &[cut(A, 6, 1)]);
    for i in 7..=50 {
        put(&mut log, &[group(A, i, i, 2, 900)]);
    }
    log.trim(|_| Seq::new(7)).expect("trimmed");
    let range = log.range(A);
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(log.range(A), range);
}

#[test]
fn an_incomplete_copy_forward_is_ignored() {
    for seed in 0..60 {
        let (mut log, _) = open(SimDisk::default());
        let cold = [
            meta(B, "b"),
            group(B, 1, 1, 9, 300),
            group(B, 2, 2, 8, 300),
            group(B, 3, 5, 7, 300),
            cut(B, 4, 1),
        ];
        put(&mut log, &cold);
        age(&mut log);
        let before = read(&log, B);
        // The copy is half written when the process exits. For other seeds, power is also lost and
        // only part of it survives.
        log.disk_mut().inject(Fault::Write);
        log.trim(|shard| if shard == A { Seq::new(60) } else { Seq::ZERO })
            .expect_err("the disk fails");
        let mut disk = log.into_disk();
        if seed > 0 {
            let mut calls = 0;
            disk.crash(|| {
                calls += 1;
                calls % (seed + 1) != 0
            });
        }
        let (log, recovered) = open(disk);
        assert_eq!(read(&log, B), before, "{seed}: {recovered:?}");
        assert_eq!(recovered.shards[&B].damage, None);
        let again = open(log.into_disk()).0;
        assert_eq!(read(&again, B), before);
    }
}

#[test]
fn a_crash_anywhere_in_a_trim_loses_nothing() {
    for seed in 1..60 {
        let (mut log, _) = open(SimDisk::default());
        put(&mut log, &[meta(B, "b"), group(B, 1, 1, 9, 10)]);
        age(&mut log);
        let mut calls = 0;
        trim(&mut log, 0);
        let mut disk = log.into_disk();
        disk.crash(|| {
            calls += 1;
            calls % (seed + 1) == 0
        });
        let (log, recovered) = open(disk);
        assert_eq!(recovered.shards[&B].meta.as_deref(), Some(&b"b"[..]));
        assert_eq!(read(&log, B), [(1, 1, 9)]);
        assert_eq!(recovered.shards[&A].end, Seq::new(60));
    }
}

#[test]
fn an_obsolete_shard_leaves_the_log_with_its_last_segment() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(B, 1, 1, 9, 10), cut(B, 0, 1)]);
    age(&mut log);
    put(&mut log, &[meta(B, "ended")]);
    log.set_obsolete([B].into());
    trim(&mut log, 0);
    assert!(log.has_entries(B), "its metadata is in a later segment");
    age(&mut log);
    trim(&mut log, 0);
    assert!(log.has_entries(A) && !log.has_entries(B));
    let (mut log, recovered) = open(log.into_disk());
    assert_eq!(Vec::from_iter(recovered.shards.keys()), [&A]);
    put(&mut log, &[meta(B, "again"), group(B, 1, 1, 9, 10)]);
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&B].damage, None);
    assert_eq!(read(&log, B), [(1, 1, 9)]);
}

#[test]
fn discarded_records_are_readable_by_origin_until_their_segment_is_trimmed() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(B, 1, 2, 7, 10), reset(B, 9, 1)]);
    let (mut log, _) = open(log.into_disk());
    let seqs = Seq::new(1)..=Seq::new(2);
    let fill = |log: &Log<SimDisk>, epoch| {
        let found = log.read_run(B, origin(epoch), seqs.clone(), true);
        Some(found.expect("readable")?.0[0].records[0])
    };
    assert_eq!((fill(&log, 1), fill(&log, 2)), (Some(7), None));
    assert_eq!(read(&log, B), []);
    age(&mut log);
    trim(&mut log, 9);
    assert_eq!((fill(&log, 1), log.runs(B).count()), (None, 0));
}
