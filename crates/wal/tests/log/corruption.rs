//! Corruption of durable data is reported, attributed to the right shards, and remembered.

use catena_proto::ids::{LogGeneration, Seq};
use catena_wal::{Disk, Fault, Log, LogOptions, SimDisk, Tail};

use crate::fixtures::{
    A, B, FIRST, HEADER, SEGMENT, cut, group, meta, newest, offset, open, put, read, reset,
    segments,
};

#[test]
fn corrupt_records_are_attributed_to_their_shard_and_not_truncated() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=3 {
        put(&mut log, &[group(A, i, i, 1, 100), group(B, i, i, 2, 100)]);
    }
    let mut disk = log.into_disk();
    let file = newest(&disk);
    // Inside the payload of A's second group.
    disk.flip(&file, FIRST + 2 * 192 + HEADER + 20, 3);
    let (log, recovered) = open(disk);
    assert_eq!(recovered.tail, Tail::Clean);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(
        recovered.shards[&A].end,
        Seq::new(1),
        "the readable log ends before the corruption"
    );
    assert_eq!(recovered.shards[&B].damage, None);
    assert_eq!(read(&log, B).len(), 3);
}

#[test]
fn a_corrupt_header_affects_every_shard_not_proven_intact() {
    let (mut log, _) = open(SimDisk::default());
    put(
        &mut log,
        &[
            meta(A, "a"),
            meta(B, "b"),
            group(A, 1, 1, 1, 100),
            group(B, 1, 1, 2, 100),
        ],
    );
    let at = offset(&log);
    put(&mut log, &[group(A, 2, 2, 1, 100)]);
    put(&mut log, &[group(B, 2, 2, 2, 100), group(A, 3, 3, 1, 100)]);
    put(&mut log, &[group(A, 4, 4, 1, 100)]);
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.flip(&file, at + 30, 0);
    let (mut log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(recovered.shards[&A].end, Seq::new(1));
    assert_eq!(
        recovered.shards[&B].damage, None,
        "B's frame numbers have no gap, so none of its frames were in the hole"
    );
    // The replica repairs itself: it truncates and rewrites its metadata. Only then is the hole
    // cleared.
    put(&mut log, &[cut(A, 1, 1)]);
    let (mut log, recovered) = open(log.into_disk());
    assert!(
        recovered.shards[&A].damage.is_some(),
        "its metadata may still be lost"
    );
    put(&mut log, &[meta(A, "unsynced"), group(A, 2, 2, 5, 10)]);
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(read(&log, A), [(1, 1, 1), (2, 2, 5)]);
}

#[test]
fn a_lost_truncation_is_corruption_even_if_seqs_are_contiguous() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 10, 1, 100), group(B, 1, 1, 9, 10)]);
    let at = offset(&log);
    put(&mut log, &[cut(A, 5, 1), group(A, 6, 10, 2, 100)]);
    let hole_end = offset(&log);
    put(&mut log, &[group(A, 11, 11, 3, 100), group(B, 2, 2, 9, 10)]);
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.wipe(&file, at, hole_end - at);
    let (mut log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(recovered.shards[&B].damage, None);
    assert!(
        read(&log, A).iter().all(|g| g.2 == 1),
        "only records from before the hole are returned"
    );
    // Whatever the replica appends next, a later recovery reaches the same result.
    put(
        &mut log,
        &[cut(A, 3, 2), meta(A, "u"), group(A, 4, 4, 7, 10)],
    );
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(recovered.shards[&A].generation, LogGeneration::new(2));
    assert_eq!(read(&log, A), [(1, 3, 1), (4, 4, 7)]);
}

#[test]
fn a_truncation_written_before_detection_does_not_clear_corruption() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 10, 1, 100)]);
    let at = offset(&log);
    put(&mut log, &[cut(A, 5, 1), group(A, 6, 10, 2, 100)]);
    let hole_end = offset(&log);
    put(
        &mut log,
        &[cut(A, 8, 2), meta(A, "m"), group(A, 9, 9, 3, 100)],
    );
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.wipe(&file, at, hole_end - at);
    let (log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert!(read(&log, A).iter().all(|g| g.2 == 1));
    assert_eq!(recovered.shards[&A].generation, LogGeneration::new(2));
}

#[test]
fn a_later_reset_and_metadata_clear_corruption() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 100), group(A, 2, 2, 1, 100)]);
    put(
        &mut log,
        &[reset(A, 50, 1), meta(A, "m"), group(A, 51, 51, 4, 10)],
    );
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.flip(&file, FIRST + 192 + HEADER + 1, 0);
    let (log, recovered) = open(disk);
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(read(&log, A), [(51, 51, 4)]);
}

