//! The lists in `expected/`, which hold the result of every case of the outside suites, and the
//! page of the manual that is generated from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use super::path;

/// The start of a reason that `UPDATE=1` has written and a person must replace.
const UNEXPLAINED: &str = "UNEXPLAINED";
const PAGE: &str = "docs/reference/redis-compatibility.md";
const GUIDE: &str = "docs/guide/redis.md";
const GENERATED: &str = "<!-- The rest is generated from tests/resp/interop/expected. -->\n";

/// The units of Redis's suite.
pub(super) const REDIS_UNITS: [&str; 21] = [
    "unit/type/string",
    "unit/type/incr",
    "unit/type/list",
    "unit/type/list-2",
    "unit/type/list-3",
    "unit/type/hash",
    "unit/type/set",
    "unit/type/zset",
    "unit/type/stream",
    "unit/type/stream-cgroups",
    "unit/sort",
    "unit/bitops",
    "unit/bitfield",
    "unit/pubsub",
    "unit/tracking",
    "unit/expire",
    "unit/keyspace",
    "unit/scan",
    "unit/multi",
    "unit/scripting",
    "unit/protocol",
];
/// The units of redis-py's suite: the same files with each protocol.
pub(super) const REDIS_PY_UNITS: [&str; 2] = ["redis-py/resp2", "redis-py/resp3"];

/// The result of one case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Case {
    /// `pass`, `fail`, or `skip` for a case that is not run.
    pub(super) result: String,
    pub(super) name: String,
    /// The reason in a list, and the error in a suite's output. Empty for a case that passes.
    pub(super) reason: String,
}

/// Parses lines of tab-separated fields, and ignores other lines. Repeated names get a number.
pub(super) fn parse(text: &str) -> Vec<Case> {
    let mut seen = BTreeMap::new();
    let case = |line: &str| {
        let mut fields = line.splitn(3, '\t');
        let result = fields.next()?.to_owned();
        let mut name = fields.next()?.trim().to_owned();
        let count = *seen
            .entry(name.clone())
            .and_modify(|n| *n += 1)
            .or_insert(1);
        if count > 1 {
            name = format!("{name} ({count})");
        }
        let reason = fields.next().unwrap_or_default().to_owned();
        Some(Case {
            result,
            name,
            reason,
        })
    };
    text.lines().filter_map(case).collect()
}

fn list_path(unit: &str) -> PathBuf {
    path("expected").join(unit.replace('/', "-") + ".tsv")
}

pub(super) fn read(unit: &str) -> Vec<Case> {
    parse(&std::fs::read_to_string(list_path(unit)).expect("a list of expected results"))
}

pub(super) fn is_updating() -> bool {
    std::env::var_os("UPDATE").is_some()
}

/// Replaces a unit's list. Cases with an unchanged result keep their reasons.
pub(super) fn write(unit: &str, actual: &[Case]) {
    let before = read(unit);
    let mut text = String::new();
    for case in actual {
        let reason = match before.iter().find(|old| old.agrees_with(case)) {
            Some(old) if !old.reason.starts_with(UNEXPLAINED) => old.reason.clone(),
            _ if case.result == "pass" => String::new(),
            _ => format!("{UNEXPLAINED}: {}", case.reason),
        };
        text += format!("{}\t{}\t{reason}", case.result, case.name).trim_end();
        text += "\n";
    }
    std::fs::write(list_path(unit), text).expect("the list is written");
}

impl Case {
    fn agrees_with(&self, other: &Self) -> bool {
        self.name == other.name && self.result == other.result
    }
}

/// Describes each case, by name, whose result is not the expected one or that only one side has.
pub(super) fn differences(expected: &[Case], actual: &[Case]) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for case in expected.iter().chain(actual) {
        let [want, got] = [expected, actual].map(|list| list.iter().find(|c| c.name == case.name));
        let text = match (want, got) {
            (Some(want), Some(got)) if want.agrees_with(got) => continue,
            (Some(want), Some(got)) => {
                format!(
                    "expected {}, got {} {}",
                    want.result, got.result, got.reason
                )
            }
            (None, _) => format!("not listed, got {} {}", case.result, case.reason),
            (_, None) => "did not run".to_owned(),
        };
        found.insert(case.name.clone(), text);
    }
    found
}

