//! The record encoding: round trips, splitting groups, checksums and malformed input.

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::ids::{
    Epoch, Incarnation, LogTime, Origin, RequestNo, Seq, SessionId, ShardId, SlotNo,
};
use catena_proto::limits;
use catena_proto::op::{Outcome, RequestId};
use catena_proto::record::{
    AppendDelta, Effect, Effects, Group, GroupBuilder, NewValue, Record, SessionChange,
};
use proptest::prelude::*;

fn outcome() -> impl Strategy<Value = Outcome> {
    let seq = || (1..u64::MAX).prop_map(Seq::new);
    prop_oneof![
        seq().prop_map(|version| Outcome::Written { version }),
        (seq(), any::<bool>()).prop_map(|(version, existed)| Outcome::Deleted { version, existed }),
        prop::option::of(seq()).prop_map(|actual| Outcome::CasFailed { actual }),
        (any::<u16>(), prop::option::of(seq()))
            .prop_map(|(condition, actual)| Outcome::ConditionFailed { condition, actual }),
        (seq(), any::<u16>(), prop::option::of(seq())).prop_map(|(version, condition, actual)| {
            Outcome::Otherwise {
                version,
                condition,
                actual,
            }
        }),
        (seq(), any::<i64>()).prop_map(|(version, value)| Outcome::Incremented { version, value }),
        Just(Outcome::NotANumber),
        Just(Outcome::Overflow),
        Just(Outcome::ValueTooLarge),
        any::<u64>().prop_map(|id| Outcome::SessionOpened {
            session: SessionId::new(id)
        }),
        Just(Outcome::SessionClosed),
    ]
}

fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
}

fn record() -> impl Strategy<Value = Record> {
    let request =
        (any::<u64>(), any::<u16>(), any::<u64>()).prop_map(|(session, slot, no)| RequestId {
            session: SessionId::new(session),
            slot: SlotNo::new(slot),
            no: RequestNo::new(no),
        });
    let append = (any::<u64>(), 0..9_000_u32, bytes(50)).prop_map(|(base, base_bytes, suffix)| {
        NewValue::Longer(AppendDelta {
            base: Seq::new(base),
            base_bytes,
            suffix,
        })
    });
    let value = prop_oneof![
        Just(NewValue::Gone),
        bytes(200).prop_map(NewValue::Whole),
        append,
        (bytes(200), 1..10_u64).prop_map(|(value, version)| NewValue::Restored {
            value,
            version: Seq::new(version),
        }),
    ];
    let effect =
        (bytes(40), value, prop::option::of(any::<u64>())).prop_map(|(key, value, at)| Effect {
            key,
            value,
            expires: at.map(LogTime::new),
        });
    let session = prop_oneof![
        Just(SessionChange::None),
        Just(SessionChange::Open),
        any::<[u8; 16]>().prop_map(|id| SessionChange::OpenOwned(SessionOwner::from_bytes(id))),
        any::<u64>().prop_map(|id| SessionChange::Close(SessionId::new(id))),
    ];
    let effects = prop::collection::vec(effect, 0..4);
    (
        any::<u64>(),
        prop::option::of(request),
        outcome(),
        effects,
        session,
    )
        .prop_map(|(at, request, outcome, effects, session)| Record {
            at: LogTime::new(at),
            request,
            outcome,
            effects: effects.into(),
            session,
        })
}

const ORIGIN: Origin = Origin {
    epoch: Epoch::new(3),
    incarnation: Incarnation::new(4),
};

fn group(records: &[Record]) -> Group {
    let mut builder = GroupBuilder::new(ORIGIN, Seq::new(10));
    for record in records {
        builder.push(record);
    }
    builder.take().expect("some records")
}

fn skip(first: u64, last: u64) -> Group {
    GroupBuilder::new(ORIGIN, Seq::new(first)).skip_to(Seq::new(last), LogTime::new(5))
}