#[test]
fn corrupt_metadata_is_reported_and_keeps_the_records() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[meta(A, "old"), group(A, 1, 1, 1, 100)]);
    let at = offset(&log);
    put(&mut log, &[meta(A, "new")]);
    put(&mut log, &[group(A, 2, 2, 2, 100)]);
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.flip(&file, at + HEADER, 0);
    let (log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(recovered.shards[&A].meta.as_deref(), Some(&b"old"[..]));
    assert_eq!(read(&log, A), [(1, 1, 1), (2, 2, 2)]);
}

#[test]
fn a_corrupt_segment_header_is_repaired_without_loss() {
    for (number, byte) in [(1, 3), (2, 9), (3, 20)] {
        let (mut log, _) = open(SimDisk::default());
        for i in 1..=20 {
            put(&mut log, &[group(A, i, i, 1, 900)]);
        }
        let mut disk = log.into_disk();
        assert_eq!(segments(&disk).len(), 3);
        disk.flip(&format!("segment-{number:010}"), byte, 1);
        for _ in 0..2 {
            let (log, recovered) = open(disk);
            assert_eq!(recovered.shards[&A].damage, None);
            assert_eq!(read(&log, A).len(), 20);
            disk = log.into_disk();
        }
    }
}

#[test]
fn a_missing_segment_is_corruption() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=20 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    let mut disk = log.into_disk();
    disk.remove("segment-0000000002").expect("removed");
    let (log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(recovered.shards[&A].end, Seq::new(7));
    assert_eq!(read(&log, A).len(), 7);
}

#[test]
fn a_lost_or_truncated_last_segment_is_corruption() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=20 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    let end = offset(&log);
    let intact = log.into_disk();
    let file = newest(&intact);
    for len in (0..end).step_by(44) {
        let (mut disk, mut kept) = (intact.clone(), vec![0; len as usize]);
        disk.read_at(&file, 0, &mut kept).expect("read");
        disk.remove(&file).expect("removed");
        if len > 0 {
            disk.create(&file, len).expect("created");
            disk.write_at(&file, 0, &kept).expect("written");
        }
        for _ in 0..2 {
            let (log, recovered) = open(disk);
            assert!(recovered.shards[&A].damage.is_some(), "{len} bytes");
            disk = log.into_disk();
        }
        // The log stays usable.
        let (mut log, recovered) = open(disk);
        let next = recovered.shards[&A].end.get() + 1;
        put(
            &mut log,
            &[meta(A, "unsynced"), group(A, next, next, 3, 900)],
        );
        let (log, recovered) = open(log.into_disk());
        assert_eq!(recovered.shards[&A].damage, None, "{len} bytes");
        assert_eq!(read(&log, A).len() as u64, next, "{len} bytes");
    }
}

#[test]
fn a_bit_flip_in_the_last_synced_batch_is_corruption_not_a_torn_tail() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 100)]);
    let at = offset(&log);
    put(&mut log, &[group(A, 2, 2, 2, 1300)]);
    let disk = log.into_disk();
    let file = newest(&disk);
    for byte in [at, at + 30, at + HEADER - 1, at + HEADER, at + 900] {
        let mut disk = disk.clone();
        disk.flip(&file, byte, 2);
        let (mut log, recovered) = open(disk);
        let found = &recovered.shards[&A];
        assert!(found.damage.is_some(), "byte {}: {found:?}", byte - at);
        assert_eq!((found.end, recovered.tail), (Seq::new(1), Tail::Clean));
        // The log stays usable.
        put(&mut log, &[cut(A, 1, 1), meta(A, "unsynced")]);
        put(&mut log, &[group(A, 2, 2, 3, 10)]);
        let (log, recovered) = open(log.into_disk());
        assert_eq!(recovered.shards[&A].damage, None);
        assert_eq!(read(&log, A), [(1, 1, 1), (2, 2, 3)]);
    }
}

