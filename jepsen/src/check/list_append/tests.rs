//! Histories made for each anomaly, and generated ones that a brute-force search also judges.

use std::collections::BTreeMap;

use catena_proto::rng::Rng;
use serde_json::{Value, json};

use super::format::to_elle_history;
use super::transactions::{Name, Status, Step, Transaction};
use crate::check::parse::parse;
use crate::check::property::PropertyReport;

fn check(text: &str) -> PropertyReport {
    super::check(&parse(text, None).expect("well formed").transactions)
}

/// Returns the EDN of transactions in groups, which `;` separates in time. The transactions of a
/// group, separated by `|`, are concurrent. Each is a completion's type and its operations.
fn history(groups: &str) -> String {
    let mut text = String::new();
    for group in groups.split(';') {
        for is_call in [true, false] {
            for (process, transaction) in group.split('|').enumerate() {
                let (kind, steps) = transaction.trim().split_once(' ').expect("a type");
                let kind = if is_call { "invoke" } else { kind };
                let steps = steps.replace(":a ", ":append ");
                text += &format!("{{:type :{kind} :process {process} :f :txn :value [{steps}]}}\n");
            }
        }
    }
    text
}

#[test]
fn each_anomaly_is_found_and_named() {
    let cases = "\
        lost update = ok [:r 0 []] [:a 0 1] | ok [:r 0 nil] [:a 0 2]
        lost update = ok [:r 0 []] [:a 0 1] | ok [:a 0 2]; ok [:r 0 [2 1]]
        write skew = ok [:r 0 []] [:a 1 1] | ok [:r 1 []] [:a 0 1]
        write skew = ok [:r 0 []] [:a 1 1] | ok [:r 1 []] [:a 0 1]; ok [:r 0 [1]] [:r 1 [1]]
        read skew = ok [:a 0 1] [:a 1 1] | ok [:r 0 []] [:r 1 [1]]
        read skew = info [:a 0 1] [:a 1 1]; ok [:r 0 []] [:r 1 [1]]
        stale read = ok [:a 0 1]; ok [:r 5 []]; ok [:r 0 []]; ok [:r 0 [1]]
        stale read = info [:a 0 1]; ok [:r 0 [1]]; ok [:r 0 []]
        long fork = ok [:a 0 1] | ok [:a 1 1] | ok [:r 0 [1]] [:r 1 []] | ok [:r 0 []] [:r 1 [1]]
        write cycle = ok [:a 0 1] [:a 1 1] | ok [:a 0 2] [:a 1 2]; ok [:r 0 [1 2]] [:r 1 [2 1]]
        circular information flow = ok [:a 0 1] [:r 1 [1]] | ok [:a 1 1] [:r 0 [1]]
        real-time violation = ok [:a 0 1]; ok [:a 0 2]; ok [:r 0 [2 1]]
        real-time violation = ok [:r 0 [1]]; info [:a 0 1]
        lost append = ok [:a 0 1]; ok [:a 0 2]; ok [:r 0 [2]]
        aborted read = fail [:a 0 1]; ok [:r 0 [1]]
        intermediate read = ok [:a 0 1] [:a 0 2] | ok [:r 0 [1]]
        duplicate element = ok [:a 0 1]; ok [:r 0 [1 1]]
        garbage read = ok [:r 0 [7]]
        torn appends = ok [:a 0 1] [:a 0 2]; ok [:r 0 [2]]
        incompatible order = ok [:a 0 1] | ok [:a 0 2] | ok [:r 0 [1 2]] | ok [:r 0 [2]]
        internal inconsistency = ok [:a 0 1] [:r 0 []]
        internal inconsistency = ok [:r 0 [1]] [:a 0 1]
        internal inconsistency = ok [:a 0 1] | ok [:r 0 []] [:r 0 [1]]";
    for case in cases.lines() {
        let (anomaly, groups) = case.trim().split_once(" = ").expect("a name");
        let report = check(&history(groups));
        let is_named = matches!(&report.breaches[..], [only] if only.starts_with(anomaly));
        assert!(is_named, "{case}\n{}", report.to_text());
    }
}

#[test]
fn a_cycle_is_described_without_the_transactions_in_between() {
    let report = check(&history(
        "ok [:a :x 1]; ok [:r :y []]; ok [:r :x []]; ok [:r :x [1]]",
    ));
    let expected = "\
stale read: each of these transactions must precede the next
  T0  p0  ok  [[:append :x 1]]
  T2  p0  ok  [[:r :x []]]
  T0 -> T2  rt: T0 ended before T2 began
  T2 -> T0  rw: T2 missed T0's append to :x
";
    assert_eq!(report.breaches, [expected]);
}

#[test]
fn malformed_transactions_are_refused() {
    let call = "{:type :invoke :process 0 :f :txn :value [[:append 0 1]]}\n";
    let other_append = call.replace(":invoke", ":ok").replace("0 1", "0 2");
    for (text, error) in [
        (history("ok [:a 0 1]; ok [:a 0 1]"), "use a new element"),
        (history("ok [:w 0 1]"), "[append KEY ELEMENT]"),
        (history("ok [:r 0 5]"), "[r KEY LIST]"),
        (call.repeat(2), "previous one is open"),
        (other_append.clone(), "did not invoke"),
        (format!("{call}{other_append}"), "those of its `invoke`"),
    ] {
        let found = parse(&text, None).expect_err("malformed").to_string();
        assert!(found.contains(error), "{found}");
    }
}

