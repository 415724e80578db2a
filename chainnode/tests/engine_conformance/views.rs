//! Snapshot isolation during concurrent writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use catena_chainnode::engine::{EngineKind, EngineOptions, View};
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;

use crate::engine_conformance::fixtures::{
    EVERYTHING, SHARD, SMALL, batch, delete, key, new_engine, new_engine_with, progress, put,
};

const KEYS: u64 = 64;

/// A view does not change while a writer continues.
pub(crate) fn a_view_does_not_change(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    let rows = (0..KEYS).map(|no| put(&key(no), 1)).collect();
    engine.apply(SHARD, batch(rows, 1)).expect("a batch");

    let view = engine.view().expect("a view");
    let all = |view: &dyn View| {
        view.page(&KeyRange::all(), EVERYTHING, false)
            .expect("a page")
    };
    let frozen = all(&*view);
    assert_eq!(frozen.rows.len() as u64, KEYS);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for seq in 2..300 {
                let gone = (0..KEYS).filter(|no| no % 5 == seq % 5);
                let mut rows: Vec<_> = gone.map(|no| delete(&key(no), seq)).collect();
                rows.extend(
                    (0..KEYS)
                        .filter(|no| no % 5 != seq % 5)
                        .map(|no| put(&key(no), seq)),
                );
                rows.push(put(&key(1000 + seq), seq));
                engine.apply(SHARD, batch(rows, seq)).expect("a batch");
            }
        });
        while !writer.is_finished() {
            assert_eq!(all(&*view), frozen);
        }
        for _ in 0..20 {
            assert_eq!(all(&*view), frozen);
            let backwards = view.page(&KeyRange::all(), EVERYTHING, true);
            let backwards = backwards.expect("a page").rows;
            assert!(backwards.iter().rev().eq(&frozen.rows));
            assert_eq!(view.progress(SHARD).expect("progress"), progress(1));
            assert_eq!(
                view.get(&key(7)).expect("a row").map(|row| row.version),
                Some(Seq::new(1))
            );
            assert_eq!(view.get(&key(1002)).expect("no row"), None);
        }
        writer.join().expect("the view does not block the writer");
    });
    let view = engine.view().expect("a view");
    assert_eq!(view.progress(SHARD).expect("progress"), progress(299));
}

/// Every batch writes all keys and the progress with one `seq`, and no view shows two different
/// ones.
///
/// Large batches and many short views make it likely that a view is taken during a flush, when a
/// faulty snapshot would be torn.
pub(crate) fn rows_and_progress_are_from_one_snapshot(kind: EngineKind) {
    const LAST: u64 = 1500;
    const WIDE: u64 = 256;
    let some_batches = EngineOptions {
        write_buffer_bytes: 1 << 20,
        ..SMALL
    };
    let (_dir, engine) = new_engine_with(kind, some_batches);
    let returned = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            for seq in 1..=LAST {
                let rows = (0..WIDE).map(|no| put(&key(no), seq)).collect();
                engine.apply(SHARD, batch(rows, seq)).expect("a batch");
                returned.store(seq, Ordering::SeqCst);
            }
        });
        let mut seen = Seq::ZERO;
        for round in 0_u64.. {
            let view = engine.view().expect("a view");
            let applied = view.progress(SHARD).expect("progress").applied;
            assert!(applied >= seen, "the applied position never decreases");
            seen = applied;
            for no in [0, WIDE / 2, WIDE - 1] {
                let version = view.get(&key(no)).expect("a row").map(|row| row.version);
                assert_eq!(version.unwrap_or_default(), applied);
            }
            if round % 64 == 0 {
                let page = view.page(&KeyRange::all(), EVERYTHING, round % 128 == 0);
                let page = page.expect("a page");
                let expected = if applied == Seq::ZERO { 0 } else { WIDE };
                assert_eq!(page.rows.len() as u64, expected);
                assert!(page.rows.iter().all(|(_, row)| row.version == applied));
            }
            drop(view);
            // A point read includes every batch whose `apply` has returned.
            let acknowledged = Seq::new(returned.load(Ordering::SeqCst));
            let newest = engine.get(&key(0)).expect("a row");
            assert!(newest.map_or(Seq::ZERO, |row| row.version) >= acknowledged);
            if applied == Seq::new(LAST) {
                break;
            }
        }
    });
}
