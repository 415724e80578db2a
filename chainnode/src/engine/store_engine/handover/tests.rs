//! Handovers below the engine's interface: their cost, a full disk and corruption.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use catena_proto::ids::{Seq, SessionId};

use super::*;
use crate::engine::index_gc::IndexGc;
use crate::engine::memory::{MemorySnapshot, MemoryStore};
use crate::engine::{Batch, Engine, Progress, RowChange, SessionRowChange, StoredRow};

const PARENT: ShardId = ShardId::new(1);
const CHILD: ShardId = ShardId::new(2);
/// Keys of each half: more than one step moves.
const HALF: usize = ENTRIES_MAX + 500;

/// A store that counts the changes that it commits, and refuses them while it is full.
#[derive(Default)]
struct Disk {
    store: MemoryStore,
    changes: AtomicUsize,
    is_full: AtomicBool,
}

impl Store for Disk {
    type Snapshot<'a> = MemorySnapshot<'a>;

    fn name(&self) -> &'static str {
        self.store.name()
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.store.get(space, key)
    }

    fn snapshot(&self) -> Self::Snapshot<'_> {
        self.store.snapshot()
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        if self.is_full.load(Ordering::Relaxed) {
            let (engine, what) = (self.name(), "write");
            return Err(EngineError::Full { engine, what });
        }
        let count = changes.iter().count();
        self.changes.fetch_add(count, Ordering::Relaxed);
        self.store.commit(changes)
    }

    fn flush(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

fn key(no: usize) -> Bytes {
    format!("{no:06}").into()
}

fn batch(seq: u64) -> Batch {
    let progress = Progress {
        applied: Seq::new(seq),
        ..Progress::default()
    };
    Batch {
        progress,
        ..Batch::default()
    }
}

/// Returns an engine whose parent has keys that all expire at time 100.
fn filled() -> StoreEngine<Disk> {
    let engine = StoreEngine::open(Disk::default(), None).expect("a new store opens");
    let put = |no| RowChange {
        key: key(no),
        row: Some(StoredRow {
            value: Bytes::new(),
            version: Seq::new(1),
            expires: Some(LogTime::new(100)),
        }),
        seq: Seq::new(1),
    };
    let rows = (0..2 * HALF).map(put).collect();
    let first = Batch { rows, ..batch(1) };
    engine.apply(PARENT, first).expect("a batch");
    engine
}

fn split(engine: &StoreEngine<Disk>) -> Result<(), EngineError> {
    let (start, end) = (key(HALF), None);
    engine.split(PARENT, batch(2), CHILD, &KeyRange { start, end })
}

fn entries(engine: &StoreEngine<Disk>, shard: ShardId) -> usize {
    let mut count = 0;
    let (snapshot, prefix) = (engine.store.snapshot(), meta::expiry_prefix(shard));
    let walked = walk_prefix(&snapshot, &prefix, &mut |_, _| {
        count += 1;
        Ok(ControlFlow::Continue(()))
    });
    walked.expect("a walk");
    count
}

fn corrupt(engine: &StoreEngine<Disk>, key: &[u8]) {
    let mut changes = ChangeList::default();
    changes.raw(Space::Meta, key, Some(b"corrupt"));
    changes.commit_to(&engine.store).expect("a commit");
}

#[test]
fn a_split_writes_three_entries_and_an_idle_collector_of_either_half_moves_the_rest() {
    for shard in [PARENT, CHILD] {
        let (engine, mut gc) = (filled(), IndexGc::default());
        while gc.step(&engine, shard).expect("a step").more {}
        let take_changes = || engine.store.changes.swap(0, Ordering::Relaxed);
        take_changes();
        split(&engine).expect("a split");
        assert_eq!(take_changes(), 3, "each half's progress, and the handover");
        while gc.step(&engine, shard).expect("a step").more {
            assert!(take_changes() <= 2 * ENTRIES_MAX + 1);
        }
        assert_eq!([PARENT, CHILD].map(|s| entries(&engine, s)), [HALF; 2]);
        let engine = StoreEngine::open(engine.store, None).expect("the store opens");
        assert_eq!(*engine.handovers.lock(), []);
    }
}

#[test]
fn a_split_a_step_and_a_wipe_that_find_the_disk_full_can_be_repeated() {
    let engine = filled();
    let twice = |call: &dyn Fn() -> Result<(), EngineError>| {
        let before = engine.handovers.lock().clone();
        engine.store.is_full.store(true, Ordering::Relaxed);
        assert!(matches!(call(), Err(EngineError::Full { .. })));
        assert_eq!(*engine.handovers.lock(), before);
        engine.store.is_full.store(false, Ordering::Relaxed);
        call().expect("there is space again");
    };
    twice(&|| split(&engine));
    twice(&|| engine.continue_handover(CHILD).map(drop));
    let (start, end) = (Bytes::new(), Some(key(HALF)));
    let lower = KeyRange { start, end };
    twice(&|| engine.wipe(PARENT, &lower, Progress::default()));
    assert_eq!([PARENT, CHILD].map(|s| entries(&engine, s)), [0, HALF]);
}

#[test]
fn a_source_with_a_corrupt_index_can_be_wiped_and_its_child_keeps_every_deadline() {
    let engine = filled();
    split(&engine).expect("a split");
    let entry = meta::expiry_key(PARENT, LogTime::new(100), &key(HALF + 1));
    corrupt(&engine, &entry);
    let (start, end) = (Bytes::new(), Some(key(HALF)));
    let wiped = engine.wipe(PARENT, &KeyRange { start, end }, Progress::default());
    wiped.expect("a wipe");
    assert_eq!([PARENT, CHILD].map(|s| entries(&engine, s)), [0, HALF]);
}

#[test]
fn a_corrupt_session_does_not_stop_a_split_and_is_corrupt_in_the_child() {
    let (engine, session) = (filled(), SessionId::new(7));
    let sessions = vec![SessionRowChange::Used(session, LogTime::ZERO)];
    let used = Batch {
        sessions,
        ..batch(1)
    };
    engine.apply(PARENT, used).expect("a batch");
    corrupt(&engine, &MetaKey::Session(PARENT, session).encode());
    split(&engine).expect("a split");
    let found = engine.view().expect("a view").sessions(CHILD);
    assert!(matches!(found, Err(EngineError::Damaged { .. })));
}
