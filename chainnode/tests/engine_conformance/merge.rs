//! Merges: the end of the right shard's state, and deadlines that move to another clock.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_chainnode::engine::{
    Batch, Engine, EngineKind, PageLimit, Progress, RowRepair, SessionRowChange, row_digest,
};
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, LogTime, Seq, SessionId};
use catena_proto::merge::{MergeRecord, SealPosition};
use catena_proto::record::ORIGIN_NONE;
use catena_proto::transaction::LogPosition;

use crate::engine_conformance::crash::copy_of;
use crate::engine_conformance::expiry_index::put_expiring;
use crate::engine_conformance::fixtures::{SHARD, batch, has_disk, key, progress, try_open};
use crate::engine_conformance::split::{
    CHILD, KEYS, MIDDLE, deadline, expired, filled, keys, split,
};

/// The right shard's log time at the merge.
const RIGHT_TIME: u64 = 200;
/// Distances between the clocks. The last one would move half of the deadlines before log time 1.
const SHIFTS: [i64; 4] = [0, 30, -30, -150];
const ALL: PageLimit = PageLimit {
    rows: usize::MAX,
    bytes: usize::MAX,
};

fn record(shift: i64) -> MergeRecord {
    MergeRecord {
        seal: SealPosition {
            shard: CHILD,
            recovered: Epoch::ZERO,
            seq: Seq::new(8),
            origin: ORIGIN_NONE,
        },
        range: keys(MIDDLE..KEYS),
        log_time: LogTime::new(RIGHT_TIME.saturating_add_signed(shift)),
        shifted_from: LogTime::new(RIGHT_TIME),
    }
}

/// Takes at most `steps_max` steps. Returns true if the merge is done.
fn merge(engine: &dyn Engine, record: &MergeRecord, steps_max: usize) -> bool {
    let step = || engine.merge(SHARD, &Bytes::new(), &progress(9), record);
    (0..steps_max).any(|_| step().expect("a step"))
}

/// Returns a key's deadline after merges with these shifts.
fn due(no: u64, shifts: &[i64]) -> u64 {
    let shifts = shifts.iter().filter(|_| no >= MIDDLE);
    shifts.fold(deadline(no), |at, ms| at.saturating_add_signed(*ms).max(1))
}

/// Checks each row's deadline in every kind of read, and that the left shard finds it just then.
fn assert_deadlines(engine: &dyn Engine, due: impl Fn(u64) -> u64) {
    let view = engine.view().expect("a view");
    let page = view.page(&KeyRange::all(), ALL, false).expect("a page");
    let digests = view.prints(&KeyRange::all(), ALL).expect("digests");
    assert_eq!(page.rows.len() as u64, KEYS);
    for (no, ((key, row), (_, digest))) in (0..).zip(page.rows.iter().zip(&digests.rows)) {
        assert_eq!(row.expires, Some(LogTime::new(due(no))), "key {no}");
        assert_eq!(*digest, row_digest(row), "key {no}");
        let reads = [view.get(key).ok(), engine.get(key).ok()];
        for read in reads.into_iter().chain(engine.get_cached(key).map(Some)) {
            assert_eq!(read, Some(Some(row.clone())), "key {no}");
        }
    }
    drop(view);
    for until in [2, 150, 1000] {
        let expected = BTreeSet::from_iter((0..KEYS).filter(|no| due(*no) < until).map(key));
        assert!(expired(engine, SHARD, until, false) == expected, "{until}");
    }
}

pub(crate) fn the_left_shard_finds_all_keys_at_their_deadlines(kind: EngineKind) {
    for shift in SHIFTS {
        let (_dir, engine) = filled(kind);
        // The handover of the split is still unfinished.
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        (0..KEYS).for_each(|no| drop(engine.get(&key(no))));
        assert!(merge(&*engine, &record(shift), 100));
        assert_deadlines(&*engine, |no| due(no, &[shift]));
    }
}