proptest! {
    #[test]
    fn timestamps_round_trip_and_leave_the_records_unchanged(
        timestamped in prop::collection::vec((record(), any::<Option<u64>>()), 1..8),
    ) {
        let mut builder = GroupBuilder::new(ORIGIN, Seq::new(10));
        for (record, wall_ms) in &timestamped {
            builder.set_wall_ms(*wall_ms);
            builder.push(record);
        }
        let group = builder.take().expect("some records");
        let records = group.decode().expect("whole").into_iter().map(|(_, record)| record);
        let back: Vec<_> = records.zip(group.views().map(|view| view.wall_ms())).collect();
        prop_assert_eq!(back, timestamped);
    }

    #[test]
    fn each_part_of_a_skip_is_a_skip_with_one_record_at_its_end(
        first in 1..100_u64,
        head in prop_oneof![1..4_u64, 1..1_u64 << 50],
        tail in prop_oneof![1..4_u64, 1..1_u64 << 50],
    ) {
        let (cut, last) = (first + head - 1, first + head + tail - 1);
        let whole = skip(first, last);
        let prefix = whole.prefix_to(Seq::new(cut)).expect("whole").expect("a prefix");
        let suffix = whole.suffix_after(Seq::new(cut)).expect("whole").expect("a suffix");
        for (part, first, last) in [(whole, first, last), (prefix, first, cut), (suffix, cut + 1, last)] {
            prop_assert!(part.is_skip());
            prop_assert_eq!((part.first.get(), part.last.get()), (first, last));
            let records = part.decode().expect("whole");
            let found: Vec<_> = records.iter().map(|(seq, r)| (seq.get(), r.effects.len())).collect();
            prop_assert_eq!(found, [(last, 0)]);
        }
    }

    #[test]
    fn groups_round_trip(records in prop::collection::vec(record(), 1..8)) {
        let decoded = group(&records).decode().expect("whole");
        let seqs: Vec<u64> = decoded.iter().map(|(seq, _)| seq.get()).collect();
        prop_assert_eq!(seqs, (10..10 + records.len() as u64).collect::<Vec<_>>());
        let back: Vec<Record> = decoded.into_iter().map(|(_, record)| record).collect();
        prop_assert_eq!(back, records);
    }

    #[test]
    fn prefix_and_suffix_make_up_the_group(
        records in prop::collection::vec(record(), 1..8),
        at in 8..20_u64,
    ) {
        let whole = group(&records);
        let (head, tail) = (whole.prefix_to(Seq::new(at)), whole.suffix_after(Seq::new(at)));
        let mut joined = Vec::new();
        for part in [head.expect("whole"), tail.expect("whole")].into_iter().flatten() {
            joined.extend(part.decode().expect("whole"));
        }
        prop_assert_eq!(joined, whole.decode().expect("whole"));
    }

    #[test]
    fn random_bytes_never_panic(
        records in bytes(300),
        first in any::<u64>(),
        last in any::<u64>(),
        cut in any::<u64>(),
    ) {
        let group = Group { origin: ORIGIN, first: Seq::new(first), last: Seq::new(last), records };
        let _ = group.decode();
        let _ = group.prefix_to(Seq::new(cut));
        let _ = group.suffix_after(Seq::new(cut));
    }

    #[test]
    fn checksum_covers_bytes_shard_and_position(records in prop::collection::vec(record(), 1..4), byte in any::<prop::sample::Index>()) {
        let whole = group(&records);
        let sum = whole.checksum(ShardId::new(1));
        prop_assert_ne!(sum, whole.checksum(ShardId::new(2)));
        let moved = Group { first: whole.first.next(), last: whole.last.next(), ..whole.clone() };
        prop_assert_ne!(sum, moved.checksum(ShardId::new(1)));
        let mut bytes = whole.records.to_vec();
        let at = byte.index(bytes.len());
        bytes[at] ^= 0x40;
        let flipped = Group { records: bytes.into(), ..whole };
        prop_assert_ne!(sum, flipped.checksum(ShardId::new(1)));
    }
}

#[test]
fn an_opening_record_keeps_its_encoding_with_and_without_an_owner() {
    let opening = |session| {
        group(&[Record {
            at: LogTime::new(5),
            request: None,
            outcome: Outcome::SessionOpened {
                session: SessionId::new(10),
            },
            effects: Effects::new(),
            session,
        }])
    };
    assert_eq!(
        opening(SessionChange::Open).records[..],
        [5, 2, 5, 9, 10, 0]
    );
    let owned = opening(SessionChange::OpenOwned(SessionOwner::from_bytes([7; 16])));
    assert_eq!(
        owned.records,
        [&[21, 8, 5][..], &[7; 16], &[9, 10, 0]].concat()
    );
    let truncated = Group {
        records: vec![4, 8, 5, 7, 7].into(),
        ..owned
    };
    assert!(truncated.check().is_err());
}

fn restored(version: u64) -> Group {
    let effect = Effect {
        key: "k".into(),
        value: NewValue::Restored {
            value: "v".into(),
            version: Seq::new(version),
        },
        expires: None,
    };
    group(&[Record {
        at: LogTime::new(5),
        request: None,
        outcome: Outcome::NotANumber,
        effects: Effects::from_vec(vec![effect]),
        session: SessionChange::None,
    }])
}

