//! Tests the checker against histories with known verdicts: small ones in `histories/`, and the
//! recorded ones of other projects in the directory that `CATENA_HISTORIES` names.
#![allow(
    clippy::disallowed_methods,
    reason = "the test reads the recorded files"
)]

use std::path::{Path, PathBuf};

use catena_jepsen::check::model::Model;
use catena_jepsen::check::report::{Report, Verdict};
use catena_jepsen::check::specification::{CheckResult, Specification};
use catena_jepsen::check::{Options, check_history, parse, run_file};
use catena_testkit::require;

/// All recorded histories together need about a thousandth of this.
const STEPS_MAX: u64 = 1_000_000;

fn own(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/histories")
        .join(file)
}

/// Returns a directory of recorded histories, or skips the test.
fn recorded(name: &str) -> Option<PathBuf> {
    let root = std::env::var_os("CATENA_HISTORIES");
    if root.is_none() {
        require::skip("histories", "CATENA_HISTORIES names no directory");
    }
    Some(Path::new(&root?).join(name))
}

fn check(path: &Path, model: Model) -> Report {
    let text = std::fs::read_to_string(path).expect("the history is readable");
    let mut options = Options::default();
    options.limits.steps_max = STEPS_MAX;
    let result = run_file(&text, Specification::Keys(model), &options);
    match result.unwrap_or_else(|error| panic!("{}: {error}", path.display())) {
        CheckResult::Keys(report) => report,
        CheckResult::Property(report) => panic!("expected the report of a model, found {report:?}"),
    }
}

fn assert_verdict(path: &Path, model: Model, verdict: Verdict) {
    let report = check(path, model);
    assert_eq!(
        report.verdict(),
        verdict,
        "{}:\n{}",
        path.display(),
        report.to_text()
    );
    for violation in &report.violations {
        assert!(
            violation.is_least,
            "{}:\n{}",
            path.display(),
            report.to_text()
        );
    }
}

#[test]
fn each_format_is_read() {
    use Verdict::{Linearizable, NotLinearizable};
    for (file, model, verdict) in [
        ("register-ok.log", Model::Register, Linearizable),
        ("register-ok.log", Model::Catena, Linearizable),
        ("register-bad.log", Model::Register, NotLinearizable),
        ("register-bad.log", Model::Catena, NotLinearizable),
        ("map-ok.edn", Model::KvAppend, Linearizable),
        ("map-bad.edn", Model::KvAppend, NotLinearizable),
    ] {
        assert_verdict(&own(file), model, verdict);
    }
}

#[test]
fn etcd_registers_get_their_known_verdicts() {
    let Some(dir) = recorded("jepsen-etcd") else {
        return;
    };
    let verdicts = std::fs::read_to_string(dir.join("VERDICTS.tsv")).expect("the table");
    let mut checked = 0;
    for line in verdicts.lines() {
        let (file, verdict) = line.split_once('\t').expect("two columns");
        let verdict = match verdict {
            "linearizable" => Verdict::Linearizable,
            "not" => Verdict::NotLinearizable,
            other => panic!("the verdict {other} is not known"),
        };
        assert_verdict(&dir.join(file), Model::Register, verdict);
        // The `catena` model includes the register, so it must agree.
        assert_verdict(&dir.join(file), Model::Catena, verdict);
        checked += 1;
    }
    assert!(checked >= 52, "only {checked} histories are listed");
}

#[test]
fn string_maps_get_their_known_verdicts() {
    let Some(dir) = recorded("kv") else {
        return;
    };
    for (file, verdict) in [
        ("c01-ok.txt", Verdict::Linearizable),
        ("c01-bad.txt", Verdict::NotLinearizable),
        ("c10-ok.txt", Verdict::Linearizable),
        ("c10-bad.txt", Verdict::NotLinearizable),
    ] {
        assert_verdict(&dir.join(file), Model::KvAppend, verdict);
    }
}

#[test]
fn a_violation_is_reported_as_a_minimal_counterexample() {
    let report = check(&own("map-bad.edn"), Model::KvAppend);
    let expected = r#"not linearizable
  model kv-append, 2 keys, 5 operations ok, 0 failed, 0 unknown

key "a": these 2 of 3 operations contradict each other, whatever the others did

  p0  append "red,"    ok      ├─┤          (does not help, even later or never)
  p1  append "green,"  ok          ├─┤
  p0  get              "red,"          ├─┤  <- cannot be explained: the key could only hold "red,green,"
"#;
    assert_eq!(report.to_text(), expected);
    let json = report.to_json();
    assert_eq!(json["verdict"], "not linearizable");
    assert_eq!(json["violations"][0]["key"], "a");
    assert_eq!(json["violations"][0]["window"][2]["role"], "unexplained");
    assert_eq!(json["violations"][0]["could_hold"][0], "red,green,");
}

#[test]
fn an_operation_that_the_model_lacks_is_an_error() {
    let path = own("map-bad.edn");
    let text = std::fs::read_to_string(path).expect("the history is readable");
    let error = run_file(
        &text,
        Specification::Keys(Model::Register),
        &Options::default(),
    )
    .expect_err("the history has appends");
    assert!(
        error
            .to_string()
            .contains("`register` has no operation `append"),
        "{error}"
    );
}

/// Returns the first code block of `history-format.md` that is fenced as `kind` and begins with
/// `start`.
fn documented(kind: &str, start: &str) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/history-format.md");
    let page = std::fs::read_to_string(page).expect("the page is in the repository");
    let from = format!("```{kind}\n{start}");
    let (_, block) = page.split_once(&from).expect("the page has the block");
    let (block, _) = block.split_once("```").expect("the block ends");
    format!("{start}{block}")
}

#[test]
fn the_documented_example_is_read_as_documented() {
    let text = documented("json", "{\"type\":\"note\"");
    let history = parse::parse(&text, None).expect("well formed");
    let report = check_history(&history, Model::Catena, &Options::default()).expect("known");
    assert_eq!(report.verdict(), Verdict::Linearizable);
    assert_eq!((report.outcomes.ok, report.outcomes.unknown), (2, 1));
}

#[test]
fn the_documented_report_is_what_the_checker_prints() {
    let report = check(&own("register-bad.log"), Model::Register);
    assert_eq!(documented("text", "not linearizable"), report.to_text());
}
