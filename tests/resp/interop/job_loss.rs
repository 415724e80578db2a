//! Bounds on the jobs that libraries lose when a node is killed. `bench/run job-loss` injects the
//! faults, and counts the same for Redis with Sentinel.

use std::path::Path;
use std::process::Stdio;

use catena_testkit::require::skips_long_check;
use serde_json::Value;

use crate::harness::tools;

/// Each library, with the number of its connections that fetch with a plain pop.
const LIBRARIES: [(&str, u64); 4] = [("celery", 1), ("rq", 0), ("sidekiq", 4), ("bullmq", 0)];
/// Each fault, with true if it kills the workers' node.
const FAULTS: [(&str, bool); 5] = [
    ("head", false),
    ("producer", false),
    ("worker", true),
    ("primary", true),
    ("lag", true),
];

#[test]
#[ignore = "slow"]
fn a_killed_node_loses_only_the_plain_pops_that_it_was_serving() {
    if skips_long_check() || tools::node().is_none() || tools::ruby().is_none() {
        return;
    }
    let (Some(mut bench), Some(redis)) = (tools::python(), tools::redis("redis-server")) else {
        return;
    };
    bench.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/run"));
    bench.args(["job-loss", env!("CARGO_BIN_EXE_catena"), "--output", "json"]);
    bench.arg("--redis").arg(redis.get_program());
    let output = bench.stderr(Stdio::inherit()).output().expect("Python");
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}");
    assert!(output.status.success(), "{bench:?} failed");

    let parse = |line| serde_json::from_str::<Value>(line).expect("JSON");
    let rows = Vec::from_iter(report.lines().map(parse));
    let lost = |system: &str, fault: &str, library: &str| {
        let row = rows.iter().find(|row| {
            row["system"] == system && row["fault"] == fault && row["library"] == library
        });
        row.and_then(|row| row["lost"].as_u64()).expect("a result")
    };
    for (fault, hits_workers) in FAULTS {
        for (library, plain_pops) in LIBRARIES {
            let lost_max = if hits_workers { plain_pops } else { 0 };
            assert!(
                lost("Catena", fault, library) <= lost_max,
                "{library} lost more than {lost_max} jobs in the fault `{fault}` of {bench:?}"
            );
        }
    }
}
