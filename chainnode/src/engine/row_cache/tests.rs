use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use proptest::prelude::*;

use super::index::Index;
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
            cache.shards[0].0.write().ring.age();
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
    let hash = cache.hash(b"key");
    cache
        .shard(hash)
        .write()
        .put(hash, b"other", row(1).as_ref());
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
    // These misses start the last segment, whose space is only for further misses.
    read(&cache, row(1));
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
    let shards = cache.shards.iter().map(|lock| lock.0.read());
    shards
        .map(|shard| shard.index.bytes() + shard.ring.bytes())
        .sum()
}

#[test]
fn the_size_is_bounded_also_after_lending_memory() {
    let cache = RowCache::new(1 << 20);
    for lent in [0, 1 << 19] {
        cache.lend(lent as u64);
        for at in (0..80_000_u32).flat_map(|at| [at, at]) {
            let found = cache.get(&at.to_le_bytes(), || Ok::<_, ()>(row(1)));
            assert_eq!(found.expect("the read succeeds"), row(1));
        }
        let found = (0..80_000_u32).filter(|at| holds(&cache, &at.to_le_bytes()));
        assert!(found.count() > 10_000);
        assert!(bytes_of(&cache) + lent <= 1 << 20);
    }
}

#[test]
fn a_long_value_is_cached_by_a_read() {
    let cache = RowCache::new(64 << 20);
    write(&cache, b"key", row(1));
    write(&cache, b"key", filled(7, WRITTEN_BYTES_MAX + 1));
    assert_eq!(read(&cache, filled(7, 60_000)), filled(7, 60_000));
    assert_eq!(read(&cache, row(2)), filled(7, 60_000));
}

fn filled(byte: u8, bytes: usize) -> Option<StoredRow> {
    let value = Bytes::from(vec![byte; bytes]);
    row(1).map(|row| StoredRow { value, ..row })
}

#[test]
fn a_large_value_is_shared_after_two_reads_and_until_its_row_changes() {
    let changes: [fn(&RowCache); 4] = [
        |cache| write(cache, b"key", filled(2, 1 << 20)),
        |cache| cache.invalidate(b"key"),
        |cache| cache.clear(),
        |cache| cache.large.clear(),
    ];
    for (change, bytes) in changes.into_iter().zip([65_535, 65_536, 100_000, 4 << 20]) {
        let cache = RowCache::new(64 << 20);
        read(&cache, filled(1, bytes));
        assert!(!holds(&cache, b"key"));
        read(&cache, filled(1, bytes));
        let [first, second] = [(); 2].map(|()| read(&cache, None).expect("it is cached"));
        assert_eq!(first.value.as_ptr(), second.value.as_ptr());
        assert!(Some(first) == filled(1, bytes));
        change(&cache);
        assert!(!holds(&cache, b"key"));
        for _ in 0..3 {
            assert!(read(&cache, filled(2, bytes)) == filled(2, bytes));
        }
    }
}

#[test]
fn a_large_value_that_changes_during_its_read_is_not_cached() {
    let cache = RowCache::new(64 << 20);
    read(&cache, filled(1, 1 << 20));
    let overtaken = || {
        write(&cache, b"key", filled(2, 1 << 20));
        Ok::<_, ()>(filled(1, 1 << 20))
    };
    cache.get(b"key", overtaken).expect("the read succeeds");
    assert!(!holds(&cache, b"key"));
}

#[test]
fn large_values_take_their_memory_from_the_small_rows() {
    const BYTES: usize = 16 << 20;
    let cache = RowCache::new(BYTES as u64);
    for no in 0..8000_u32 {
        write(&cache, &no.to_le_bytes(), filled(1, 4000));
    }
    for key in (0..100_u8).flat_map(|no| [[no]; 2]) {
        cache
            .get(&key, || Ok::<_, ()>(filled(2, 500_000)))
            .expect("the read succeeds");
    }
    let large_bytes = cache.large.bytes() as usize;
    assert!((BYTES / 8..=BYTES / 4).contains(&large_bytes));
    assert!(bytes_of(&cache) + large_bytes <= BYTES);
}

#[test]
fn memory_grows_with_the_rows_and_the_index_loses_few_while_it_doubles() {
    let cache = RowCache::new(1 << 30);
    assert!(bytes_of(&cache) < cache.shards.len() << 19);
    let version = |at: u32| u64::from(at) + 1;
    for at in 0..150_000_u32 {
        write(&cache, &at.to_le_bytes(), row(version(at)));
    }
    let is_held = |at: &u32| cache.get(&at.to_le_bytes(), || Err(())) == Ok(row(version(*at)));
    assert!((0..150_000).filter(is_held).count() > 149_000);
    let shards = cache.shards.iter().map(|lock| lock.0.read().index.bytes());
    assert!(shards.sum::<usize>() >= 4 << 20);
}

