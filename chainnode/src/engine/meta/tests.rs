//! Tests of the metadata's encoding.

use super::*;
use proptest::prelude::*;

fn slot(outcome: Outcome) -> SlotRow {
    SlotRow {
        session: SessionId::new(7),
        slot: SlotNo::new(3),
        no: RequestNo::new(9),
        seq: Seq::new(11),
        outcome,
    }
}

#[test]
fn every_outcome_round_trips() {
    let version = Seq::new(u64::MAX);
    let session = SessionId::new(1);
    for outcome in [
        Outcome::Written { version },
        Outcome::Deleted {
            version,
            existed: true,
        },
        Outcome::Deleted {
            version,
            existed: false,
        },
        Outcome::CasFailed { actual: None },
        Outcome::CasFailed {
            actual: Some(version),
        },
        Outcome::Incremented { version, value: -5 },
        Outcome::NotANumber,
        Outcome::Overflow,
        Outcome::ValueTooLarge,
        Outcome::SessionOpened { session },
        Outcome::SessionClosed,
        Outcome::ConditionFailed {
            condition: u16::MAX,
            actual: None,
        },
        Outcome::Otherwise {
            version: Seq::new(7),
            condition: 3,
            actual: None,
        },
        Outcome::ConditionFailed {
            condition: 0,
            actual: Some(version),
        },
    ] {
        let row = slot(outcome);
        let bytes = encode_slot(&row);
        assert_eq!(decode_slot(row.session, row.slot, &bytes), Some(row));
        assert_eq!(
            decode_slot(row.session, row.slot, &bytes[..bytes.len() - 1]),
            None
        );
        assert_eq!(
            decode_slot(row.session, row.slot, &[&bytes[..], &[0]].concat()),
            None
        );
    }
}

#[test]
fn keys_round_trip_and_sort_a_session_before_its_slots() {
    let (shard, session) = (ShardId::new(2), SessionId::new(5));
    let keys = [
        MetaKey::Format,
        MetaKey::Progress(shard),
        MetaKey::Session(shard, session),
        MetaKey::Slot(shard, session, SlotNo::new(0)),
        MetaKey::Slot(shard, session, SlotNo::new(u16::MAX)),
        MetaKey::Session(shard, session.next()),
        MetaKey::Wipe(shard),
        MetaKey::Handover {
            child: ShardId::new(3),
            source: shard,
        },
    ];
    for pair in keys.windows(2) {
        assert!(pair[0].encode() < pair[1].encode(), "{pair:?}");
    }
    for key in keys {
        assert_eq!(MetaKey::decode(&key.encode()), Some(key));
    }
    assert_eq!(prefix_end(&[1, 255, 255]), Some(vec![2]));
    assert_eq!(prefix_end(&[255]), None);
}

#[test]
fn expiry_keys_sort_by_deadline_and_round_trip() {
    let index_key = |ms, key: &[u8]| expiry_key(ShardId::new(2), LogTime::new(ms), key);
    assert!(index_key(255, b"z") < index_key(256, b"a"));
    assert!(index_key(256, b"a").starts_with(&expiry_prefix(ShardId::new(2))));
    let back = decode_expiry_key(&index_key(256, b"key").into());
    assert_eq!(back, Some((LogTime::new(256), Bytes::from_static(b"key"))));
}

fn any_progress() -> impl Strategy<Value = Progress> {
    let origin = proptest::option::of((any::<u64>(), any::<u64>()));
    let cursor = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..9));
    let scan = proptest::option::of((cursor, any::<u64>()));
    (any::<[u64; 3]>(), origin, scan).prop_map(
        |([applied, log_time, merge_until], origin, scan)| Progress {
            applied: Seq::new(applied),
            applied_origin: origin.map(|(epoch, incarnation)| Origin {
                epoch: Epoch::new(epoch),
                incarnation: Incarnation::new(incarnation),
            }),
            log_time: LogTime::new(log_time),
            merge_until: Seq::new(merge_until),
            scan: scan.map(|(cursor, page_no)| TransferProgress {
                cursor: cursor.map(Bytes::from),
                page_no,
            }),
        },
    )
}

proptest! {
    #[test]
    fn progress_round_trips(progress in any_progress()) {
        prop_assert_eq!(decode_progress(encode_progress(&progress).into()), Some(progress));
    }

    #[test]
    fn wipes_round_trip(start in any::<Vec<u8>>(), end in any::<Option<Vec<u8>>>()) {
        let range = KeyRange { start: start.into(), end: end.map(Bytes::from) };
        prop_assert_eq!(decode_wipe(encode_wipe(&range).into()), Some(range));
    }

    #[test]
    fn decoders_never_panic(raw in proptest::collection::vec(any::<u8>(), 0..80)) {
        let raw = Bytes::from(raw);
        let _ = MetaKey::decode(&raw);
        let _ = payload(b"k", &raw);
        let _ = decode_progress(raw.clone());
        let _ = decode_used(&raw);
        let _ = decode_dependency(ShardId::new(1), &raw);
        let _ = decode_expiry_key(&raw);
        let _ = decode_slot(SessionId::new(1), SlotNo::new(1), &raw);
        let _ = decode_wipe(raw);
    }
}
