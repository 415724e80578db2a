//! The open records and dependencies of transactions, which an engine stores with a shard's sessions.

use bytes::Bytes;
use catena_chainnode::engine::{Batch, Engine, EngineKind, SessionRowChange};
use catena_proto::ids::{Epoch, Incarnation, Origin, Seq, ShardId};
use catena_proto::transaction::{
    AttemptId, Branch, Decision, LogPosition, OpenRecord, TransactionRecord,
};

use crate::engine_conformance::fixtures::{
    SHARD, batch, has_disk, new_engine, progress, range, try_open,
};

const CHILD: ShardId = ShardId::new(2);

const fn position(shard: u64, recovered: u64, seq: u64) -> LogPosition {
    LogPosition {
        shard: ShardId::new(shard),
        recovered: Epoch::new(recovered),
        epoch: Epoch::new(recovered + 1),
        seq: Seq::new(seq),
    }
}

fn decision(no: u64) -> OpenRecord {
    let (shard, seq) = (SHARD, Seq::new(no));
    let origin = Origin {
        epoch: Epoch::new(1),
        incarnation: Incarnation::new(1),
    };
    let record = TransactionRecord::Decision(Decision {
        attempt: AttemptId { no, shard, origin },
        home: Bytes::from_static(b"a"),
        branch: Branch::Changes,
        parts: vec![(range(b"a", None), position(1, 0, no))],
    });
    let bytes = record.encode();
    OpenRecord { seq, bytes }
}

/// Returns the batch at `seq` that opens and closes the records at these positions.
fn changes(seq: u64, opened: &[u64], closed: &[u64]) -> Batch {
    let opened = opened.iter().map(|no| (*no, Some(decision(*no).bytes)));
    let all = opened.chain(closed.iter().map(|no| (*no, None)));
    let change = |(no, bytes)| SessionRowChange::Transaction(Seq::new(no), bytes);
    Batch {
        sessions: all.map(change).collect(),
        ..batch(Vec::new(), seq)
    }
}

fn assert_open(engine: &dyn Engine, shard: ShardId, positions: &[u64]) {
    let view = engine.view().expect("a view");
    let expected = Vec::from_iter(positions.iter().copied().map(decision));
    assert_eq!(view.transactions(shard).expect("records"), expected);
    assert_eq!(view.sessions(shard).expect("sessions"), []);
}

pub(crate) fn a_split_copies_open_records_a_wipe_removes_them_and_a_restart_keeps_them(
    kind: EngineKind,
) {
    let (dir, engine) = new_engine(kind);
    let first = changes(256, &[1, 2, 256], &[]);
    engine.apply(SHARD, first).expect("a batch");
    let (last, upper) = (changes(300, &[299], &[2]), range(b"m", None));
    engine.split(SHARD, last, CHILD, &upper).expect("a split");
    assert_open(&*engine, CHILD, &[1, 256, 299]);

    let resolve = changes(301, &[], &[1]);
    engine.apply(CHILD, resolve).expect("a batch");
    assert_open(&*engine, SHARD, &[1, 256, 299]);
    let lower = range(b"", Some(b"m"));
    engine.wipe(SHARD, &lower, progress(0)).expect("a wipe");

    let mut engine = engine;
    if has_disk(kind) {
        engine.flush().expect("a flush");
        drop(engine);
        engine = try_open(kind, dir.path()).expect("the engine opens");
    }
    assert_open(&*engine, SHARD, &[]);
    assert_open(&*engine, CHILD, &[256, 299]);
}

pub(crate) fn dependencies_only_advance_and_pass_to_the_child_of_a_split(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    let naming = |seq, named: &[LogPosition]| Batch {
        sessions: Vec::from_iter(named.iter().copied().map(SessionRowChange::Dependency)),
        ..batch(Vec::new(), seq)
    };
    let stored = |shard| {
        let view = engine.view().expect("a view");
        assert_eq!(view.sessions(shard).expect("sessions"), []);
        view.dependencies(shard).expect("dependencies")
    };
    let first = [position(7, 0, 90), position(7, 0, 80), position(8, 0, 90)];
    engine.apply(SHARD, naming(1, &first)).expect("a batch");
    let last = naming(2, &[position(7, 0, 85), position(8, 5, 10)]);
    let (lower, upper) = (range(b"", Some(b"m")), range(b"m", None));
    engine.split(SHARD, last, CHILD, &upper).expect("a split");
    let latest = [position(7, 0, 90), position(8, 5, 10)];
    assert_eq!([SHARD, CHILD].map(stored), [latest; 2]);
    engine.wipe(SHARD, &lower, progress(0)).expect("a wipe");
    assert_eq!([SHARD, CHILD].map(stored), [Vec::new(), latest.to_vec()]);

    // A forced thaw undoes the recovery, and starts a later epoch.
    let thawed = LogPosition {
        epoch: Epoch::new(1000),
        ..position(8, 0, 5)
    };
    for (seq, named) in [(3, thawed), (4, position(8, 5, 20))] {
        engine.apply(CHILD, naming(seq, &[named])).expect("a batch");
        assert_eq!(stored(CHILD), [position(7, 0, 90), thawed]);
    }
    let expiry = Batch {
        sessions: vec![SessionRowChange::DependencyExpired(ShardId::new(7))],
        ..batch(Vec::new(), 5)
    };
    engine.apply(CHILD, expiry).expect("a batch");
    assert_eq!(stored(CHILD), [thawed]);
}