#[test]
fn a_change_still_counts_after_its_bucket_has_split() {
    let (mut index, hasher) = (Index::new(1 << 27), RandomState::default());
    let hashes = |count: u32| (0..count).map(|at| Hash::new(hasher.hash_one(at)));
    hashes(100).for_each(|hash| index.count_change(hash));
    let bytes = index.bytes();
    hashes(50_000).for_each(|hash| index.insert(hash, 1, 0));
    assert!(index.bytes() > bytes);
    assert!(hashes(100).all(|hash| index.changes(hash) > 0));
}

#[test]
fn as_many_keys_as_a_bucket_holds_are_admitted_although_they_take_turns() {
    for keys in 1..=7 {
        let index = Index::new(0);
        let mut missing = Vec::from_iter((1..=keys).map(|no| Hash::new(no << 32)));
        for _ in 0..24 {
            missing.retain(|hash| !index.note_miss(*hash));
        }
        assert_eq!(missing.len(), 0, "of {keys} keys");
    }
}

/// Reads keys, and returns how many missed.
fn misses(cache: &RowCache, keys: impl IntoIterator<Item = u32>) -> usize {
    let mut misses = 0;
    for no in keys {
        let found = cache.get(&no.to_le_bytes(), || {
            misses += 1;
            Ok::<_, ()>(row(no.into()))
        });
        assert_eq!(found, Ok(row(no.into())));
    }
    misses
}

#[test]
fn a_sweep_of_ten_times_the_cache_evicts_no_hot_row() {
    let cache = RowCache::new(1 << 20);
    misses(&cache, 1_000_000..1_100_000);
    let hot = || 0..1_000;
    misses(&cache, (0..16).flat_map(|_| hot()));
    let before = misses(&cache, hot());
    misses(&cache, 2_000_000..2_400_000);
    assert!(before < 10 && misses(&cache, hot()) < 10, "{before}");
}

#[test]
fn rows_that_are_read_now_and_then_outlast_a_stream_of_new_ones() {
    let cache = RowCache::new(4 << 20);
    let large = |no: u32| {
        let value = Bytes::from(vec![7; 500]);
        Ok::<_, ()>(row(no.into()).map(|row| StoredRow { value, ..row }))
    };
    assert_eq!(misses(&cache, (0..2_000).chain(0..2_000)) / 100, 20);
    for no in 1_000_000..1_010_000_u32 {
        assert_eq!(cache.get(&no.to_le_bytes(), || large(no)), large(no));
    }
    // Each round adds a quarter of the cache's size, in rows that are admitted but never hit.
    for round in 1..=20_u32 {
        for no in (round * 10_000..).take(2_000).flat_map(|no| [no, no]) {
            assert_eq!(cache.get(&no.to_le_bytes(), || large(no)), large(no));
        }
        let missed = misses(&cache, 0..2_000);
        assert!(missed < 100, "round {round}: {missed}");
    }
    let newest = (200_000..202_000_u32).filter(|no| holds(&cache, &no.to_le_bytes()));
    assert!(newest.count() > 1_800);
}

#[test]
fn a_locked_shard_delays_neither_a_read_of_another_nor_a_prefetch() {
    let cache = RowCache::new(64 << 20);
    let _locked = cache.shards[0].0.write();
    let is_free = |no: &u32| cache.shard_no(cache.hash(&no.to_le_bytes())) > 0;
    cache.prefetch(&[b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"]);
    assert!(misses(&cache, (0..1_000).filter(is_free)) > 400);
}

#[test]
fn the_hot_keys_are_those_that_were_read_again_and_are_bounded() {
    let cache = RowCache::new(64 << 20);
    misses(&cache, (0..1_000).chain(0..100));
    let number = |key: &Bytes| u32::from_le_bytes(*key.first_chunk().expect("a number"));
    let mut hot = Vec::from_iter(cache.hot_keys(1 << 20).iter().map(number));
    hot.sort_unstable();
    assert_eq!(hot, Vec::from_iter(0..100));
    assert!((1..=20).contains(&cache.hot_keys(20 * 36).len()));
}

#[test]
fn a_large_row_enters_a_cache_that_is_full_of_small_ones() {
    let cache = RowCache::new(4 << 20);
    misses(&cache, 0..200_000);
    let value = Bytes::from(vec![7; 30_000]);
    let large = row(1).map(|row| StoredRow { value, ..row });
    for key in [b"one", b"two"].into_iter().flat_map(|key| [key, key]) {
        assert_eq!(
            cache.get(key, || Ok::<_, ()>(large.clone())),
            Ok(large.clone())
        );
    }
    assert!(holds(&cache, b"one") && holds(&cache, b"two"));
}
