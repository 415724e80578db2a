//! The change from legacy tables to the current format, and the effects of compression.

use super::*;

const ROWS: u32 = 6_000;

fn assert_rows(store: &LsmStore) {
    assert_eq!(count_rows(store).expect("a walk"), ROWS as usize / 2);
    for no in 0..ROWS {
        let found = store.get(Space::Rows, &key(no)).expect("a read");
        let expected = (no % 2 == 1).then(|| vec![(no % 3 == 0).into(); 500]);
        assert_eq!(found.map(Vec::from), expected, "key {no}");
    }
}

#[test]
fn legacy_tables_are_rewritten_one_at_a_time() {
    let (dir, store) = new_store_in(TableFormat::Legacy, OPTIONS);
    write(&store, (1..ROWS).step_by(2), Some(&[0; 500]));
    write(&store, (3..ROWS).step_by(6), Some(&[1; 500]));
    write(&store, (0..ROWS).step_by(2), None);
    store.flush().expect("a flush");
    while store.compaction.compactor.run_step().expect("a step") {}
    let usage = store.disk_usage();
    assert_eq!(store.stats().legacy_bytes, usage.disk_bytes);
    drop(store);
    use_legacy_tables(dir.path(), false);

    // One step between restarts.
    let mut steps = 0;
    loop {
        let storage = Arc::new(Storage::open(dir.path(), OPTIONS).expect("the store opens"));
        let compactor = compaction::Compactor::new(Arc::clone(&storage));
        if storage.version().legacy_bytes() == 0 {
            break;
        }
        assert!(compactor.run_step().expect("a step") && steps < 20);
        assert!(storage.version().bytes() <= usage.disk_bytes + (64 << 10));
        steps += 1;
    }
    assert!(steps >= 2);
    assert_eq!(files(dir.path()).len(), fs::read_dir(&dir).unwrap().count());
    assert_rows(&open_store(dir.path(), OPTIONS));
}

#[test]
fn an_idle_store_rewrites_its_legacy_tables_after_its_start() {
    let (dir, store) = new_store_in(TableFormat::Legacy, QUIET);
    write(&store, 0..100, Some(b"value"));
    store.flush().expect("a flush");
    assert!(store.stats().legacy_bytes > 0);
    drop(store);
    use_legacy_tables(dir.path(), false);
    let store = open_store(dir.path(), QUIET);
    catena_testkit::wait_until("the rewrite", || store.stats().legacy_bytes == 0);
    assert_eq!(count_rows(&store).expect("a walk"), 100);
}

#[test]
fn compression_threads_compress_the_values_and_keep_every_entry_in_order() {
    let value = |no: u32| match no % 5 {
        0 => None,
        1 => Some(Vec::new()),
        2 if no > 2_500 => Some(noise(1_000)),
        _ if no == 999 => Some(vec![1; 1 << 20]),
        _ => Some(no.to_be_bytes().repeat(500)),
    };
    let entries =
        Vec::from_iter((0..3_000).map(|no| (table_key(Space::Rows, &key(no)), value(no))));
    let (dir, store) = new_store(QUIET);
    drop(store);
    let storage = Storage::open(dir.path(), QUIET).expect("the store opens");
    let options = TableOptions {
        // The writer itself thus leaves almost all values as they reach it.
        defers_compression: true,
        compression_threads: 3,
        ..storage.table_options()
    };
    let written = storage.dir.write(options, |table| {
        let mut all = entries.iter();
        all.try_for_each(|(key, value)| table.add(key, value.as_deref().map(Into::into)))
    });
    let (table, keys) = written.expect("a table");
    assert!(table.info.bytes < table.info.plain_bytes() / 8);
    let runs = [version::SortedRun(vec![(table, keys.clone()).into()])];
    let mut stored = cursor::Merge::new(&runs, &keys, false);
    for (key, value) in entries {
        let entry = stored.advance().expect("a read").expect("an entry");
        let found = entry.value().map(|value| value.decode().expect("a value"));
        assert!(entry.key() == &key[..] && found == value, "{key:?}");
    }
}

