//! A valid history, and changes to it that each break one guarantee.

use super::history::*;
use super::*;

const LEASE: i64 = 7;

fn kv(key: &str, value: &str, [created, modified, version]: [i64; 3]) -> Kv {
    Kv {
        key: key.into(),
        value: value.into(),
        created,
        modified,
        version,
        lease: if key == "leased" { LEASE } else { 0 },
    }
}

fn all() -> Span {
    let (start, end) = ("a".into(), Some("z".into()));
    Span { start, end }
}

/// Returns a call that is sent at `at_ms` and takes 5 ms, while revision 2 is compacted.
fn call<T>(at_ms: u64, outcome: Outcome<T>) -> Call<T> {
    Call {
        node: 1,
        sent_ns: at_ms * 1_000_000,
        ended_ns: (at_ms + 5) * 1_000_000,
        compacted_min: 2,
        compacted_max: 2,
        outcome,
    }
}

fn ok(revision: i64, replies: Vec<Reply>) -> Outcome<Response> {
    Outcome::Ok(Response {
        revision,
        succeeded: true,
        replies,
    })
}

fn unknown<T>() -> Outcome<T> {
    Outcome::Unknown("timed out".into())
}

fn txn(at_ms: u64, success: Vec<Op>, outcome: Outcome<Response>) -> Record {
    let txn = Txn {
        success,
        ..Txn::default()
    };
    let call = call(at_ms, outcome);
    Record::Txn { txn, call }
}

fn put(kv: &Kv) -> Op {
    let Kv {
        key, value, lease, ..
    } = kv.clone();
    Op::Put { key, value, lease }
}

fn range(revision: i64) -> Vec<Op> {
    let (span, limit) = (all(), 0);
    vec![Op::Range {
        span,
        revision,
        limit,
    }]
}

fn found(revision: i64, kvs: &[Kv]) -> Outcome<Response> {
    let (kvs, count) = (kvs.to_vec(), kvs.len() as i64);
    ok(revision, vec![Reply::Range { kvs, count }])
}

fn lease(at_ms: u64, action: LeaseAction, outcome: Outcome<i64>) -> Record {
    let (id, call) = (LEASE, call(at_ms, outcome));
    Record::Lease { id, action, call }
}

fn watch(watch: u64, at_ms: u64, message: Message) -> Record {
    Record::Watch {
        watch,
        node: 1,
        time_ns: at_ms * 1_000_000,
        message,
    }
}

fn start(id: u64, after: i64) -> Record {
    watch(id, 0, Message::Start { span: all(), after })
}

fn written(kv: &Kv, previous: Option<&Kv>) -> Event {
    Event {
        key: kv.key.clone(),
        revision: kv.modified,
        put: Some(kv.clone()),
        previous: previous.cloned(),
    }
}

fn deleted(revision: i64, kv: &Kv) -> Event {
    Event {
        key: kv.key.clone(),
        revision,
        put: None,
        previous: Some(kv.clone()),
    }
}

fn reference(at_ms: u64, events: &[Event]) -> Record {
    watch(REFERENCE, at_ms, Message::Events(events.to_vec()))
}

/// The values of [`valid`].
fn values() -> [Kv; 4] {
    [
        kv("a", "1", [3, 3, 1]),
        kv("b", "2", [3, 3, 1]),
        kv("a", "3", [3, 5, 2]),
        kv("leased", "4", [8, 8, 1]),
    ]
}

/// The events of [`valid`].
fn events() -> [Event; 4] {
    let [a1, b, a2, leased] = values();
    [
        written(&a1, None),
        written(&b, None),
        written(&a2, Some(&a1)),
        written(&leased, None),
    ]
}

/// Returns a history with the revisions 3, 5 and 8, whose lease is promised until 3,000 ms.
fn valid() -> Vec<Record> {
    let ([a1, b, a2, leased], events) = (values(), events());
    let (revision, kvs) = (1, Vec::new());
    vec![
        Record::Listing { revision, kvs },
        start(REFERENCE, 1),
        txn(
            10,
            vec![put(&a1), put(&b)],
            ok(3, vec![Reply::Put(None); 2]),
        ),
        txn(20, vec![put(&a2)], unknown()),
        reference(30, &events[..3]),
        txn(40, range(4), found(5, &[a1, b])),
        txn(50, range(1), Outcome::Compacted),
        lease(60, LeaseAction::Grant, Outcome::Ok(2)),
        txn(70, vec![put(&leased)], ok(8, vec![Reply::Put(None)])),
        reference(80, &events[3..]),
        lease(1000, LeaseAction::Renew, Outcome::Ok(2)),
    ]
}

