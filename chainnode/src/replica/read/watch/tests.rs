//! Tests of the conversion of records into a watch's batches.

use catena_proto::config::{ChainConfig, ChainPhase, Member};
use catena_proto::ids::{DiskId, Incarnation, LogTime, NodeId, Origin};
use catena_proto::merge::{MergeRecord, SealPosition};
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
            version_target: Default::default(),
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

/// Returns a change of `a` at 5, and at 6 the merge of shard 2, which was sealed at `seal`.
fn merge_of(start: &'static str, seal: u64) -> [Group; 2] {
    let before = group(5, &[(&["a"], 1)]);
    let merge = MergeRecord {
        seal: SealPosition {
            shard: ShardId::new(2),
            recovered: Epoch::new(3),
            seq: Seq::new(seal),
            origin: before.origin,
        },
        range: KeyRange {
            start: start.into(),
            end: None,
        },
        log_time: LogTime::new(1),
        shifted_from: LogTime::new(1),
    };
    let merge = GroupBuilder::new(before.origin, Seq::new(6)).merge(&merge, LogTime::new(1));
    [before, merge]
}

/// Returns a watch that reads after 4, and has seen all changes up to `since`.
fn in_doubt(since: WatchPosition) -> Watch {
    let skipped_to = (since.seq.get() < 4).then_some(Seq::new(4));
    let unverified = Some(UnverifiedStart { since, skipped_to });
    Watch {
        unverified,
        ..watch(4)
    }
}

#[test]
fn a_watch_passes_the_merge_record_of_its_keys_only_if_it_has_seen_the_right_log() {
    let pass = |since, groups: [Group; 2]| {
        let mut watch = in_doubt(since);
        assert_eq!(watch.consume(&groups, NOW), Ok(Vec::new()));
        let seq = watch.position().map(|at| at.seq.get());
        watch.end.map_or(Ok((seq, watch.merge)), Err)
    };
    let passed = |start: &'static str| Ok((Some(6), Some(Bytes::from(start))));
    assert_eq!(pass(position(2), merge_of("a1", 3)), passed("a1"));
    assert_eq!(pass(position(4), merge_of("c", 3)), passed("c"));
    assert_eq!(pass(position(4), merge_of("d", 3)), Ok((Some(4), None)));
    let (right, at) = (ShardId::new(2), Seq::new(6));
    let end = WatchEnd::BeforeMerge { right, at };
    assert_eq!(pass(position(1), merge_of("b", 3)), Err(end));
    assert_eq!(
        pass(position(4), merge_of("b5", 3)),
        Err(WatchEnd::Uncovered)
    );
    let lost = WatchPosition {
        recovered: Some(Epoch::ZERO),
        ..position(2)
    };
    let recovered = Epoch::new(3);
    let end = WatchEnd::TakenBack { recovered };
    assert_eq!(pass(lost, merge_of("b", 3)), Err(end));
}

#[test]
fn a_search_for_the_merge_record_fails_at_a_change_of_the_watched_keys() {
    let found = in_doubt(position(2)).consume(&[group(5, &[(&["b"], 1)])], NOW);
    let oldest = Seq::new(4);
    assert_eq!(found, Err(WatchEnd::Compacted { oldest }));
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
