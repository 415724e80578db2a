//! Splits: the child's first state, and the handover of its expiry entries.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use catena_chainnode::engine::{
    Batch, Engine, EngineKind, ExpiryPosition, ExpirySearch, Progress, SessionRowChange,
    SharedEngine, SlotRow,
};
use catena_proto::access::SessionOwner;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, RequestNo, Seq, SessionId, ShardId, SlotNo};
use catena_proto::op::Outcome;
use tempfile::TempDir;

use crate::engine_conformance::crash::copy_of;
use crate::engine_conformance::expiry_index::put_expiring;
use crate::engine_conformance::fixtures::{
    QUIET, SHARD, batch, has_disk, key, new_engine_with, progress, put, try_open,
};

pub(crate) const CHILD: ShardId = ShardId::new(2);
/// More keys than one step of a handover visits.
pub(crate) const KEYS: u64 = 5000;
pub(crate) const MIDDLE: u64 = KEYS / 2;
/// A time after every deadline.
const LATE: u64 = 1000;

/// Returns a key's deadline. Each deadline is shared by keys of the whole range.
pub(crate) const fn deadline(no: u64) -> u64 {
    100 + no % 100
}

pub(crate) fn keys(nos: Range<u64>) -> KeyRange {
    KeyRange {
        start: key(nos.start),
        end: Some(key(nos.end)),
    }
}

pub(crate) fn filled(kind: EngineKind) -> (TempDir, SharedEngine) {
    let (dir, engine) = new_engine_with(kind, QUIET);
    let rows = (0..KEYS).map(|no| put_expiring(&key(no), 1, deadline(no)));
    let first = batch(rows.collect(), 1);
    engine.apply(SHARD, first).expect("a batch");
    (dir, engine)
}

pub(crate) fn split(
    engine: &dyn Engine,
    parent: ShardId,
    seq: u64,
    child: ShardId,
    nos: Range<u64>,
) {
    let split = engine.split(parent, batch(Vec::new(), seq), child, &keys(nos));
    split.expect("a split");
}

/// Searches as a head does: in the given direction first, then the rest from its start.
pub(crate) fn expired(
    engine: &dyn Engine,
    shard: ShardId,
    until: u64,
    newest_first: bool,
) -> BTreeSet<Bytes> {
    let end = ExpiryPosition::first_at(LogTime::new(until));
    let (mut rest, mut found) = (Some(ExpiryPosition::default()..end), BTreeSet::new());
    for step in 0..100 {
        let Some(span) = rest else {
            return found;
        };
        let search = ExpirySearch {
            span,
            newest_first: newest_first && step == 0,
            keys_max: 1000,
        };
        let result = engine.search_expiry_index(shard, &search);
        let result = result.expect("a search");
        found.extend(result.keys.into_iter().map(|(key, ..)| key));
        rest = result.rest;
    }
    panic!("the search of shard {shard} does not end");
}

#[track_caller]
fn assert_owns(engine: &dyn Engine, shard: ShardId, nos: Range<u64>) {
    let (found, expected) = (expired(engine, shard, LATE, false), nos.map(key).collect());
    let wrong: Vec<_> = found.symmetric_difference(&expected).take(3).collect();
    assert!(wrong.is_empty(), "shard {shard}: {wrong:?}");
}

/// The copy includes the changes of the split's own batch, and replaces what the child had.
pub(crate) fn the_child_starts_with_the_progress_and_sessions_of_its_parent(kind: EngineKind) {
    let (_dir, engine) = new_engine_with(kind, QUIET);
    let opened = |no: u64, seq| {
        let session = SessionId::new(no);
        [
            SessionRowChange::Used(session, LogTime::new(seq)),
            SessionRowChange::Owner(session, SessionOwner::from_bytes([7; 16])),
            SessionRowChange::Slot(SlotRow {
                session,
                slot: SlotNo::new(1),
                no: RequestNo::new(seq),
                seq: Seq::new(seq),
                outcome: Outcome::NotANumber,
            }),
        ]
    };
    let with = |sessions, seq| Batch {
        sessions,
        ..batch(vec![put(&key(seq), seq)], seq)
    };
    let old = with([opened(1, 1), opened(9, 1)].concat(), 1);
    engine.apply(CHILD, old).expect("a batch");
    let first = with([opened(1, 2), opened(2, 2), opened(3, 2)].concat(), 2);
    engine.apply(SHARD, first).expect("a batch");
    let mut last = with([opened(3, 3), opened(4, 3)].concat(), 3);
    let closed = SessionRowChange::Closed(SessionId::new(2));
    last.sessions.push(closed);
    let split = engine.split(SHARD, last, CHILD, &keys(3..9));
    split.expect("a split");

    let view = engine.view().expect("a view");
    let state = |shard| {
        let sessions = view.sessions(shard).expect("sessions");
        let owners = view.session_owners(shard).expect("owners");
        (view.progress(shard).expect("progress"), sessions, owners)
    };
    assert_eq!(state(CHILD), state(SHARD));
    let (reached, sessions, owners) = state(CHILD);
    let used = sessions.iter().map(|s| (s.session.get(), s.used.get()));
    assert_eq!(used.collect::<Vec<_>>(), [(1, 2), (3, 3), (4, 3)]);
    assert_eq!((reached, owners.len()), (progress(3), 3));
    assert_eq!(engine.get(&key(3)).expect("a read"), put(&key(3), 3).row);
}

