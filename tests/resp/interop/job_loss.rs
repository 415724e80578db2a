//! Bounds on the jobs that libraries lose under the faults of `bench/run job-loss`.

use std::path::Path;
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};

use catena_testkit::require::skips_long_check;
use serde_json::Value;

use crate::harness::tools;

/// Each library, with the number of its connections that fetch with a plain pop.
const LIBRARIES: [(&str, u64); 4] = [("celery", 1), ("rq", 0), ("sidekiq", 4), ("bullmq", 0)];

/// One fault keeps two cores busy, and more load would cause further failovers.
static MACHINE: Mutex<()> = Mutex::new(());

/// Runs a fault, checks its losses, and returns the row of each library.
fn assert_losses(fault: &str, kills_workers_node: bool) -> Vec<Value> {
    if skips_long_check() || tools::node().is_none() || tools::ruby().is_none() {
        return Vec::new();
    }
    let Some(mut bench) = tools::python() else {
        return Vec::new();
    };
    let _turn = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
    bench.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/run"));
    bench.args(["job-loss", env!("CARGO_BIN_EXE_catena"), "--output", "json"]);
    bench.args(["--faults", fault, "--jobs", "20"]);
    let output = bench.stderr(Stdio::inherit()).output().expect("Python");
    let report = String::from_utf8_lossy(&output.stdout);
    eprintln!("{report}");
    assert!(output.status.success(), "{bench:?} failed");

    let parse = |line| serde_json::from_str::<Value>(line).expect("JSON");
    let rows = Vec::from_iter(report.lines().map(parse));
    let check = |(library, plain_pops): (&str, u64)| {
        let row = rows.iter().find(|row| row["library"] == library);
        let row = row.expect("a result");
        let lost_max = if kills_workers_node { plain_pops } else { 0 };
        assert!(
            row["lost"].as_u64().is_some_and(|lost| lost <= lost_max),
            "{library} lost more than {lost_max} jobs in {bench:?}"
        );
        row.clone()
    };
    LIBRARIES.map(check).into()
}

#[test]
#[ignore = "slow"]
fn the_death_of_the_head_or_of_a_producers_node_loses_no_job() {
    assert_losses("head", false);
    assert_losses("producer", false);
}

#[test]
#[ignore = "slow"]
fn the_death_of_the_workers_node_loses_only_its_plain_pops() {
    assert_losses("worker", true);
}

#[test]
#[ignore = "slow"]
fn the_death_of_a_lagging_primary_loses_only_its_plain_pops() {
    assert_losses("lag", true);
}

#[test]
#[ignore = "slow"]
fn an_outage_of_eight_seconds_loses_no_job() {
    assert_losses("outage", false);
}

#[test]
#[ignore = "slow"]
fn workers_start_in_a_full_database_and_drain_it() {
    for row in assert_losses("quota", false) {
        assert_eq!(row["worker_restarts"], 0, "{row}");
        assert_eq!(row["enqueue_errors"], 10, "{row}");
    }
}