#[test]
fn a_mark_distinguishes_a_lost_sector_from_a_torn_tail() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 100)]);
    let at = offset(&log);
    put(&mut log, &[group(A, 2, 2, 2, 1300)]);
    let unmarked = log.disk_mut().clone();
    log.mark().expect("marked");
    let marked = offset(&log);
    for _ in 0..5 {
        log.sync().expect("synced");
        log.mark().expect("marked");
    }
    assert_eq!(offset(&log), marked, "an idle log writes nothing more");
    let disk = log.into_disk();
    let file = newest(&disk);
    let lose = |disk: &mut SimDisk| disk.wipe(&file, (at + HEADER).next_multiple_of(512), 512);
    for (mut disk, is_reported) in [(unmarked, false), (disk.clone(), true)] {
        lose(&mut disk);
        let (_, recovered) = open(disk);
        assert_eq!(recovered.shards[&A].end, Seq::new(1));
        assert_eq!(recovered.shards[&A].damage.is_some(), is_reported);
        assert_eq!(recovered.tail == Tail::Clean, is_reported);
    }
    // Recovery also writes a mark.
    let (log, _) = open(disk);
    let mut disk = log.into_disk();
    lose(&mut disk);
    assert!(open(disk).1.shards[&A].damage.is_some());
}

#[test]
fn lost_and_misdirected_writes_are_corruption() {
    for fault in [Fault::LostWrite, Fault::Misplace(-150)] {
        let (mut log, _) = open(SimDisk::default());
        put(&mut log, &[group(B, 1, 1, 1, 100), group(A, 1, 1, 1, 100)]);
        put(&mut log, &[group(A, 2, 2, 2, 100)]);
        log.disk_mut().inject(fault);
        put(&mut log, &[group(A, 3, 3, 3, 100)]);
        put(&mut log, &[group(A, 4, 4, 4, 100), group(B, 2, 2, 2, 100)]);
        let (log, recovered) = open(log.into_disk());
        assert!(recovered.shards[&A].damage.is_some(), "{fault:?}");
        assert_eq!(recovered.shards[&B].damage, None, "{fault:?}");
        let records = read(&log, A);
        assert!(records.len() < 3 && records.iter().all(|g| g.0 == u64::from(g.2)));
    }
}

#[test]
fn corruption_is_still_reported_after_its_segment_is_trimmed() {
    let (mut log, _) = open(SimDisk::default());
    put(
        &mut log,
        &[
            meta(A, "old"),
            group(A, 1, 1, 1, 100),
            group(A, 2, 2, 1, 100),
        ],
    );
    put(&mut log, &[group(B, 1, 1, 1, 100)]);
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.flip(&file, FIRST + 96 + 192 + HEADER, 0);
    let (mut log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    for i in 2..=80 {
        put(&mut log, &[group(B, i, i, 1, 900)]);
        log.trim(|_| Seq::new(i)).expect("trimmed");
    }
    assert!(!segments(log.disk_mut()).contains(&file));
    let (mut log, recovered) = open(log.into_disk());
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(recovered.shards[&A].end, Seq::new(1));
    assert_eq!(recovered.shards[&A].meta.as_deref(), Some(&b"old"[..]));
    put(&mut log, &[meta(A, "unsynced")]);
    assert_eq!(open(log.into_disk()).1.shards[&A].damage, None);
}

#[test]
fn a_read_detects_corruption_that_appears_after_open() {
    let (mut log, _) = open(SimDisk::default());
    for i in 1..=3 {
        put(&mut log, &[group(A, i, i, 1, 100)]);
    }
    let file = newest(log.disk_mut());
    log.disk_mut().flip(&file, FIRST + 192 + HEADER + 5, 0);
    let found = log.read(A, Seq::ZERO, usize::MAX);
    assert!(
        matches!(found, Err(catena_wal::ReadError::Damaged { at, .. }) if at == Seq::new(2)),
        "{found:?}"
    );
    assert_eq!(
        log.read(A, Seq::ZERO, 1).expect("the intact prefix").len(),
        1
    );
}

#[test]
fn garbage_in_segments_never_panics() {
    for seed in 1..40_u64 {
        let (mut log, _) = open(SimDisk::default());
        for i in 1..=20 {
            put(&mut log, &[group(A, i, i, 1, 900), meta(A, "m")]);
        }
        let mut disk = log.into_disk();
        for i in 0..200 {
            let at = (seed * 7919 + i * 104_729) % u64::from(SEGMENT);
            for file in segments(&disk) {
                disk.flip(&file, at, (i % 8) as u8);
            }
        }
        let (log, _) = open(disk);
        read(&log, A);
    }
}

#[test]
fn a_shard_proven_intact_stays_intact_when_the_proof_is_trimmed() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(B, 1, 1, 1, 100), group(A, 1, 1, 1, 100)]);
    for i in 2..=9 {
        put(&mut log, &[group(A, i, i, 1, 900)]);
    }
    let (file, at) = (newest(log.disk_mut()), offset(&log));
    put(&mut log, &[group(A, 10, 10, 1, 900)]);
    put(&mut log, &[group(B, 2, 2, 2, 100)]);
    let mut disk = log.into_disk();
    assert_eq!(segments(&disk).len(), 2);
    disk.flip(&file, at + 1, 0);
    let (mut log, recovered) = open(disk);
    assert_eq!(recovered.shards[&B].damage, None);
    assert!(recovered.shards[&A].damage.is_some());
    put(&mut log, &[cut(A, 9, 1), meta(A, "unsynced")]);
    for i in 10..=36 {
        put(&mut log, &[group(A, i, i, 3, 900)]);
    }
    log.trim(|shard| Seq::new(if shard == A { 9 } else { 1 }))
        .expect("trimmed");
    let left = segments(log.disk_mut());
    assert_eq!(left[0], file, "only the segment with the proof was trimmed");
    let (log, recovered) = open(log.into_disk());
    assert!(recovered.shards.values().all(|s| s.damage.is_none()));
    assert_eq!(read(&log, B), [(2, 2, 2)]);
    assert_eq!(read(&log, A).last(), Some(&(36, 36, 3)));
}