/// This holds whichever half searches first, in both directions and for any deadline.
pub(crate) fn each_half_finds_exactly_its_own_expired_keys(kind: EngineKind) {
    for (is_child_first, newest_first) in [(true, true), (true, false), (false, true)] {
        let (_dir, engine) = filled(kind);
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        let mut halves = [(SHARD, 0..MIDDLE), (CHILD, MIDDLE..KEYS)];
        if is_child_first {
            halves.reverse();
        }
        for (shard, nos) in halves {
            let expected = nos.filter(|no| deadline(*no) < 195).map(key).collect();
            assert!(expired(&*engine, shard, 195, newest_first) == expected);
        }
    }

    // A child none of whose entries has moved yet must still learn when to search again.
    let (_dir, engine) = filled(kind);
    split(&*engine, SHARD, 2, CHILD, 99..100);
    let due = engine.due(CHILD, LogTime::new(50), 10).expect("a search");
    assert_eq!((due.keys, due.as_of), (Vec::new(), Seq::new(2)));
    assert!(due.next.is_some_and(|at| (51..=199).contains(&at.get())));
}

/// An increment keeps the deadline, so the old and the new entry have the same position.
pub(crate) fn a_key_that_is_rewritten_with_the_same_deadline_still_expires(kind: EngineKind) {
    let (_dir, engine) = filled(kind);
    let grandchild = ShardId::new(3);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    let rows = [MIDDLE, KEYS - 1].map(|no| put_expiring(&key(no), 3, deadline(no)));
    engine.apply(CHILD, batch(rows.into(), 3)).expect("a batch");
    split(&*engine, CHILD, 4, grandchild, KEYS - 10..KEYS);
    // The old entries arrive after the child's new one, and before the grandchild's.
    assert_owns(&*engine, SHARD, 0..MIDDLE);
    assert_owns(&*engine, CHILD, MIDDLE..KEYS - 10);
    assert_owns(&*engine, grandchild, KEYS - 10..KEYS);
}

pub(crate) fn both_halves_can_split_again_during_a_handover(kind: EngineKind) {
    let (dir, mut engine) = filled(kind);
    let [second, third, fourth] = [3, 4, 5].map(ShardId::new);
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(engine.continue_handover(CHILD).expect("a step"));
    split(&*engine, SHARD, 3, second, 1000..MIDDLE);
    split(&*engine, CHILD, 3, third, 3000..KEYS);
    split(&*engine, third, 4, fourth, 4000..KEYS);
    if has_disk(kind) {
        engine.flush().expect("a flush");
        drop(engine);
        engine = try_open(kind, dir.path()).expect("the engine opens");
    }
    assert_owns(&*engine, fourth, 4000..KEYS);
    assert_owns(&*engine, CHILD, MIDDLE..3000);
    assert_owns(&*engine, third, 3000..4000);
    assert_owns(&*engine, second, 1000..MIDDLE);
    assert_owns(&*engine, SHARD, 0..1000);
}

pub(crate) fn a_wipe_of_one_half_leaves_the_other_its_keys(kind: EngineKind) {
    let halves = [(SHARD, 0..MIDDLE), (CHILD, MIDDLE..KEYS)];
    for at in 0..2 {
        let ((wiped, gone), (other, kept)) = (halves[at].clone(), halves[1 - at].clone());
        let (_dir, engine) = filled(kind);
        split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
        let done = engine.wipe(wiped, &keys(gone.clone()), Progress::default());
        done.expect("a wipe");
        // A state transfer brings one of the rows back.
        let no = gone.start;
        let rows = vec![put_expiring(&key(no), 1, deadline(no))];
        engine.apply(wiped, batch(rows, 3)).expect("a batch");
        assert_owns(&*engine, other, kept);
        assert_owns(&*engine, wiped, no..no + 1);
    }
}

/// Crashes before and after the flush of the split, and of each step of its handover.
pub(crate) fn a_crash_keeps_all_of_a_split_or_none_and_the_handover_resumes(kind: EngineKind) {
    if !has_disk(kind) {
        return;
    }
    let (dir, engine) = filled(kind);
    let is_split_after_crash = || {
        let copy = copy_of(dir.path());
        let engine = try_open(kind, copy.path()).expect("the engine opens after a crash");
        let applied = |shard| {
            let view = engine.view().expect("a view");
            view.progress(shard).expect("progress").applied.get()
        };
        let is_split = applied(SHARD) == 2;
        assert_eq!(applied(CHILD), if is_split { 2 } else { 0 });
        let middle = if is_split { MIDDLE } else { KEYS };
        assert_owns(&*engine, CHILD, middle..KEYS);
        assert_owns(&*engine, SHARD, 0..middle);
        is_split
    };
    engine.flush().expect("a flush");
    split(&*engine, SHARD, 2, CHILD, MIDDLE..KEYS);
    assert!(!is_split_after_crash());
    engine.flush().expect("a flush");
    assert!(engine.continue_handover(SHARD).expect("a step"));
    assert!(is_split_after_crash());
    engine.flush().expect("a flush");
    assert!(!engine.continue_handover(SHARD).expect("a step"));
    assert!(is_split_after_crash());
}
