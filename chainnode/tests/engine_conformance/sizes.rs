//! Measurements and estimates of the size of key ranges.

use bytes::Bytes;
use catena_chainnode::engine::open::open;
use catena_chainnode::engine::{Engine, EngineKind, PageLimit, Progress, RowChange, StoredRow};
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;

use crate::engine_conformance::fixtures::{
    EVERYTHING, QUIET, SHARD, batch, has_disk, key, new_engine_with, range,
};

/// The size of a row besides its value: a key of `key()`, and the overhead that the manual states.
const ROW_BYTES: u64 = 10 + 24;

/// Gives the keys with these numbers a value of `value_bytes`, or deletes them.
fn write(engine: &dyn Engine, numbers: std::ops::Range<u64>, value_bytes: Option<usize>) {
    let row = value_bytes.map(|bytes| StoredRow {
        value: Bytes::from(vec![7; bytes]),
        version: Seq::new(1),
        expires: None,
    });
    let change = |no| RowChange {
        key: key(no),
        row: row.clone(),
        seq: Seq::new(1),
    };
    let rows = numbers.map(change).collect();
    engine.apply(SHARD, batch(rows, 1)).expect("a batch");
}

pub(crate) fn a_small_range_is_measured_exactly(kind: EngineKind) {
    let (_dir, engine) = new_engine_with(kind, QUIET);
    write(&*engine, 0..300, Some(66));
    engine.flush().expect("a flush");
    write(&*engine, 0..100, Some(166));
    write(&*engine, 400..500, None);
    let measure = |range: &KeyRange, limit| engine.measure_size(range, limit).expect("a size");
    let all = measure(&KeyRange::all(), EVERYTHING);
    assert_eq!(all.bytes, 300 * (ROW_BYTES + 66) + 100 * 100);
    assert_eq!((all.exact, all.median()), (true, Some(&key(100))));
    assert_eq!(measure(&range(&key(100), None), EVERYTHING).bytes, 20_000);
    assert_eq!(measure(&range(b"z", Some(b"a")), EVERYTHING).bytes, 0);
    for (rows, bytes) in [(299, usize::MAX), (usize::MAX, 10_000)] {
        assert!(!measure(&KeyRange::all(), PageLimit { rows, bytes }).exact);
    }
}

#[track_caller]
fn assert_near(bytes: u64, mib: u64) {
    assert!(
        bytes.abs_diff(mib << 20) <= (mib << 20) / 4,
        "{bytes}, not {mib} MiB"
    );
}

pub(crate) fn an_estimate_follows_writes_deletes_wipes_and_restarts(kind: EngineKind) {
    let (dir, mut engine) = new_engine_with(kind, QUIET);
    let (all, upper) = (KeyRange::all(), range(&key(200), None));
    write(&*engine, 0..400, Some(128 << 10));
    let buffered = engine.estimate_size(&all);
    assert_near(buffered.bytes, 50);
    assert_near(engine.estimate_size(&upper).bytes, 25);
    assert!((&key(160)..&key(240)).contains(&buffered.median().expect("a median")));
    let limited = |bytes| {
        let limit = PageLimit { rows: 1000, bytes };
        engine.measure_size(&all, limit).expect("a size")
    };
    assert_eq!(limited(1 << 20), buffered, "a large range is not read");
    assert_near(limited(30 << 20).bytes, 50);

    if has_disk(kind) {
        engine.flush().expect("a flush");
        drop(engine);
        engine = open(kind, dir.path(), QUIET).expect("the engine opens again");
        assert_eq!(engine.estimate_size(&all), buffered);
    }
    write(&*engine, 0..100, None);
    write(&*engine, 100..200, Some(0));
    assert_near(engine.estimate_size(&all).bytes, 25);
    let wiped = engine.wipe(SHARD, &upper, Progress::default());
    wiped.expect("a wipe");
    assert!(engine.estimate_size(&all).bytes < 1 << 20);
}