/// Returns the JSON lines of concurrent clients of a serial store. One read in `stale_one_in`
/// misses the last element. Transactions with an unknown outcome commit late or never.
fn generate(seed: u64, transactions: u64, stale_one_in: Option<u64>) -> String {
    let (mut rng, mut text) = (Rng::new(seed), String::new());
    let mut store: BTreeMap<u64, Vec<Value>> = BTreeMap::new();
    let mut execute = |steps: &mut Vec<Value>, rng: &mut Rng| {
        for step in steps {
            let list = store.entry(step[1].as_u64().expect("a key")).or_default();
            if step[0] == "append" {
                list.push(step[2].clone());
            } else {
                let missed = usize::from(stale_one_in.is_some_and(|n| rng.one_in(n)));
                step[2] = json!(list[..list.len().saturating_sub(missed)]);
            }
        }
    };
    // The steps that each process has in flight, and whether they have been executed.
    let mut open: BTreeMap<u64, (Vec<Value>, bool)> = BTreeMap::new();
    let (mut delayed, mut invoked) = (Vec::new(), 0);
    while invoked < transactions || !open.is_empty() {
        if let Some(mut steps) = delayed.pop_if(|_| rng.one_in(20)) {
            execute(&mut steps, &mut rng);
        }
        let process = rng.below(5);
        let (kind, steps) = match open.remove(&process) {
            None if invoked == transactions => continue,
            None => {
                invoked += 1;
                let step = |at| match (invoked / 16 + rng.below(3), rng.one_in(2)) {
                    (key, true) => json!(["append", key, invoked * 4 + at]),
                    (key, false) => json!(["r", key, null]),
                };
                let steps: Vec<Value> = (0..=invoked % 3).map(step).collect();
                open.insert(process, (steps.clone(), false));
                ("invoke", steps)
            }
            Some((steps, true)) => (if rng.one_in(10) { "info" } else { "ok" }, steps),
            Some((steps, false)) if rng.one_in(10) => ("fail", steps),
            Some((steps, false)) if rng.one_in(10) => {
                delayed.extend(rng.one_in(2).then(|| steps.clone()));
                ("info", steps)
            }
            Some((mut steps, false)) => {
                execute(&mut steps, &mut rng);
                open.insert(process, (steps, true));
                continue;
            }
        };
        let event = json!({ "type": kind, "process": process, "op": "txn", "value": steps });
        text += &format!("{event}\n");
    }
    text
}

/// Returns true if some order of the transactions `left` continues from `state`, by trying all.
fn has_serial_order(left: &[&Transaction], state: &BTreeMap<Name, Vec<Name>>) -> bool {
    let may_be_next = |at: usize| {
        let (next, mut state) = (left[at], state.clone());
        let precedes = |other: &&Transaction| other.acknowledged().is_some_and(|e| e < next.call);
        let mut is_possible = next.status != Status::Failed && !left.iter().any(precedes);
        for step in &next.steps {
            match step {
                Step::Append { key, element } => state.entry(*key).or_default().push(*element),
                Step::Read { key, list } => {
                    is_possible &=
                        next.status != Status::Ok || state.entry(*key).or_default() == list;
                }
            }
        }
        is_possible && has_serial_order(&[&left[..at], &left[at + 1..]].concat(), &state)
    };
    left.iter().all(|t| t.status != Status::Ok) || (0..left.len()).any(may_be_next)
}

#[test]
fn verdicts_on_small_histories_are_those_of_an_exhaustive_search() {
    let mut counts = [0, 0];
    for seed in 0..2_000 {
        let text = generate(seed, 6, Some(3));
        let history = parse(&text, None).expect("well formed").transactions;
        let all: Vec<&Transaction> = history.all().iter().collect();
        let is_valid = has_serial_order(&all, &BTreeMap::new());
        let found = super::check(&history).breaches;
        assert_eq!(found.is_empty(), is_valid, "seed {seed}\n{text}{found:?}");
        counts[usize::from(is_valid)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 100), "{counts:?}");
}

#[test]
fn a_long_serial_history_with_unknown_outcomes_passes() {
    let report = check(&generate(1, 100_000, None));
    assert!(report.breaches.is_empty(), "{}", report.to_text());
    assert!(report.looked_at > 50_000);
}

#[test]
fn an_export_has_the_same_verdict_and_no_process_that_continues_after_info() {
    for stale_one_in in [None, Some(50)] {
        let text = generate(2, 2_000, stale_one_in);
        let exported = to_elle_history(&text).expect("well formed");
        let summary = |text: &str| {
            let report = check(text);
            (report.looked_at, report.breaches.is_empty())
        };
        assert_eq!(summary(&exported), summary(&text));
        assert_eq!(summary(&text).1, stale_one_in.is_none());
        let history = parse(&exported, None).expect("well formed").transactions;
        let mut latest = BTreeMap::new();
        for transaction in history.all() {
            let previous = latest.insert(transaction.process, transaction.status);
            assert_ne!(previous, Some(Status::Unknown));
        }
    }
}