pub(crate) fn a_merge_after_the_handover_takes_one_step(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    let shifts = [-150, 70, 30];
    for (done, shift) in shifts.into_iter().enumerate() {
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        assert!(engine.is_handing_over(CHILD));
        while engine.continue_handover(CHILD).expect("a step") {}
        assert!(!engine.is_handing_over(CHILD));
        assert!(merge(&*engine, &record(shift), 1));
        assert_deadlines(&*engine, |no| due(no, &shifts[..=done]));
    }
}

pub(crate) fn overdue_keys_expire_although_their_entries_get_one_deadline(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    // Each key keeps a stale entry with a later deadline.
    let rows = (MIDDLE..KEYS).map(|no| put_expiring(&key(no), 3, 99));
    let written = engine.apply(CHILD, batch(rows.collect(), 3));
    written.expect("a batch");
    assert!(merge(&*engine, &record(-199), 100));
    assert!(expired(&*engine, SHARD, 2, false) == (MIDDLE..KEYS).map(key).collect());
}

pub(crate) fn a_deadline_before_the_shift_itself_still_expires(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(merge(&*engine, &record(30), 100));
    let early = vec![put_expiring(&key(MIDDLE), 10, 5)];
    engine.apply(SHARD, batch(early, 10)).expect("a batch");
    assert_eq!(expired(&*engine, SHARD, 50, false), [key(MIDDLE)].into());
}

pub(crate) fn later_writes_repairs_and_wipes_keep_their_deadlines(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(merge(&*engine, &record(30), 100));
    let write_all = |version, at| {
        let rows = (0..KEYS).map(|no| put_expiring(&key(no), version, at));
        let written = engine.apply(SHARD, batch(rows.collect(), version));
        written.expect("a batch");
    };
    (0..KEYS).for_each(|no| drop(engine.get(&key(no))));
    write_all(10, 500);
    assert_deadlines(&*engine, |_| 500);

    let last = key(KEYS - 1);
    engine.look_at(&last);
    let repair = RowRepair {
        found: (engine.get(&last).expect("a read").as_ref()).map(row_digest),
        row: put_expiring(&last, 10, 140).row,
        key: last,
        as_of: Seq::new(10),
        wipes: engine.wipes(),
    };
    engine.mend(SHARD, &repair).expect("a repair");
    assert_deadlines(&*engine, |no| if no == KEYS - 1 { 140 } else { 500 });

    // Another history may have a clock that is before all of the old deadlines.
    let wiped = engine.wipe(SHARD, &KeyRange::all(), Progress::default());
    wiped.expect("a wipe");
    write_all(1, 5);
    assert_deadlines(&*engine, |_| 5);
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
    assert!(merge(&*engine, &record(0), 100));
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
    if !has_disk(kind) {
        return;
    }
    let (dir, engine) = filled(kind);
    // Stale entries between the live ones make each handover take more than one step.
    for version in [0, 1] {
        let due = |no| deadline(no) + 1 - version;
        let rows = (0..KEYS).map(|no| put_expiring(&key(no), version, due(no)));
        engine
            .apply(SHARD, batch(rows.collect(), 1))
            .expect("a batch");
    }
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    let (record, mut is_merged) = (record(30), false);
    while !is_merged || engine.is_handing_over(SHARD) {
        if is_merged {
            engine.continue_handover(SHARD).expect("a step");
        } else {
            is_merged = merge(&*engine, &record, 1);
        }
        engine.flush().expect("a flush");
        let copy = copy_of(dir.path());
        let restarted = try_open(kind, copy.path()).expect("the copy opens");
        assert!(is_merged || merge(&*restarted, &record, 100));
        assert_deadlines(&*restarted, |no| due(no, &[30]));
    }
}

pub(crate) fn a_split_can_undo_a_merge_during_its_handover(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(merge(&*engine, &record(30), 100));
    split(&*engine, SHARD, 10, CHILD, MIDDLE..KEYS);
    for (shard, nos) in [(CHILD, MIDDLE..KEYS), (SHARD, 0..MIDDLE)] {
        let early = nos.filter(|no| due(*no, &[30]) < 150);
        assert!(
            expired(&*engine, shard, 150, false) == early.map(key).collect(),
            "{shard}"
        );
    }
}
