//! Merges: the end of the right shard's state, and deadlines that move to another clock.

use std::collections::BTreeSet;

use catena_chainnode::engine::{
    Batch, Engine, EngineKind, ExpiryPosition, MergeStep, Progress, SessionRowChange,
};
use catena_proto::ids::{Epoch, LogTime, Seq, SessionId};
use catena_proto::internal::merge::{DeadlineShift, MergeRecord, SealPosition, Side};
use catena_proto::internal::transaction::LogPosition;
use catena_proto::record::ORIGIN_NONE;

use crate::engine_conformance::crash::copy_of;
use crate::engine_conformance::expiry_index::put_expiring;
use crate::engine_conformance::fixtures::{SHARD, batch, has_disk, key, progress, try_open};
use crate::engine_conformance::split::{
    CHILD, KEYS, MIDDLE, deadline, expired, filled, keys, split,
};

/// The distance by which a shift moves deadlines. It is less than their spread, so that a row which
/// moves twice would show.
const SHIFT: u64 = 30;

fn record(side: Option<Side>) -> MergeRecord {
    MergeRecord {
        seal: SealPosition {
            shard: CHILD,
            recovered: Epoch::ZERO,
            seq: Seq::new(8),
            origin: ORIGIN_NONE,
        },
        range: keys(MIDDLE..KEYS),
        log_time: LogTime::new(SHIFT),
        shift: side.map(|side| DeadlineShift {
            side,
            from: LogTime::ZERO,
        }),
    }
}

/// Takes at most `steps_max` steps. Returns true if the merge is done.
fn merge(engine: &dyn Engine, record: &MergeRecord, steps_max: usize) -> bool {
    let mut from = ExpiryPosition::default();
    for _ in 0..steps_max {
        match engine
            .merge(SHARD, &progress(9), record, from)
            .expect("a step")
        {
            MergeStep::Continue(next) => from = next,
            _ => return true,
        }
    }
    false
}

/// Checks each row's deadline and version, and that the left shard finds it just then.
fn assert_merged(engine: &dyn Engine, side: Option<Side>) {
    let due = |no: u64| match (side, no < MIDDLE) {
        (Some(Side::Left), true) | (Some(Side::Right), false) => deadline(no) + SHIFT,
        _ => deadline(no),
    };
    for no in 0..KEYS {
        let row = engine.get(&key(no)).expect("a read").expect("a row");
        let expected = (Seq::new(1), Some(LogTime::new(due(no))));
        assert_eq!((row.version, row.expires), expected, "{side:?}, key {no}");
    }
    for until in [150, 1000] {
        let expected = BTreeSet::from_iter((0..KEYS).filter(|no| due(*no) < until).map(key));
        assert!(
            expired(engine, SHARD, until, false) == expected,
            "{side:?}, until {until}"
        );
    }
}

pub(crate) fn the_left_shard_finds_all_keys_at_their_deadlines(kind: EngineKind) {
    for side in [None, Some(Side::Left), Some(Side::Right)] {
        let (_dir, engine) = filled(kind);
        // The handover of the split is still unfinished.
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        (0..KEYS).for_each(|no| drop(engine.get(&key(no))));
        assert!(merge(&*engine, &record(side), 100));
        assert_merged(&*engine, side);
    }
}

pub(crate) fn sessions_end_and_dependencies_pass_to_the_left_shard(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    let named = |shard, seq| LogPosition {
        shard,
        recovered: Epoch::ZERO,
        epoch: Epoch::new(1),
        seq: Seq::new(seq),
    };
    let third = CHILD.next();
    for (shard, positions) in [
        (SHARD, [named(CHILD, 3), named(third, 4)]),
        (CHILD, [named(third, 6), named(third.next(), 1)]),
    ] {
        let mut sessions = Vec::from(positions.map(SessionRowChange::Dependency));
        sessions.push(SessionRowChange::Used(SessionId::new(1), LogTime::ZERO));
        let rest = batch(Vec::new(), 7);
        engine
            .apply(shard, Batch { sessions, ..rest })
            .expect("a batch");
    }
    assert!(merge(&*engine, &record(None), 100));
    let view = engine.view().expect("a view");
    assert_eq!(view.progress(SHARD).ok(), Some(progress(9)));
    assert_eq!(view.progress(CHILD).ok(), Some(Progress::default()));
    for shard in [SHARD, CHILD] {
        assert!(view.sessions(shard).expect("a read").is_empty());
    }
    let inherited = vec![named(third, 6), named(third.next(), 1)];
    assert_eq!(view.dependencies(SHARD).ok(), Some(inherited));
    assert_eq!(view.dependencies(CHILD).ok(), Some(Vec::new()));
}

pub(crate) fn a_shift_resumes_after_a_crash_at_any_step(kind: EngineKind) {
    for side in [Side::Left, Side::Right]
        .into_iter()
        .filter(|_| has_disk(kind))
    {
        let (dir, engine) = filled(kind);
        // Stale entries between the live ones make the shift take more than one step.
        for version in [0, 1] {
            let due = |no| deadline(no) + 1 - version;
            let rows = (0..KEYS).map(|no| put_expiring(&key(no), version, due(no)));
            engine
                .apply(SHARD, batch(rows.collect(), 1))
                .expect("a batch");
        }
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        let record = record(Some(side));
        while !merge(&*engine, &record, 1) {
            engine.flush().expect("a flush");
            let copy = copy_of(dir.path());
            let restarted = try_open(kind, copy.path()).expect("the copy opens");
            assert!(merge(&*restarted, &record, 100));
            assert_merged(&*restarted, Some(side));
        }
    }
}

pub(crate) fn a_split_can_undo_a_merge_during_its_handover(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(merge(&*engine, &record(Some(Side::Left)), 100));
    split(&*engine, SHARD, 10, CHILD, MIDDLE..KEYS);
    for (shard, nos) in [(CHILD, MIDDLE..KEYS), (SHARD, 0..MIDDLE)] {
        assert!(
            expired(&*engine, shard, 1000, false) == nos.map(key).collect(),
            "{shard}"
        );
    }
}