/// Asserts the kinds of violations that `more` adds to the valid history.
#[track_caller]
fn assert_finds(more: impl IntoIterator<Item = Record>, kinds: &[&str]) {
    let lines = valid()
        .into_iter()
        .chain(more)
        .map(|event| event.to_line() + "\n");
    let records = Record::parse_all(&String::from_iter(lines)).expect("valid lines");
    let findings = check(&records);
    let found = Vec::from_iter(findings.violations.keys().copied());
    assert_eq!(found, kinds, "{:#?}", findings.texts());
}

#[test]
fn a_valid_history_passes_and_all_of_it_is_compared() {
    let findings = check(&valid());
    assert!(findings.texts().is_empty(), "{:#?}", findings.texts());
    assert_eq!((findings.operations, findings.keys), (7, 3));
}

#[test]
fn a_read_must_be_current_and_right_at_its_revision() {
    let [a1, b, a2, _] = values();
    let old = [a1, b.clone()];
    assert_finds([txn(16, range(0), found(3, &old))], &[]);
    assert_finds(
        [txn(31, range(0), found(3, &old))],
        &["a response is stale"],
    );
    assert_finds(
        [txn(31, range(0), found(5, &old))],
        &["a response is wrong"],
    );
    let new = found(5, &[a2, b]);
    assert_finds([txn(31, range(3), new.clone())], &["a response is wrong"]);
    // The write of revision 5 had not been sent yet.
    assert_finds([txn(11, range(0), new)], &["a revision has no cause"]);
    let refused = txn(90, range(2), Outcome::Compacted);
    assert_finds([refused], &["a read is refused without a compaction"]);
    let compacted = txn(90, range(1), found(8, &[]));
    assert_finds([compacted], &["a compacted revision was read"]);
}

#[test]
fn comparisons_choose_the_branch() {
    let missing = || Span::key("c".into());
    for (span, relation, operand, holds) in [
        (all(), Relation::Greater, Operand::Modified(2), true),
        (all(), Relation::Less, Operand::Modified(8), false),
        (missing(), Relation::Equal, Operand::Version(0), true),
        (
            missing(),
            Relation::NotEqual,
            Operand::Value("1".into()),
            false,
        ),
    ] {
        let compares = vec![Compare {
            span,
            relation,
            operand,
        }];
        let txn = Txn {
            compares,
            ..Txn::default()
        };
        let call = call(90, ok(8, Vec::new()));
        let wrong = ["a response is wrong"];
        assert_finds(
            [Record::Txn { txn, call }],
            if holds { &[] } else { &wrong },
        );
    }
}

#[test]
fn a_write_takes_effect_once_unless_it_has_failed() {
    let ([_, _, a2, _], c) = (values(), kv("c", "5", [9, 9, 1]));
    let effect = || reference(100, &[written(&c, None)]);
    let write = |outcome| txn(90, vec![put(&c)], outcome);
    let done = || write(ok(9, vec![Reply::Put(None)]));
    assert_finds([done(), effect()], &[]);
    assert_finds([effect()], &["a revision has no cause"]);
    let failed = write(Outcome::Failed("no leader".into()));
    assert_finds([failed, effect()], &["a failed write took effect"]);
    assert_finds(
        [done(), done(), effect()],
        &["two writes have one revision"],
    );
    let lost = watch(REFERENCE, 100, Message::Progress(9));
    assert_finds([done(), lost], &["a write differs from its events"]);
    let again = written(&kv("a", "3", [3, 9, 3]), Some(&a2));
    assert_finds([reference(100, &[again])], &["a write took effect twice"]);
}

#[test]
fn deletions_of_unknown_outcome_are_matched_with_revisions() {
    let [_, b, ..] = values();
    // Both deletions explain revision 9, and only the first explains revision 11.
    let (start, end) = ("b".into(), Some("d".into()));
    let first = txn(90, vec![Op::Delete(Span { start, end })], unknown());
    let second = txn(90, vec![Op::Delete(Span::key("b".into()))], unknown());
    let c = kv("c", "5", [10, 10, 1]);
    let write = txn(90, vec![put(&c)], unknown());
    let effects = reference(100, &[deleted(9, &b), written(&c, None), deleted(11, &c)]);
    assert_finds([first.clone(), second, write.clone(), effects.clone()], &[]);
    assert_finds([first, write, effects], &["a write took effect twice"]);
}

