use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use proptest::prelude::*;

use super::*;

fn row(version: u64) -> Option<StoredRow> {
    Some(StoredRow {
        value: Bytes::from_static(b"value"),
        version: Seq::new(version),
        expires: None,
    })
}

fn read(cache: &RowCache, stored: Option<StoredRow>) -> Option<StoredRow> {
    cache
        .get(b"key", || Ok::<_, ()>(stored))
        .expect("the read succeeds")
}

fn write(cache: &RowCache, key: &[u8], row: Option<StoredRow>) {
    let (key, seq) = (Bytes::copy_from_slice(key), Seq::ZERO);
    cache.update(&[RowChange { key, row, seq }]);
}

fn holds(cache: &RowCache, key: &[u8]) -> bool {
    cache
        .get(key, || Err(super::super::rows::corrupt(key)))
        .is_ok()
}

proptest! {
    /// Uses a ring that wraps constantly, and whose position may be about to overflow.
    #[test]
    fn reads_always_match_the_store(
        steps in prop::collection::vec((0..16_u8, 0..40, prop::option::of(0..300_usize)), 0..300),
        bytes in 0..2_000_u64,
        is_old: bool,
    ) {
        let (cache, mut store) = (RowCache::new(bytes), vec![None; 16]);
        if is_old {
            cache.rows.write().ring.age();
        }
        for (no, (key, action, len)) in (1..).zip(steps) {
            let stored = &mut store[usize::from(key)];
            if action == 0 {
                *stored = None;
                cache.clear();
            } else if action == 1 {
                cache.lend(4 * len.unwrap_or(0) as u64);
            } else if action < 20 {
                *stored = len.map(|len| StoredRow {
                    value: vec![no as u8; len].into(),
                    version: Seq::new(no << (no % 55)),
                    expires: (no % 2 == 0).then_some(LogTime::new(no)),
                });
                write(&cache, &[key], stored.clone());
            } else {
                let found = cache.get(&[key], || Ok::<_, ()>(stored.clone()));
                prop_assert_eq!(&found.expect("the read succeeds"), stored);
            }
        }
    }
}

#[test]
fn keys_that_share_a_slot_are_distinguished() {
    let cache = RowCache::new(1 << 20);
    cache
        .rows
        .write()
        .put(cache.hash(b"key"), b"other", row(1).as_ref());
    assert_eq!(read(&cache, row(2)), row(2));
}

/// Reads `old` from the store, and runs `happens` before the result is inserted.
fn read_while(cache: &RowCache, key: &[u8], old: Option<StoredRow>, happens: impl FnOnce()) {
    let found = cache.get(key, || {
        happens();
        Ok::<_, ()>(old.clone())
    });
    assert_eq!(found.expect("the read succeeds"), old);
}

#[test]
fn present_and_absent_rows_are_cached_until_invalidated() {
    let cache = RowCache::new(1 << 20);
    assert_eq!(read(&cache, row(1)), row(1));
    assert_eq!(read(&cache, row(2)), row(1));
    cache.invalidate(b"key");
    assert_eq!(read(&cache, None), None);
    assert_eq!(read(&cache, row(3)), None);
    cache.invalidate(b"key");
    assert_eq!(read(&cache, row(3)), row(3));
}

#[test]
fn a_row_that_changes_during_its_read_is_not_cached() {
    let cache = RowCache::new(1 << 20);
    read_while(&cache, b"key", row(1), || cache.invalidate(b"key"));
    read_while(&cache, b"key", row(3), || cache.clear());
    assert_eq!(read(&cache, row(2)), row(2));
}

#[test]
fn a_written_row_is_cached_despite_a_concurrent_read() {
    let cache = RowCache::new(1 << 20);
    let key = Bytes::from_static(b"key");
    let renew = |row: Option<StoredRow>| write(&cache, &key, row);
    renew(row(1));
    assert_eq!(read(&cache, row(9)), row(1));
    renew(None);
    assert_eq!(read(&cache, row(9)), None);
    cache.invalidate(&key);
    read_while(&cache, &key, row(2), || renew(row(3)));
    assert_eq!(read(&cache, row(9)), row(3));
}

