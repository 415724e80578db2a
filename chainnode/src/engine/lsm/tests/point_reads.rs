//! The tables that a get probes, and the bytes that it reads.

use super::*;

const RUNS: u32 = 4;
const ROWS_PER_RUN: u32 = 1_000;
const ROWS: u32 = RUNS * ROWS_PER_RUN;
/// Options under which every get reads its block from the file.
const UNCACHED: EngineOptions = EngineOptions {
    cache_bytes: 0,
    row_cache_bytes: 1 << 20,
    ..QUIET
};

/// Flushes rows as a node does: with metadata before them, and the byte sample after them.
fn flush_run(store: &LsmStore, rows: std::ops::Range<u32>) {
    write(store, rows, Some(&[7; 100]));
    let mut changes = ChangeList::default();
    changes.raw(Space::Meta, b"progress", Some(b"1"));
    // An entry of this size is always sampled.
    let large = vec![0; SAMPLE_UNIT_BYTES as usize];
    changes.raw(Space::Meta, b"large", Some(&large));
    store.commit(changes).expect("a commit");
    store.flush().expect("a flush");
}

/// Returns the number of tables that a get of an absent key would probe.
fn probes(store: &LsmStore, key: &[u8]) -> usize {
    let (version, key) = (store.storage.version(), keys::join(ROWS_PREFIX, key));
    let runs = version.runs.iter();
    runs.filter_map(|run| run.table_for(&key)).count()
}

fn is_found(store: &LsmStore, no: u32) -> bool {
    store.get(Space::Rows, &key(no)).expect("a read").is_some()
}

#[test]
fn after_writes_in_key_order_a_get_probes_one_table_and_reads_one_block() {
    let (dir, store) = new_store(UNCACHED);
    for run in [1, 2, 0, 3] {
        flush_run(&store, run * ROWS_PER_RUN..(run + 1) * ROWS_PER_RUN);
    }
    let assert_cheap = |store: &LsmStore| {
        assert_eq!(store.storage.version().runs.len(), RUNS as usize);
        (0..ROWS).for_each(|no| assert_eq!(probes(store, &key(no)), 1, "key {no}"));
        assert_eq!([probes(store, b"a"), probes(store, b"z")], [0, 0]);
        let (_, read) = cost(store, || assert!((0..ROWS).all(|no| is_found(store, no))));
        let each = read / u64::from(ROWS);
        assert!(each <= 4_500, "{each} bytes a get");
    };
    assert_cheap(&store);
    drop(store);
    assert_cheap(&LsmStore::open(dir.path(), UNCACHED).expect("the store opens"));
}

#[test]
fn tombstones_at_the_ends_of_a_table_hide_older_rows() {
    let (_dir, store) = new_store(UNCACHED);
    flush_run(&store, 0..10);
    write(&store, [2, 7], None);
    flush_run(&store, 4..6);
    // A table without rows.
    flush_run(&store, 0..0);
    let absent = Vec::from_iter((0..10).filter(|no| !is_found(&store, *no)));
    assert_eq!(absent, [2, 7]);
    assert_eq!([probes(&store, &key(1)), probes(&store, &key(2))], [1, 2]);
}

#[test]
fn a_misplaced_or_corrupt_block_at_an_end_of_the_rows_hides_no_other_row() {
    const BLOCKS: u32 = 10;
    for (lost, is_misplaced) in [(0, true), (BLOCKS - 1, true), (0, false)] {
        let (dir, store) = new_store(UNCACHED);
        // Each of these entries fills a block.
        let value = [7; 5_000];
        let mut changes = ChangeList::default();
        changes.raw(Space::Meta, b"progress", Some(&value));
        store.commit(changes).expect("a commit");
        write(&store, 0..BLOCKS, Some(&value));
        store.flush().expect("a flush");
        let path = files(dir.path()).into_iter().max_by_key(|file| size(file));
        let path = path.expect("a table");
        let mut file = fs::read(&path).expect("read");
        // The padding and the metadata come first.
        let rows = super::lost_files::block_offsets(&file).split_off(2);
        let place = rows[lost as usize];
        if is_misplaced {
            file.copy_within(rows[5]..rows[6], place);
        } else {
            file[place + 100] ^= 1;
        }
        fs::write(&path, file).expect("written");
        for no in (0..BLOCKS).filter(|no| *no != lost) {
            assert!(is_found(&store, no), "key {no} without block {lost}");
        }
        let is_refused = store.get(Space::Rows, &key(lost)).is_err();
        assert!(is_refused || is_misplaced);
    }
}

#[test]
fn blocks_of_a_table_without_rows_do_not_make_gets_skip_another_table() {
    // The metadata and the row each fill a block of the same size.
    let table_with = |rows: std::ops::Range<u32>| {
        let (dir, store) = new_store(UNCACHED);
        let (value, mut changes) = ([7; 5_000], ChangeList::default());
        changes.raw(Space::Meta, &key(0), Some(&value));
        store.commit(changes).expect("a commit");
        write(&store, rows, Some(&value));
        store.flush().expect("a flush");
        let path = files(dir.path()).into_iter().max_by_key(|file| size(file));
        let path = path.expect("a table");
        let file = fs::read(&path).expect("read");
        // The padding comes first.
        let blocks = super::lost_files::block_offsets(&file).split_off(1);
        (dir, store, path, file, blocks)
    };
    let (_dir, store, path, mut file, blocks) = table_with(0..1);
    let (.., other, other_blocks) = table_with(0..0);
    for place in blocks[..3].windows(2) {
        file[place[0]..place[1]].copy_from_slice(&other[other_blocks[0]..other_blocks[1]]);
    }
    fs::write(&path, file).expect("written");
    assert_eq!(probes(&store, &key(0)), 1);
}
