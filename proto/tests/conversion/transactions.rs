//! Requests, messages and records of transactions across shards.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::Header;
use catena_proto::ids::*;
use catena_proto::message::{Body, Message};
use catena_proto::range::KeyRange;
use catena_proto::record::{Effect, Effects, NewValue};
use catena_proto::transaction::*;
use catena_proto::turn::{GrantRequest, Queueing, Reserve, Token, Turn, TurnRequest};
use catena_proto::wire;
use proptest::prelude::*;

use crate::conversion::round_trip;
use crate::conversion::strategies::{batch, outcome, row};

const ATTEMPT: AttemptId = AttemptId {
    no: 4,
    shard: ShardId::new(1),
    origin: Origin {
        epoch: Epoch::new(2),
        incarnation: Incarnation::new(3),
    },
};
const POSITION: LogPosition = LogPosition {
    shard: ShardId::new(5),
    recovered: Epoch::new(7),
    epoch: Epoch::new(8),
    seq: Seq::new(6),
};
const COMMITTED: Verdict = Verdict::Committed {
    branch: Branch::Otherwise,
    decision: POSITION,
};

fn span(start: &'static str, end: Option<&'static str>) -> KeyRange {
    KeyRange {
        start: start.into(),
        end: end.map(Bytes::from),
    }
}

fn records() -> [TransactionRecord; 6] {
    let effect = |value, expires| {
        let key = "a".into();
        Effects::from_iter([Effect {
            key,
            value,
            expires,
        }])
    };
    let resolve = |verdict| TransactionRecord::Resolve {
        attempt: ATTEMPT,
        verdict,
    };
    [
        TransactionRecord::Prepare(Prepare {
            attempt: ATTEMPT,
            home: "h".into(),
            locks: LockSet {
                keys: vec![
                    ("a".into(), LockMode::Exclusive),
                    ("b".into(), LockMode::Shared),
                ],
                ranges: vec![span("c", Some("d"))],
            },
            effects: [
                effect(NewValue::Whole("v".into()), Some(LogTime::new(7))),
                effect(NewValue::Gone, None),
            ],
        }),
        TransactionRecord::Decision(Decision {
            attempt: ATTEMPT,
            home: "h".into(),
            branch: Branch::Otherwise,
            parts: vec![(span("a", None), POSITION)],
        }),
        resolve(COMMITTED),
        resolve(Verdict::Aborted),
        resolve(Verdict::Undecided { at: POSITION }),
        TransactionRecord::Forget {
            attempt: ATTEMPT,
            resolves: vec![POSITION],
        },
    ]
}

#[test]
fn stored_records_keep_their_encoding() {
    let hex = |bytes: &Bytes| -> String {
        let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
        digits.collect::<Vec<_>>().concat()
    };
    let encoded = records().map(|record| record.encode());
    assert_eq!(
        encoded.each_ref().map(hex),
        [
            "0a2e0a0808011002180320041201681a050a016110011a030a016222060a01631201642a060301610176073203000161",
            "12200a0808011002180320041201681801220f0a030a016112080805100618072008",
            "1a160a080801100218032004120808051006180720081801",
            "1a0a0a080801100218032004",
            "1a140a08080110021803200422080805100618072008",
            "22140a08080110021803200412080805100618072008",
        ]
    );
    assert_eq!(
        encoded.map(|bytes| TransactionRecord::decode(bytes).unwrap()),
        records()
    );
}

#[test]
fn a_corrupt_record_never_panics_and_a_truncated_one_is_rejected() {
    for intact in records().map(|record| record.encode()) {
        for at in 0..intact.len() {
            assert!(TransactionRecord::decode(intact.slice(..at)).is_err());
            for bit in 0..8 {
                let mut corrupt = intact.to_vec();
                corrupt[at] ^= 1 << bit;
                drop(TransactionRecord::decode(corrupt.into()));
            }
        }
    }
}

#[test]
fn range_conditions_are_bounded_and_not_empty() {
    let parsed = |ranges: Vec<KeyRange>| {
        let transaction = Transaction {
            ranges: ranges.into(),
            ..Transaction::default()
        };
        Transaction::try_from(round_trip(wire::Batch::from(transaction)))
    };
    assert!(parsed(vec![span("", None); RANGES_MAX]).is_ok());
    assert!(parsed(vec![span("", None); RANGES_MAX + 1]).is_err());
    assert!(parsed(vec![span("b", Some("a"))]).is_err());
}

