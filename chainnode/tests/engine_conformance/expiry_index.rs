//! The expiry index: writes leave stale entries, and searches remove them.

use bytes::Bytes;
use catena_chainnode::engine::{EngineKind, RowChange, StoredRow};
use catena_proto::ids::{LogTime, Seq};

use crate::engine_conformance::fixtures::{SHARD, batch, delete, key, new_engine, put};

/// Returns the change that writes a row with this deadline.
pub(crate) fn put_expiring(key: &Bytes, seq: u64, expires: u64) -> RowChange {
    let row = StoredRow {
        value: "v".into(),
        version: Seq::new(seq),
        expires: Some(LogTime::new(expires)),
    };
    RowChange {
        row: Some(row),
        ..put(key, seq)
    }
}

/// A search skips rows that were overwritten, removed or given a new deadline. Expired rows stay
/// until a record removes them.
pub(crate) fn stale_entries_are_removed_and_expired_rows_stay(kind: EngineKind) {
    let (_dir, engine) = new_engine(kind);
    // More entries than one search visits.
    const MANY: u64 = 5000;
    let rows = (0..MANY).map(|no| put_expiring(&key(no), 1, 100)).collect();
    engine.apply(SHARD, batch(rows, 1)).expect("a batch");
    let mut rows: Vec<RowChange> = (0..MANY - 3).map(|no| delete(&key(no), 2)).collect();
    // One key loses its TTL, and one gets a later deadline.
    rows.push(put(&key(MANY - 3), 2));
    rows.push(put_expiring(&key(MANY - 2), 2, 300));
    engine.apply(SHARD, batch(rows, 2)).expect("a batch");

    let now = LogTime::new(200);
    let first = engine.due(SHARD, now, 10).expect("a search");
    assert_eq!((first.keys.len(), first.next), (0, Some(LogTime::new(100))));
    let last = (key(MANY - 1), Seq::new(1), LogTime::new(100));
    for _ in 0..2 {
        let due = engine.due(SHARD, now, 10).expect("a search");
        assert_eq!(due.keys, std::slice::from_ref(&last));
        assert_eq!(due.next, Some(LogTime::new(300)));
        assert_eq!(due.as_of, Seq::new(2));
    }
    let none = engine.due(SHARD, now, 0).expect("a search");
    assert_eq!((none.keys.len(), none.next), (0, Some(LogTime::new(100))));
}
