//! The test suites of Redis and redis-py, compared with the lists in `expected/`.
//!
//! They are long checks. `CATENA_TEST_UNIT` selects one unit, and `UPDATE=1` rewrites the lists.

use std::process::Command;

use catena_testkit::require::skips_long_check;

use super::expected::{self, Case, REDIS_PY_UNITS, REDIS_UNITS};
use super::{path, port, run};
use crate::harness::{Cluster, tools};

/// Some cases expect a reply within a fraction of a second, which a busy machine can miss. A case
/// fails the test if it has an unexpected result in this many runs of its unit.
const ATTEMPTS_MAX: usize = 4;
/// Maximum number of units that run side by side, each with a cluster.
const CONCURRENT_UNITS_MAX: usize = 4;

#[test]
#[ignore = "slow"]
fn the_suite_of_redis_has_the_expected_results() {
    if skips_long_check() {
        return;
    }
    let Some(suite) = tools::redis_suite() else {
        return;
    };
    check_units(&REDIS_UNITS, |unit, port| {
        let mut tclsh = Command::new("tclsh");
        tclsh.current_dir(&suite);
        tclsh.arg(path("scripts/redis_suite.tcl"));
        tclsh.args([port, unit]);
        let skipped = expected::read(unit).into_iter();
        tclsh.args(
            skipped
                .filter(|test| test.result == "skip")
                .map(|test| test.name),
        );
        tclsh
    });
}

#[test]
#[ignore = "slow"]
fn the_suite_of_redis_py_has_the_expected_results() {
    if skips_long_check() {
        return;
    }
    let Some(suite) = tools::redis_py_suite() else {
        return;
    };
    check_units(&REDIS_PY_UNITS, |unit, port| {
        let url = format!("redis://127.0.0.1:{port}/0");
        let files = ["lock", "pipeline", "scripting", "encoding"];
        let mut pytest = tools::python().expect("Python");
        pytest
            .current_dir(&suite)
            .env("PYTHONPATH", path("scripts"))
            // The suite would take the address of its server from elsewhere.
            .env_remove("RE_CLUSTER")
            .args(["-m", "pytest", "-p", "loopback_report", "-p", "no:asyncio"])
            .args([
                "-p",
                "no:cacheprovider",
                "-c",
                "/dev/null",
                "--rootdir",
                ".",
            ])
            .args([
                "-q",
                "--tb=no",
                "--disable-warnings",
                "-m",
                "not onlycluster",
            ])
            .args(["--redis-url", &url, "--redis-mod-url", &url])
            .args(["--protocol", unit.trim_start_matches("redis-py/resp")])
            .args(files.map(|file| format!("tests/test_{file}.py")));
        pytest
    });
}

/// Runs the units side by side, because they mostly wait. `command` receives a unit and a port.
fn check_units(units: &[&str], command: impl Fn(&str, &str) -> Command + Sync) {
    let only = std::env::var("CATENA_TEST_UNIT").ok();
    if let Some(only) = only.as_deref() {
        let known = [&REDIS_UNITS[..], &REDIS_PY_UNITS].concat();
        assert!(known.contains(&only), "the units are {known:?}");
    }
    for units in units.chunks(CONCURRENT_UNITS_MAX) {
        std::thread::scope(|scope| {
            for &unit in units {
                if only.as_deref().is_none_or(|only| only == unit) {
                    let command = &command;
                    scope.spawn(move || check_unit(unit, |port| command(unit, port)));
                }
            }
        });
    }
}

fn check_unit(unit: &str, command: impl Fn(&str) -> Command) {
    if expected::is_updating() {
        return expected::write(unit, &run_unit(&command));
    }
    let expected = expected::read(unit);
    let mut differences = expected::differences(&expected, &run_unit(&command));
    for _ in 1..ATTEMPTS_MAX {
        if differences.is_empty() {
            break;
        }
        eprintln!("running {unit} again because of {differences:#?}");
        let again = expected::differences(&expected, &run_unit(&command));
        differences.retain(|name, _| again.contains_key(name));
    }
    assert!(
        differences.is_empty(),
        "{unit} has unexpected results: {differences:#?}\nrepeat with: CATENA_TEST_UNIT={unit} \
         CATENA_TEST_SLOW=1 cargo test --workspace --test main -- --ignored interop::suites\n\
         add UPDATE=1 to accept them"
    );
}

/// Runs a unit on a cluster of its own, because cases flush every database. One node keeps the
/// thousands of sequential writes short.
fn run_unit(command: &impl Fn(&str) -> Command) -> Vec<Case> {
    let cluster = Cluster::start_with_resp(1);
    let finished = run(&mut command(&port(&cluster, 1)), b"");
    let cases = expected::parse(&finished.text());
    assert!(
        !cases.is_empty() && finished.status >= 0,
        "the suite did not start, or is stuck after its last line:\n{}{}",
        finished.text(),
        finished.stderr
    );
    eprint!("{}", finished.stderr);
    cases
}
