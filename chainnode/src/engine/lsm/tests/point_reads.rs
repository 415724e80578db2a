//! The reads that a get makes, with and without memory for the filters and indexes.

use super::*;

const RUNS: u32 = 4;
const ROWS: u32 = 40_000;

/// Returns a store whose runs all span every key, as after writes in random order.
fn overlapping_runs(options: EngineOptions) -> (TempDir, LsmStore) {
    let (dir, store) = new_store(options);
    for run in 0..RUNS {
        write(&store, (run..ROWS).step_by(RUNS as usize), Some(&[7; 100]));
        store.flush().expect("a flush");
    }
    assert_eq!(store.storage.version().runs.len(), RUNS as usize);
    (dir, store)
}

/// Returns the system calls that 1,000 gets make to read files, and the bytes of each get.
fn reads_of_gets(store: &LsmStore) -> (u64, u64) {
    let before = [io_counter("syscr"), io_counter("rchar")];
    for no in (0..ROWS).step_by(37).take(1_000) {
        assert!(store.get(Space::Rows, &key(no)).expect("a read").is_some());
    }
    let calls = io_counter("syscr") - before[0];
    (calls, (io_counter("rchar") - before[1]) / 1_000)
}

#[test]
fn a_get_reads_one_small_block_also_after_a_restart() {
    let (dir, store) = overlapping_runs(QUIET);
    let before = reads_of_gets(&store);
    drop(store);
    let after = reads_of_gets(&open_store(dir.path(), QUIET));
    for (calls, bytes) in [before, after] {
        assert!((1_000..1_050).contains(&calls), "{calls} reads");
        assert!(bytes <= 2_150, "{bytes} bytes a get");
    }
}

#[test]
fn only_filters_in_memory_prove_without_a_read_that_a_key_is_absent() {
    let no_memory = EngineOptions {
        cache_bytes: 0,
        ..QUIET
    };
    for (options, expected) in [(QUIET, 950..=1_000), (no_memory, 0..=0)] {
        let (_dir, store) = overlapping_runs(options);
        let is_absent = |key: &[u8]| store.get_buffered(Space::Rows, key) == Some(None);
        assert!(!(0..ROWS).any(|no| is_absent(&key(no))));
        let between = (1_000..2_000).map(|no| [key(no), vec![0]].concat());
        let proven = between.filter(|key| is_absent(key)).count();
        assert!(expected.contains(&proven), "{proven} of 1,000");
    }
}

#[test]
fn filters_come_first_when_memory_is_short_and_the_rest_is_read_in_small_pieces() {
    // The filters take 61 KiB, and the indexes 27 KiB. A get probes 2.5 runs on average.
    for (row_cache_kib, calls_max) in [(192, 1_050), (132, 2_050), (0, 4_550)] {
        let options = EngineOptions {
            cache_bytes: 0,
            row_cache_bytes: row_cache_kib << 10,
            ..QUIET
        };
        let (_dir, store) = overlapping_runs(options);
        let (calls, bytes) = reads_of_gets(&store);
        let is_expected = (calls_max - 400..calls_max).contains(&calls);
        assert!(is_expected && bytes <= 6 << 10, "{calls}, {bytes}");
        // The roots of the indexes, and 8 KiB of samples, are always in memory.
        let bytes_max = (options.row_cache_bytes / 2).max(12 << 10);
        assert!(store.borrowed_bytes() <= bytes_max);
    }
}

#[test]
fn a_snapshot_keeps_no_filter_or_index_of_a_removed_table_in_memory() {
    let options = EngineOptions {
        cache_bytes: 0,
        row_cache_bytes: 1 << 20,
        ..QUIET
    };
    let (_dir, store) = overlapping_runs(options);
    let (snapshot, borrowed) = (store.snapshot(), store.borrowed_bytes());
    let reads = || {
        let before = io_counter("syscr");
        assert!(
            snapshot
                .get(Space::Rows, &key(3))
                .expect("a read")
                .is_some()
        );
        io_counter("syscr") - before
    };
    let resident = reads();
    store
        .remove_ranges(&[(Space::Rows, Span::ALL)])
        .expect("a wipe");
    compact(&store).expect("a compaction");
    assert!(borrowed > 80 << 10 && store.borrowed_bytes() < 4 << 10);
    assert_eq!(reads(), resident + 2);
}

#[test]
fn samples_and_outlines_count_toward_the_memory_budget() {
    const KEY_BYTES: usize = 4000;
    let options = EngineOptions {
        cache_bytes: 0,
        row_cache_bytes: 0,
        write_buffer_bytes: 8 << 20,
    };
    let memory = |key_bytes| {
        let ((_dir, store), mut changes) = (new_store(options), ChangeList::default());
        for first in 1..=10 {
            changes.raw(
                Space::Rows,
                &vec![first; key_bytes],
                Some(&vec![0; SAMPLE_UNIT_BYTES as usize]),
            );
        }
        store.commit(changes).expect("a commit");
        store.flush().expect("a flush");
        store.borrowed_bytes() as usize
    };
    // Each key is in two samples and an outline.
    assert!(memory(1 + KEY_BYTES) >= memory(1) + 3 * 10 * KEY_BYTES);
}