#[test]
fn discarded_records_stay_discarded_when_the_proof_is_trimmed() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[meta(A, "m"), group(A, 1, 5, 1, 100)]);
    for i in 1..=7 {
        put(&mut log, &[group(B, i, i, 9, 900)]);
    }
    let (file, at) = (newest(log.disk_mut()), offset(&log));
    put(&mut log, &[cut(A, 2, 1)]);
    // This lands in the next segment. Without the truncation it would seem to continue the trimmed
    // records.
    put(&mut log, &[group(A, 3, 5, 2, 900)]);
    let mut disk = log.into_disk();
    assert_eq!(segments(&disk).len(), 2);
    disk.flip(&file, at + 30, 0);
    let (mut log, recovered) = open(disk);
    assert!(recovered.shards[&A].damage.is_some());
    assert_eq!(read(&log, A), [(1, 5, 1)]);
    put(&mut log, &[meta(A, "unsynced"), group(A, 6, 6, 3, 100)]);
    for i in 8..=34 {
        put(&mut log, &[group(B, i, i, 9, 900)]);
    }
    log.trim(|shard| Seq::new(if shard == A { 5 } else { 7 }))
        .expect("trimmed");
    let left = segments(log.disk_mut());
    assert_eq!(
        left[0], "segment-0000000002",
        "only the segment with the proof was trimmed"
    );
    let range = log.range(A);
    let (log, recovered) = open(log.into_disk());
    assert_eq!(recovered.shards[&A].damage, None);
    assert_eq!(log.range(A), range);
    assert_eq!(read(&log, A), [(6, 6, 3)]);
}

#[test]
fn garbage_after_the_last_frame_is_not_corruption() {
    let (mut log, _) = open(SimDisk::default());
    put(&mut log, &[group(A, 1, 1, 1, 100)]);
    let at = offset(&log);
    let mut disk = log.into_disk();
    let file = newest(&disk);
    disk.write_at(&file, at, &[0xA5; 777]).expect("written");
    let (log, recovered) = open(disk);
    assert_eq!(recovered.shards[&A].damage, None);
    assert!(matches!(recovered.tail, Tail::Torn { .. }));
    assert_eq!(read(&log, A).len(), 1);
}

#[test]
fn a_mark_outlives_the_loss_of_the_block_in_which_the_last_write_ends() {
    const BLOCK: u64 = 4096;
    const RECORDS_END: u64 = 15 * BLOCK - HEADER;
    let options = LogOptions {
        segment_bytes: 16 * BLOCK as u32,
        ..LogOptions::new(1)
    };
    // The last write ends at the start, in the middle and at the end of a block.
    for bytes in (10..4300).step_by(40) {
        let (mut log, _) = Log::open(SimDisk::default(), options).expect("opened");
        put(&mut log, &[group(A, 1, 1, 1, 4096)]);
        put(&mut log, &[group(A, 2, 2, 2, bytes)]);
        let end = RECORDS_END - log.usage().segment_left_bytes;
        let block = (end - 1) / BLOCK * BLOCK;
        // Every other log is restarted before it is marked.
        if bytes % 80 == 10 {
            (log, _) = Log::open(log.into_disk(), options).expect("reopened");
        }
        log.mark().expect("marked");
        let mut disk = log.into_disk();
        disk.wipe(&newest(&disk), block, BLOCK);
        let (_, recovered) = Log::open(disk, options).expect("recovered");
        assert!(recovered.shards[&A].damage.is_some(), "{bytes} bytes");
    }
}