#[test]
fn a_busy_store_compresses_later_and_only_what_gains_from_it() {
    for (value, is_compressible) in [(vec![7; 1_000], true), (noise(1_000), false)] {
        let (dir, store) = new_store(QUIET);
        drop(store);
        let storage = Storage::open(dir.path(), QUIET).expect("the store opens");
        let later = std::time::Instant::now() + std::time::Duration::from_secs(3_600);
        storage.deferral.on_first_commit(later);
        storage.deferral.on_flush(later, 1 << 30);
        let mut changes = ChangeList::default();
        for no in 0..1_000 {
            changes.raw(Space::Rows, &key(no), Some(&value));
        }
        storage.commit(changes);
        storage.flush().expect("a flush");
        let flushed_bytes = storage.version().bytes();
        assert!(flushed_bytes > 950_000);
        drop(storage);

        // The manifest remembers what is left to do.
        let storage = Arc::new(Storage::open(dir.path(), QUIET).expect("the store opens"));
        assert_eq!(storage.version().deferred_bytes() > 0, is_compressible);
        let compactor = compaction::Compactor::new(Arc::clone(&storage));
        let pinned = storage.version();
        assert_eq!(compactor.run_step().expect("a step"), is_compressible);
        assert_eq!(storage.dir.open_tables(), 1 + usize::from(is_compressible));
        drop(pinned);
        assert_eq!(storage.dir.open_tables(), 1);
        assert_eq!(storage.version().deferred_bytes(), 0);
        assert_eq!(
            storage.version().bytes() < flushed_bytes / 10,
            is_compressible
        );
        drop((compactor, storage));
        let store = open_store(dir.path(), QUIET);
        assert_eq!(count_rows(&store).expect("a walk"), 1_000);
        let found = store.get(Space::Rows, &key(500)).expect("a read");
        assert_eq!(found.map(Vec::from), Some(value));
    }
}

#[test]
fn garbage_is_reclaimed_although_it_takes_less_space_than_the_live_rows_without_compression() {
    let (dir, store) = new_store(OPTIONS);
    // A quarter of each value is incompressible.
    let value = [noise(2_500), vec![7; 7_500]].concat();
    write(&store, 0..4_000, Some(&value));
    store.flush().expect("a flush");
    let backlog_bytes = || store.stats().compression_backlog_bytes;
    catena_testkit::wait_until("the compression", || backlog_bytes() == 0);
    let usage = store.disk_usage();
    assert!(usage.disk_bytes < 12 << 20 && usage.live_bytes > usage.disk_bytes / 4 * 3);
    write(&store, (0..4_000).filter(|no| no % 3 != 0), None);
    store.flush().expect("a flush");
    wait_for_size(dir.path(), usage.disk_bytes / 2);
}

#[test]
fn a_requested_compaction_leaves_nothing_of_a_deleted_value_in_a_dictionary() {
    // The deletes start a compaction in the background, which the requested one meets.
    let (dir, store) = new_store(OPTIONS);
    let secret = noise(1_000);
    write(&store, 0..3_000, Some(&secret));
    write(&store, 3_000..4_000, Some(&[7; 1_000]));
    store.flush().expect("a flush");
    write(&store, 0..3_000, None);
    compact_after_flush(&store);
    assert_eq!(count_rows(&store).expect("a walk"), 1_000);
    drop(store);
    for file in files(dir.path()) {
        let bytes = fs::read(file).expect("a file");
        assert!(!bytes.windows(16).any(|part| part == &secret[500..516]));
    }
}

#[test]
fn long_keys_take_little_space() {
    let (_dir, store) = new_store(QUIET);
    let mut changes = ChangeList::default();
    for no in 0..2_000 {
        changes.raw(Space::Rows, &[vec![7; 4_000], key(no)].concat(), Some(b"1"));
    }
    store.commit(changes).expect("a commit");
    compact_after_flush(&store);
    let bytes = store.disk_usage().disk_bytes;
    assert!(bytes < 2_000 * 1_000, "{bytes}");
}

fn compact_after_flush(store: &LsmStore) {
    store.flush().expect("a flush");
    compact(store).expect("a compaction");
}