#[test]
fn timestamps_skips_and_restored_rows_keep_their_encoding() {
    let mut builder = GroupBuilder::new(ORIGIN, Seq::new(10));
    builder.set_wall_ms(Some(77));
    let timestamped = builder.skip_to(Seq::new(100), LogTime::new(5));
    assert_eq!(timestamped.records[..], [6, 48, 5, 77, 1, 100, 0]);
    assert_eq!(
        restored(9).records[..],
        *b"\x0a\0\x05\x06\x01\x08\x01k\x09\x01v".as_slice()
    );
}

#[test]
fn a_restored_version_lies_between_zero_and_its_record() {
    let accepted = [0, 1, 9, 10, 11].map(|version| restored(version).check().is_ok());
    assert_eq!(accepted, [false, true, true, false, false]);
}

#[test]
fn a_skip_stands_alone_changes_nothing_and_stays_below_the_highest_floor() {
    assert_eq!(skip(1, limits::VERSION_FLOOR_MAX).check(), Ok(()));
    assert!(skip(1, limits::VERSION_FLOOR_MAX + 1).check().is_err());
    let (skip, plain) = (&skip(1, 2).records[..], &[4, 0, 5, 6, 0][..]);
    assert_eq!(claimed(2, [plain, plain].concat()).check(), Ok(()));
    let with_tombstone = vec![7, 32, 5, 6, 1, 0, 1, b'k'];
    let opening = vec![4, 34, 5, 6, 0];
    let (before, after) = ([skip, plain].concat(), [plain, skip].concat());
    for records in [before, after, with_tombstone, opening] {
        assert!(claimed(2, records.clone()).check().is_err(), "{records:?}");
    }
}

#[test]
fn largest_batch_fits_one_record_and_a_plain_put_stays_compact() {
    let origin = Origin {
        epoch: Epoch::new(1),
        incarnation: Incarnation::new(1),
    };
    let encoded = |effects| {
        let mut builder = GroupBuilder::new(origin, Seq::new(1));
        builder.push(&Record {
            at: LogTime::new(u64::MAX),
            request: None,
            outcome: Outcome::Written {
                version: Seq::new(1),
            },
            effects: Effects::from_vec(effects),
            session: SessionChange::None,
        });
        builder.take().expect("one record")
    };
    for ops in [limits::BATCH_OPS_MAX, limits::LARGE_BATCH_OPS_MAX] {
        let overhead = catena_proto::limits::batch_overhead_bytes(ops);
        let each = (limits::BATCH_BYTES_MAX - overhead) / ops;
        let effect = Effect {
            key: vec![b'k'; each / 2].into(),
            value: NewValue::Whole(vec![b'v'; each / 2].into()),
            expires: Some(LogTime::new(u64::MAX)),
        };
        let group = encoded(vec![effect; ops]);
        assert!(group.records.len() <= limits::RECORD_BYTES_MAX);
        let read = group.decode().expect("within the limits");
        assert_eq!(read[0].1.effects.len(), ops);
    }

    let put = Effect {
        key: "key".into(),
        value: NewValue::Whole("value".into()),
        expires: None,
    };
    // Length, flags, time (10), outcome (2), effect count; then effect flags and the
    // length-prefixed key and value.
    let parts = 1 + 1 + 10 + 2 + 1 + 1 + 4 + 6;
    assert_eq!(encoded(vec![put]).records.len(), parts);
}

/// Returns a group that claims `count` records and contains the bytes `records`.
fn claimed(count: u64, records: Vec<u8>) -> Group {
    Group {
        origin: ORIGIN,
        first: Seq::new(1),
        last: Seq::new(count),
        records: records.into(),
    }
}

#[test]
fn false_counts_do_not_cause_large_allocations() {
    const BYTES: usize = 1 << 20;
    let records = claimed(BYTES as u64, vec![0xff; BYTES]);
    // One record: length, flags, time, outcome and a false effect count.
    let mut effects = vec![0x86, 0x80, 0x40, 0, 0, 6, 0x80, 0x80, 0x40];
    effects.resize(3 + 6 + BYTES, 0xff);
    let effects = claimed(1, effects);
    for malformed in [records, effects] {
        let cost = allocation_counter::measure(|| assert!(malformed.decode().is_err()));
        assert!(
            cost.bytes_max < BYTES as u64 / 4,
            "{} bytes",
            cost.bytes_max
        );
    }
}