#[test]
fn turns_round_trip_and_bad_ones_name_their_field() {
    let request = TurnRequest::new(vec!["a".into()], vec!["b".into()], vec![span("x", None)]);
    let token = Token {
        id: 1,
        tenure: u64::MAX,
        committed: Seq::new(3),
    };
    let request = TurnRequest {
        renew: Some(token),
        no_wait: true,
        ..request.expect("it names keys")
    };
    let sent = wire::TurnRequest::from(GrantRequest::from(request.clone()));
    let parse = |sent| <(Header, GrantRequest)>::try_from(round_trip(sent)).map(|(_, turn)| turn);
    assert_eq!(parse(sent.clone()), Ok(request.clone().into()));
    let too_long = wire::TurnRequest {
        hold_ms: 2501,
        ..sent
    };
    for (bad, field) in [
        (too_long, "hold_ms"),
        (wire::TurnRequest::default(), "writes"),
    ] {
        let error = parse(bad).expect_err("it is invalid").to_string();
        assert!(error.contains(field), "{error}");
    }

    let transaction = Transaction {
        ranges: [span("x", None)].into(),
        queueing: Some(Box::new(Queueing {
            turns: vec![Turn {
                span: request.span,
                token,
            }],
            no_wait: true,
            reserve: Some(Reserve::Taking(7)),
            ..Queueing::default()
        })),
        ..Transaction::default()
    };
    let mut batch = round_trip(wire::Batch::from(transaction.clone()));
    assert_eq!(Transaction::try_from(batch.clone()), Ok(transaction));
    batch.turns[0].token.truncate(23);
    assert!(Transaction::try_from(batch).is_err());
}

#[test]
fn a_request_for_a_stamp_round_trips_and_names_only_one_key() {
    let parse = |request: TurnRequest| {
        let sent = round_trip(wire::TurnRequest {
            stamp: true,
            ..GrantRequest::from(request).into()
        });
        <(Header, GrantRequest)>::try_from(sent).map(|(_, turn)| turn)
    };
    let request = TurnRequest::new(vec![], vec!["a".into()], vec![]).expect("it names a key");
    let stamp = GrantRequest::Stamp {
        key: "a".into(),
        no_wait: false,
    };
    assert_eq!(parse(request.clone()), Ok(stamp.clone()));
    assert_eq!(stamp.span(), request.span);
    let sent = wire::TurnRequest::from(stamp);
    assert!(sent.stamp && sent.reads == request.reads, "{sent:?}");
    let renew = Some(Token {
        id: 1,
        tenure: 2,
        committed: Seq::ZERO,
    });
    for bad in [
        TurnRequest::new(vec![], vec!["a".into(), "b".into()], vec![]),
        TurnRequest::new(vec!["b".into()], vec!["a".into()], vec![]),
        TurnRequest::new(vec![], vec!["a".into()], vec![span("x", None)]),
        Some(TurnRequest { renew, ..request }),
    ] {
        let bad = bad.expect("it names keys");
        let error = parse(bad).expect_err("it is invalid").to_string();
        assert!(error.contains("stamp"), "{error}");
    }
}

proptest! {
    #[test]
    fn messages_round_trip(batch in batch(), row in row(), outcome in outcome()) {
        let (attempt, range) = (ATTEMPT, span("a", Some("b")));
        let failed = FailedCondition { no: 3, actual: Some(Seq::new(9)) };
        let prepared = Prepared {
            position: POSITION,
            found: vec![None, Some(row)],
            failed: Some(failed),
            branches: [BranchResult::HasEffects, BranchResult::Failed(outcome)],
        };
        let votes = [
            Vote::Prepared(prepared),
            Vote::Failed(failed),
            Vote::Conflict(ShardId::new(3)),
            Vote::Stuck { awaited: ShardId::new(3), key: "k".into() },
            Vote::Unavailable,
            Vote::Overloaded,
            Vote::ReadsTooLarge,
            Vote::Sealed,
            Vote::TooLarge,
            Vote::DiskFull(NodeId::new(2)),
            Vote::LogFull(NodeId::new(2)),
            Vote::OverQuota("cache/".into()),
            Vote::AwaitsQuota("cache/".into()),
        ];
        let votes = votes.map(|vote| TransactionBody::Vote { attempt, part_no: 1, vote });
        let others = [
            TransactionBody::Prepare(PreparePart {
                attempt,
                home: "h".into(),
                part_no: 2,
                part: Transaction { batch, ranges: [range.clone(), span("x", None)].into(), ..Transaction::default() },
                age: Some(Duration::from_micros(8)),
                stops_at_failure: true,
            }),
            TransactionBody::Resolve { attempt, verdict: COMMITTED },
            TransactionBody::Resolve { attempt, verdict: Verdict::Aborted },
            TransactionBody::Resolved { attempt, range: range.clone(), position: POSITION },
            TransactionBody::Query { attempt, home: "h".into() },
            TransactionBody::Pause { id: 7, range },
            TransactionBody::Paused(7),
            TransactionBody::Resume(7),
            TransactionBody::Locate(Bytes::new()),
        ];
        for body in votes.into_iter().chain(others) {
            let sender = ShardId::new(1);
            let message = Message {
                shard: ShardId::new(5),
                epoch: Epoch::new(0),
                body: Body::Transaction(Box::new(TransactionMessage { sender, body })),
            };
            let parsed = Message::try_from(round_trip(wire::ShardMessage::from(message.clone())));
            prop_assert_eq!(parsed, Ok(message));
        }
    }
}
