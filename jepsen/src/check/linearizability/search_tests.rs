//! Property tests of the search, against generated linearizable histories and a brute-force
//! checker.

use proptest::prelude::*;

use super::generate::{Shape, brute_force, falsify, linearizable, with_outcome};
use super::model::Model;
use crate::check::format::json_lines;
use crate::check::history::History;
use crate::check::operation::{Outcome, Response};
use crate::check::report::{Role, Verdict};
use crate::check::{Exhausted, Limits, Options, check_history};

/// Limits so low that an exponential search quickly ends as undecided.
const OPTIONS: Options = Options {
    limits: Limits {
        steps_max: 1_000_000,
        memory_bytes_max: 1 << 28,
    },
    shrink_steps_max: 1_000_000,
    violations_shown_max: 3,
    format: None,
};

fn verdict(model: Model, history: &History) -> Verdict {
    check_history(history, model, &OPTIONS)
        .expect("the model supports the generated operations")
        .verdict()
}

fn any_model() -> impl Strategy<Value = Model> {
    proptest::sample::select(&Model::ALL[..])
}

fn shape(
    operations: std::ops::Range<u64>,
    clients: std::ops::Range<u64>,
) -> impl Strategy<Value = Shape> {
    (
        any_model(),
        clients,
        operations,
        0..5u64,
        10..70u64,
        proptest::sample::select(&[0, 10, 30][..]),
        proptest::sample::select(&[0, 50, 100][..]),
    )
        .prop_map(
            |(model, clients, operations, values, reads_percent, unknown_percent, versions)| {
                Shape {
                    model,
                    clients,
                    operations,
                    values,
                    reads_percent,
                    unknown_percent,
                    versions_percent: if model == Model::Catena { versions } else { 0 },
                }
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn generated_histories_are_linearizable(seed: u64, shape in shape(1..150, 1..9)) {
        let history = linearizable(seed, shape);
        let found = verdict(shape.model, &history);
        // A mix of increments, undelimited appends and many unknown writes can exceed the limits.
        // Such a history may be undecided, but never a violation.
        let is_right = found == Verdict::Linearizable
            || (shape.model == Model::Catena && found == Verdict::Undecided);
        prop_assert!(is_right, "{:?}\n{}", found, json_lines::to_json_lines(&history));
    }

    #[test]
    fn generated_histories_round_trip_through_json_lines(seed: u64, shape in shape(1..60, 1..9)) {
        let history = linearizable(seed, shape);
        let again = json_lines::parse(&json_lines::to_json_lines(&history)).expect("the writer's output is well formed");
        prop_assert_eq!(again.operations(), history.operations());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn altered_histories_get_the_brute_force_verdict(
        seed: u64,
        shape in shape(2..8, 1..5),
    ) {
        let history = linearizable(seed, shape);
        prop_assert!(brute_force(shape.model, &history), "the reference accepts its own run");
        let Some(false_history) = falsify(&history, seed) else { return Ok(()) };
        let expected = if brute_force(shape.model, &false_history) {
            Verdict::Linearizable
        } else {
            Verdict::NotLinearizable
        };
        prop_assert_eq!(
            verdict(shape.model, &false_history),
            expected,
            "{}",
            json_lines::to_json_lines(&false_history)
        );
    }

    #[test]
    fn a_minimized_violation_is_a_contradiction_by_itself(seed: u64, shape in shape(4..9, 2..5)) {
        let Some(history) = falsify(&linearizable(seed, shape), seed) else { return Ok(()) };
        let report = check_history(&history, shape.model, &OPTIONS).expect("known");
        let Some(violation) = report.violations.first() else { return Ok(()) };
        let needed: Vec<_> = violation
            .rows
            .iter()
            .filter(|row| row.role != Role::Optional)
            .map(|row| row.operation.call)
            .collect();
        let loosened = with_outcome(&history, |operation| {
            match &operation.outcome {
                outcome if needed.contains(&operation.call) => outcome.clone(),
                // These operations reported that they changed nothing; shrinking takes that as
                // true.
                Outcome::Failed
                | Outcome::Ok(
                    Response::Mismatch { .. } | Response::Deleted { existed: Some(false), .. },
                ) => Outcome::Failed,
                Outcome::Ok(_) | Outcome::Unknown => Outcome::Unknown,
            }
        });
        prop_assert!(
            !brute_force(shape.model, &loosened),
            "{}\n{}",
            report.to_text(),
            json_lines::to_json_lines(&history)
        );
    }
}

/// Counts violations, because a checker that accepts everything would pass most tests above.
#[test]
fn most_altered_reads_are_violations() {
    let mut violations = 0;
    for seed in 0..200 {
        let shape = Shape {
            model: Model::KvAppend,
            clients: 4,
            operations: 60,
            values: 0,
            reads_percent: 40,
            unknown_percent: 5,
            versions_percent: 0,
        };
        let history = falsify(&linearizable(seed, shape), seed).expect("there are reads");
        violations += u32::from(verdict(shape.model, &history) == Verdict::NotLinearizable);
    }
    assert!(violations > 150, "{violations} of 200");
}

#[test]
fn fifty_clients_on_one_key_need_little_search() {
    for (model, values) in [
        (Model::KvAppend, 0),
        (Model::Register, 0),
        (Model::Catena, 0),
    ] {
        for seed in 0..4 {
            let shape = Shape {
                model,
                clients: 50,
                operations: 3000,
                values,
                reads_percent: 50,
                unknown_percent: 2,
                versions_percent: 100,
            };
            let history = linearizable(seed, shape);
            assert_eq!(
                verdict(model, &history),
                Verdict::Linearizable,
                "{model} {seed}"
            );
        }
    }
}

#[test]
fn a_search_that_reaches_a_limit_is_undecided() {
    let shape = Shape {
        model: Model::Register,
        clients: 20,
        operations: 500,
        values: 3,
        reads_percent: 50,
        unknown_percent: 10,
        versions_percent: 0,
    };
    let history = linearizable(1, shape);
    let limits = |steps_max, memory_bytes_max| Options {
        limits: Limits {
            steps_max,
            memory_bytes_max,
        },
        ..OPTIONS
    };
    for (options, exhausted) in [
        (limits(600, 1 << 28), Exhausted::Steps),
        (limits(1_000_000, 600), Exhausted::Memory),
    ] {
        let report = check_history(&history, Model::Register, &options).expect("known");
        assert_eq!(report.verdict(), Verdict::Undecided);
        assert_eq!(report.undecided[0].exhausted, exhausted);
        assert!(
            report.to_text().starts_with("undecided\n"),
            "{}",
            report.to_text()
        );
    }
}

/// Tests a case of the *purpose* pruning rule that random histories do not reach. It was found by
/// mutating the rule.
#[test]
fn an_unknown_write_can_matter_only_through_a_later_append() {
    let history = json_lines::parse(
        r#"{"type":"invoke","process":0,"op":"put","key":"k","value":"a"}
           {"type":"ok","process":0}
           {"type":"invoke","process":1,"op":"cas","key":"k","expect_value":"a","value":"z"}
           {"type":"info","process":1}
           {"type":"invoke","process":0,"op":"append","key":"k","value":"b"}
           {"type":"ok","process":0}
           {"type":"invoke","process":0,"op":"cas","key":"k","expect_value":"ab","value":"q"}
           {"type":"ok","process":0,"matched":false}"#,
    )
    .expect("well formed");
    assert!(brute_force(Model::Catena, &history));
    assert_eq!(verdict(Model::Catena, &history), Verdict::Linearizable);
}

/// Checks two sequential operations of process 0, and compares the verdict with the brute-force
/// checker's.
fn after(first: &str, end: &str, second: &str, response: &str) -> Verdict {
    let text = format!(
        r#"{{"type":"invoke","process":0,"key":"k",{first}}}
           {{"process":0,{end}}}
           {{"type":"invoke","process":0,"key":"k",{second}}}
           {{"type":"ok","process":0,{response}}}"#
    );
    let history = json_lines::parse(&text).expect("well formed");
    let found = verdict(Model::Catena, &history);
    assert_eq!(
        found == Verdict::Linearizable,
        brute_force(Model::Catena, &history),
        "{text}"
    );
    found
}

#[test]
fn ok_fail_and_info_constrain_later_reads() {
    let put = r#""op":"put","value":"x""#;
    let get = r#""op":"get""#;
    for (end, response, expected) in [
        (r#""type":"ok""#, r#""value":"x""#, Verdict::Linearizable),
        (
            r#""type":"ok""#,
            r#""value":null"#,
            Verdict::NotLinearizable,
        ),
        (
            r#""type":"fail""#,
            r#""value":"x""#,
            Verdict::NotLinearizable,
        ),
        (r#""type":"fail""#, r#""value":null"#, Verdict::Linearizable),
        (r#""type":"info""#, r#""value":"x""#, Verdict::Linearizable),
        (r#""type":"info""#, r#""value":null"#, Verdict::Linearizable),
    ] {
        assert_eq!(after(put, end, get, response), expected, "{end} {response}");
    }
}

#[test]
fn versions_must_increase_with_each_write() {
    let put = r#""op":"put","value":"x""#;
    let written = r#""type":"ok","version":7"#;
    for (second, response, expected) in [
        (put, r#""version":8"#, Verdict::Linearizable),
        (put, r#""version":7"#, Verdict::NotLinearizable),
        (
            r#""op":"get""#,
            r#""value":"x","version":7"#,
            Verdict::Linearizable,
        ),
        (
            r#""op":"get""#,
            r#""value":"x","version":8"#,
            Verdict::NotLinearizable,
        ),
    ] {
        assert_eq!(
            after(put, written, second, response),
            expected,
            "{second} {response}"
        );
    }
}
