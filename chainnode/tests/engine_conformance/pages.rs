//! Range reads: limits, directions and edge cases.

use bytes::Bytes;
use catena_chainnode::engine::{EngineKind, PageLimit, Progress};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::ShardId;

use crate::engine_conformance::fixtures::{
    EVERYTHING, QUIET, SHARD, batch, delete, key, new_engine, new_engine_with, page_of, put, range,
    row,
};

/// A page ends at its row or byte limit, whichever comes first. An oversized first row is still
/// returned.
pub(crate) fn a_page_ends_at_its_limit_and_reports_more(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    // Rows of equal length.
    let is_short = |key: &Bytes| row(key, 5).value.len() < 100;
    let keys: Vec<Bytes> = (0..).map(key).filter(is_short).take(10).collect();
    let rows = keys.iter().map(|key| put(key, 5)).collect();
    engine.apply(SHARD, batch(rows, 5)).expect("a batch");
    let one = keys[0].len() + row(&keys[0], 5).value.len();
    for reverse in [false, true] {
        let page = |rows, bytes| {
            let page = page_of(
                &*engine,
                &KeyRange::all(),
                PageLimit { rows, bytes },
                reverse,
            );
            (page.rows.len(), page.more)
        };
        assert_eq!(page(10, usize::MAX), (10, false));
        assert_eq!(page(9, usize::MAX), (9, true));
        assert_eq!(page(0, usize::MAX), (0, true));
        assert_eq!(page(10, 3 * one), (3, true));
        assert_eq!(page(10, 3 * one - 1), (2, true));
        assert_eq!(page(10, 0), (1, true));
        assert_eq!(page(10, 10 * one), (10, false));
    }
    let first = page_of(&*engine, &KeyRange::all(), EVERYTHING, true)
        .rows
        .swap_remove(0);
    assert_eq!(first, (keys[9].clone(), row(&keys[9], 5)));
}

/// A range without rows, or with reversed bounds, gives an empty page and does not panic.
pub(crate) fn empty_and_reversed_ranges_give_empty_pages(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    engine
        .apply(SHARD, batch(vec![put(&key(5), 1)], 1))
        .expect("a batch");
    for reverse in [false, true] {
        for (start, end) in [
            (&b"z"[..], None),
            (b"a", Some(&b"b"[..])),
            (b"z", Some(b"a")),
            (b"key-000005", Some(b"key-000005")),
            (b"", Some(b"")),
            (b"key-000005\0", None),
        ] {
            let page = page_of(&*engine, &range(start, end), EVERYTHING, reverse);
            assert!(page.rows.is_empty() && !page.more, "{start:?}..{end:?}");
        }
        let exact = range(b"key-000005", Some(b"key-000005\0"));
        assert_eq!(page_of(&*engine, &exact, EVERYTHING, reverse).rows.len(), 1);
    }
    assert_eq!(engine.get(b"").expect("no row"), None);
}

/// A wipe that takes several steps stores the given progress and leaves other shards unchanged.
pub(crate) fn a_long_range_is_wiped_and_its_neighbours_stay(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    let rows = (0..5000).map(|no| put(&key(no), 1)).collect();
    engine.apply(SHARD, batch(rows, 1)).expect("a batch");
    let neighbours = vec![put(&key(9000), 1), put(&b"a".as_slice().into(), 1)];
    let other = ShardId::new(2);
    engine.apply(other, batch(neighbours, 4)).expect("a batch");

    let wiped = range(&key(0), Some(&key(9000)));
    engine
        .wipe(SHARD, &wiped, Progress::default())
        .expect("a wipe");

    let view = engine.view().expect("a view");
    let left = view
        .page(&KeyRange::all(), EVERYTHING, false)
        .expect("a page");
    let left: Vec<_> = left.rows.into_iter().map(|(key, _)| key).collect();
    assert_eq!(left, [b"a".as_slice().into(), key(9000)]);
    assert_eq!(view.progress(SHARD).expect("progress"), Progress::default());
    assert_eq!(
        view.progress(other).expect("progress"),
        crate::engine_conformance::fixtures::progress(4)
    );
}

/// Steps that end on a deleted key skip no row and repeat none.
pub(crate) fn steps_over_deleted_keys_add_up_to_the_range(kind: EngineKind) {
    let (_dir, engine) = new_engine_with(kind, QUIET);
    let lives = |no: &u64| no % 10 == 3;
    let change = |no| {
        if lives(&no) {
            put(&key(no), 1)
        } else {
            delete(&key(no), 1)
        }
    };
    let applied = engine.apply(SHARD, batch((0..100).map(change).collect(), 1));
    applied.expect("a batch");
    let view = engine.view().expect("a view");
    for reverse in [false, true] {
        let (mut rest, mut found, mut steps) = (KeyRange::all(), Vec::new(), 0);
        loop {
            let step = view
                .page_step(&rest, EVERYTHING, reverse, 4)
                .expect("a step");
            found.extend(step.rows.into_iter().map(|(key, _)| key));
            steps += 1;
            match step.resume {
                Some(last) if reverse => rest.end = Some(last),
                Some(last) => rest.start = key_after(&last),
                None => break,
            }
        }
        if reverse {
            found.reverse();
        }
        assert_eq!(found, (0..100).filter(lives).map(key).collect::<Vec<_>>());
        assert!(
            kind != EngineKind::Fjall || steps == 90 / 4 + 1,
            "{steps} steps"
        );
    }
}