#[test]
fn a_watch_gets_each_revision_once_in_order_and_before_its_progress_mark() {
    let events = events();
    let of = |at: &[usize]| Message::Events(at.iter().map(|at| events[*at].clone()).collect());
    let without_previous = Message::Events(vec![written(&values()[2], None)]);
    let compacted = |revision, compacted_max| Message::Compacted {
        revision,
        compacted_max,
    };
    let wrong = "events are missing or wrong";
    let repeated = "events are repeated or out of order";
    let ahead = "a progress mark is ahead of its events";
    let canceled = "a watch is canceled although it is not behind a compaction";
    let cases: [(Vec<Message>, &[&str]); 12] = [
        (vec![of(&[0, 1]), Message::Progress(4), of(&[2, 3])], &[]),
        (vec![of(&[0, 1]), of(&[3])], &[wrong]),
        (vec![of(&[1, 0])], &[wrong]),
        (vec![of(&[0]), of(&[1])], &[wrong, repeated]),
        (vec![of(&[0, 1]), of(&[0, 1])], &[repeated]),
        (vec![of(&[0, 1, 3, 2])], &[repeated]),
        (vec![of(&[0, 1]), without_previous], &[wrong]),
        (
            vec![Message::Progress(3), of(&[0, 1])],
            &[ahead, "an event is behind a progress mark"],
        ),
        (
            vec![of(&[0, 1]), Message::Progress(2)],
            &["a progress mark moves a watch back"],
        ),
        (vec![compacted(3, 3)], &[]),
        (vec![compacted(3, 2)], &[canceled]),
        (vec![of(&[0, 1]), compacted(4, 4)], &[canceled]),
    ];
    for (messages, kinds) in cases {
        let records = messages.into_iter().map(|message| watch(1, 90, message));
        assert_finds([start(1, 1)].into_iter().chain(records), kinds);
    }
}

#[test]
fn the_reference_must_agree_with_itself() {
    let b = kv("b", "5", [9, 9, 1]);
    let write = txn(90, vec![put(&b)], unknown());
    let kinds = [
        "a revision has no cause",
        "an event has a wrong previous value",
    ];
    assert_finds([write, reference(100, &[written(&b, None)])], &kinds);
}

#[test]
fn a_lease_lasts_from_its_last_renewal_unless_it_is_revoked() {
    let end = |at_ms| reference(at_ms, &[deleted(9, &values()[3])]);
    let revoke = |outcome| lease(1500, LeaseAction::Revoke, outcome);
    let early = ["a lease ended early"];
    assert_finds([end(3000)], &[]);
    assert_finds([end(2990)], &early);
    assert_finds([revoke(unknown()), end(2990)], &[]);
    assert_finds(
        [revoke(Outcome::Failed("no leader".into())), end(2990)],
        &early,
    );
    assert_finds(
        [lease(2900, LeaseAction::TimeToLive, Outcome::LeaseEnded)],
        &early,
    );
    let refused = txn(2900, vec![put(&values()[3])], Outcome::LeaseEnded);
    assert_finds([refused], &early);
}

#[test]
fn the_end_of_a_lease_is_final() {
    let [_, b, a2, leased] = values();
    let revoked = || lease(1500, LeaseAction::Revoke, Outcome::Ok(0));
    let read = txn(1600, range(0), found(8, &[a2, b, leased.clone()]));
    assert_finds([revoked(), read], &["a key outlives its lease"]);
    let renewed = lease(1600, LeaseAction::Renew, Outcome::Ok(2));
    assert_finds([revoked(), renewed], &["a lease is alive after its end"]);
    let again = kv("leased", "5", [10, 10, 1]);
    let write = txn(1600, vec![put(&again)], ok(10, vec![Reply::Put(None)]));
    let effects = reference(1700, &[deleted(9, &leased), written(&again, None)]);
    let kinds = ["a put succeeded on an ended lease"];
    assert_finds([revoked(), write, effects], &kinds);
}

#[test]
fn an_abandoned_lease_must_end_while_writes_succeed() {
    let writes = |seconds: usize| {
        (0..seconds).flat_map(|second| {
            let (revision, at_ms) = (9 + second as i64, 4000 + 1000 * second as u64);
            let kv = kv(&format!("c{second}"), "5", [revision, revision, 1]);
            [
                txn(at_ms, vec![put(&kv)], ok(revision, vec![Reply::Put(None)])),
                reference(at_ms + 9, &[written(&kv, None)]),
            ]
        })
    };
    assert_finds(writes(OVERDUE_SECONDS_MAX), &[]);
    assert_finds(writes(OVERDUE_SECONDS_MAX + 1), &["a lease does not end"]);
}