/// Returns the generated part of the page: the totals and the reasons, but no names of cases.
fn render() -> String {
    let mut text = "\n## Results\n\n| Unit | Cases | Pass | Fail | Not run |\n".to_owned();
    text += "|---|--:|--:|--:|--:|\n";
    let mut reasons: BTreeSet<String> = BTreeSet::new();
    for unit in REDIS_UNITS.into_iter().chain(REDIS_PY_UNITS) {
        let cases = read(unit);
        let [pass, fail, skip] = ["pass", "fail", "skip"]
            .map(|result| cases.iter().filter(|case| case.result == result).count());
        let all = cases.len();
        assert_eq!(pass + fail + skip, all, "{unit} has an unknown result");
        let _ = writeln!(text, "| `{unit}` | {all} | {pass} | {fail} | {skip} |");
        for case in cases.into_iter().filter(|case| case.result != "pass") {
            assert!(
                !case.reason.is_empty() && !case.reason.starts_with(UNEXPLAINED),
                "write a reason for `{}` in {}",
                case.name,
                list_path(unit).display()
            );
            reasons.insert(case.reason);
        }
    }
    text += "\nThe cases that do not pass have these causes:\n\n";
    let mut commands: Vec<&str> = Vec::new();
    for reason in &reasons {
        if let Some(command) = reason.strip_prefix("Unsupported command ") {
            commands.push(command);
        } else {
            let _ = writeln!(text, "- {reason}");
        }
    }
    let _ = writeln!(text, "- Unsupported commands: {}", commands.join(", "));
    text
}

#[test]
fn the_manual_lists_the_expected_results_and_the_tested_versions() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |file| std::fs::read_to_string(root.join(file)).expect(file);
    let page = read(PAGE);
    let (written, generated) = page.split_once(GENERATED).expect("the page has its marker");
    if is_updating() {
        let page = [written, GENERATED, &render()].concat();
        std::fs::write(root.join(PAGE), page).expect("the page is written");
    } else {
        assert!(
            generated == render(),
            "{PAGE} is out of date: UPDATE=1 cargo test --workspace --test main resp::interop::expected"
        );
    }

    let (guide, python) = (read(GUIDE), read(".ci/python.txt"));
    let node: serde_json::Value =
        serde_json::from_str(&read(".ci/node/package.json")).expect("a manifest");
    let pip = |package: &str| {
        let mut pins = python.lines().filter_map(|line| line.split_once("=="));
        pins.find(|pin| pin.0 == package).map(|pin| pin.1)
    };
    let npm = |package: &str| node["devDependencies"][package].as_str();
    for (client, version) in [
        ("redis-py", pip("redis")),
        ("Django's `RedisCache`", pip("Django")),
        ("django-redis", pip("django-redis")),
        ("Flask-Limiter", pip("Flask-Limiter")),
        ("ioredis", npm("ioredis")),
        ("node-redis", npm("redis")),
        ("Redlock for Node.js", npm("redlock")),
    ] {
        let row = format!("| {client} | {} |", version.expect("a pinned version"));
        assert!(guide.contains(&row), "{GUIDE} lacks the row {row}");
    }
}

#[test]
fn regressions_new_passes_and_missing_cases_are_differences() {
    let expected = parse("pass\ta\npass\ta\nfail\tb\twhy\nfail\tc\twhy\npass\td\n");
    let actual = parse("noise\npass\ta\nfail\ta\toops\npass\tb\nfail\tc\tother\npass\te\n");
    let names: Vec<String> = differences(&expected, &actual).into_keys().collect();
    assert_eq!(names, ["a (2)", "b", "d", "e"]);
}