#[test]
fn writes_evict_nothing_from_a_full_cache() {
    let cache = RowCache::new(1 << 20);
    let key = |at: u32| Bytes::copy_from_slice(&at.to_le_bytes());
    let renew = |at: u32, to: u64| write(&cache, &key(at), row(to));
    for at in 0..40_000 {
        renew(at, 1);
    }
    // This miss evicts a segment, whose space is only for further misses.
    read(&cache, row(1));
    let held = (0..40_000).find(|at| holds(&cache, &key(*at)));
    let held = held.expect("some rows are cached");
    let count = || (0..=40_000).filter(|at| holds(&cache, &key(*at))).count();
    let before = count();
    renew(held, 2);
    renew(40_000, 2);
    assert_eq!((count(), holds(&cache, &key(40_000))), (before, false));
    let found = cache.get(&key(held), || Ok::<_, ()>(row(9)));
    assert_eq!(found.expect("the read succeeds"), row(2));
    // A concurrent read does not insert the old row.
    read_while(&cache, &key(40_000), row(2), || renew(40_000, 3));
    let found = cache.get(&key(40_000), || Ok::<_, ()>(row(3)));
    assert_eq!(found.expect("the read succeeds"), row(3));
}

#[test]
fn a_failed_read_is_not_cached() {
    let cache = RowCache::new(1 << 20);
    let failed = cache.get(b"key", || Err(super::super::rows::corrupt(b"key")));
    assert!(failed.is_err());
    assert_eq!(read(&cache, row(2)), row(2));
}

fn bytes_of(cache: &RowCache) -> usize {
    let rows = cache.rows.read();
    rows.index.bytes() + rows.ring.bytes()
}

#[test]
fn the_size_is_bounded_also_after_lending_memory() {
    let cache = RowCache::new(1 << 20);
    for lent in [0, 1 << 19] {
        cache.lend(lent as u64);
        for at in 0..80_000_u32 {
            let found = cache.get(&at.to_le_bytes(), || Ok::<_, ()>(row(1)));
            assert_eq!(found.expect("the read succeeds"), row(1));
        }
        let found = (0..80_000_u32).filter(|at| holds(&cache, &at.to_le_bytes()));
        assert!(found.count() > 10_000);
        assert!(bytes_of(&cache) + lent <= 1 << 20);
    }
}

#[test]
fn a_large_value_is_cached_by_a_read_and_a_huge_one_never() {
    let cache = RowCache::new(64 << 20);
    let of = |bytes: usize| {
        let value = Bytes::from(vec![7; bytes]);
        row(1).map(|row| StoredRow { value, ..row })
    };
    write(&cache, b"key", row(1));
    write(&cache, b"key", of(WRITTEN_BYTES_MAX + 1));
    assert_eq!(read(&cache, of(1 << 16)), of(1 << 16));
    assert_eq!(read(&cache, of(60_000)), of(60_000));
    assert_eq!(read(&cache, row(2)), of(60_000));
}

#[test]
fn memory_grows_with_the_rows_and_the_index_loses_few_while_it_doubles() {
    let cache = RowCache::new(1 << 30);
    assert!(bytes_of(&cache) < 2 << 20);
    let version = |at: u32| u64::from(at) + 1;
    for at in 0..150_000_u32 {
        write(&cache, &at.to_le_bytes(), row(version(at)));
    }
    let is_held = |at: &u32| cache.get(&at.to_le_bytes(), || Err(())) == Ok(row(version(*at)));
    assert!((0..150_000).filter(is_held).count() > 149_000);
    assert!(cache.rows.read().index.bytes() >= 8 << 20);
}

#[test]
fn a_change_still_counts_after_its_bucket_has_split() {
    let (mut index, hasher) = (Index::new(1 << 30), RandomState::default());
    let hashes = |count: u32| (0..count).map(|at| Hash::new(hasher.hash_one(at)));
    hashes(100).for_each(|hash| index.count_change(hash));
    let bytes = index.bytes();
    hashes(50_000).for_each(|hash| index.insert(hash, 1));
    assert!(index.bytes() > bytes);
    assert!(hashes(100).all(|hash| index.changes(hash) > 0));
}
