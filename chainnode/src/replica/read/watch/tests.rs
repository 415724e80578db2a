//! Tests of the conversion of records into a watch's batches.

use bytes::Bytes;
use catena_proto::config::{ChainPhase, Member};
use catena_proto::ids::{DiskId, Incarnation, LogTime, NodeId, Origin};
use catena_proto::op::Outcome;
use catena_proto::record::{Effect, GroupBuilder, Record, SessionChange};

use super::*;

const NOW: Mono = Mono::from_millis(1);

fn position(seq: u64) -> WatchPosition {
    WatchPosition {
        shard: ShardId::new(1),
        seq: Seq::new(seq),
        recovered: None,
    }
}

fn watch(after: u64) -> Watch {
    let range = KeyRange {
        start: Bytes::from_static(b"b"),
        end: Some(Bytes::from_static(b"c")),
    };
    Watch::new(ShardId::new(1), range, Some(position(after)))
}

/// Returns a group that starts at `first`. Each record sets its keys to a value of the given
/// length.
fn group(first: u64, records: &[(&[&str], usize)]) -> Group {
    let origin = Origin {
        epoch: Epoch::new(1),
        incarnation: Incarnation::new(1),
    };
    let mut group = GroupBuilder::new(origin, Seq::new(first));
    for (keys, bytes) in records {
        let effect = |key: &&str| Effect {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: (*bytes > 0).then(|| vec![b'x'; *bytes].into()).into(),
            expires: key.ends_with('!').then(|| LogTime::new(1)),
        };
        group.push(&Record {
            at: LogTime::new(1),
            request: None,
            outcome: Outcome::Written { version: Seq::ZERO },
            effects: keys.iter().map(effect).collect(),
            session: SessionChange::None,
        });
    }
    group.take().expect("the group has records")
}

#[test]
fn a_watch_returns_changes_to_its_keys_and_its_position() {
    let mut watch = watch(4);
    let records: [(&[&str], usize); 5] = [
        (&["a"], 1),
        (&["b1", "c", "b2"], 1),
        (&["b1"], 0),
        (&["b2!"], 0),
        (&["c"], 1),
    ];
    let batches = watch
        .consume(&[group(5, &records)], NOW)
        .expect("the records are the next ones");
    let [batch] = &batches[..] else {
        panic!("expected one batch: {batches:?}");
    };
    assert_eq!(batch.position, position(9));
    let put = || KeyChange::Put(Bytes::from_static(b"x"));
    let events = batch.changes.iter();
    let events: Vec<_> = events
        .map(|c| (c.seq.get(), &c.key[..], c.now.clone()))
        .collect();
    let expected: [(u64, &[u8], KeyChange); 4] = [
        (6, b"b1", put()),
        (6, b"b2", put()),
        (7, b"b1", KeyChange::Deleted),
        (8, b"b2!", KeyChange::Expired),
    ];
    assert_eq!(events, expected);
}

#[test]
fn batches_are_bounded_and_a_record_is_never_split() {
    let mut watch = watch(0);
    let half = limits::WATCH_BATCH_BYTES_TARGET / 2;
    let records: [(&[&str], usize); 4] = [
        (&["b1"], half),
        (&["b1", "b2", "b3"], half),
        (&["b1"], 1),
        (&["b2"], 1),
    ];
    let batches = watch
        .consume(&[group(1, &records)], NOW)
        .expect("the records are the next ones");
    let events: Vec<_> = batches
        .iter()
        .map(|batch| (batch.position.seq.get(), batch.changes.len()))
        .collect();
    assert_eq!(events, [(1, 1), (2, 3), (4, 2)]);
}

#[test]
fn a_watch_ends_at_the_split_record_that_moves_its_keys() {
    let consume = |start: &'static str, end: Option<&'static str>| {
        let child = ChainConfig {
            shard: ShardId::new(2),
            epoch: Epoch::new(2),
            range: KeyRange {
                start: start.into(),
                end: end.map(Bytes::from),
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            members: vec![Member {
                node: NodeId::new(1),
                disk: DiskId::new(1),
                joined_epoch: Epoch::new(1),
            }],
        };
        let (before, after) = (group(5, &[(&["b9"], 1)]), group(7, &[(&["b1"], 1)]));
        let split = GroupBuilder::new(before.origin, Seq::new(6)).split(&child, LogTime::new(1));
        let mut watch = watch(4);
        let batches = watch.consume(&[before, split, after], NOW);
        let batches = batches.expect("the records are the next ones");
        (batches[0].position, watch.end, Box::new(child))
    };
    for start in ["a", "b5"] {
        let (reached, end, child) = consume(start, None);
        let at = Seq::new(6);
        assert_eq!(
            (reached, end),
            (position(5), Some(WatchEnd::Split { at, child }))
        );
    }
    let (reached, end, _) = consume("c", None);
    assert_eq!((reached, end), (position(7), None));
    let (_, end, _) = consume("b5", Some("b7"));
    assert_eq!(end, Some(WatchEnd::Uncovered));
}

#[test]
fn a_malformed_record_ends_the_watch() {
    let mut truncated = group(5, &[(&["a"], 1), (&["b"], 1)]);
    truncated.records.truncate(truncated.records.len() - 1);
    let groups = [truncated];
    for end in [
        watch(4).consume(&groups, NOW),
        watch(4).consume_stored(&groups, Seq::new(6), NOW),
    ] {
        assert!(matches!(end, Err(WatchEnd::Unreadable(_))), "{end:?}");
    }
}

#[test]
fn a_gap_in_the_records_ends_the_watch() {
    let later = group(6, &[(&["b"], 1)]);
    let gap = watch(4).consume(std::slice::from_ref(&later), NOW);
    assert!(matches!(gap, Err(WatchEnd::Unreadable(_))), "{gap:?}");
    let nothing = watch(4).consume_stored(&[later], Seq::new(5), NOW);
    assert!(
        matches!(nothing, Err(WatchEnd::Unreadable(_))),
        "{nothing:?}"
    );
}
