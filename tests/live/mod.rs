//! Short runs of `catena jepsen live` with real faults, and a check that such a run can fail.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and read their output"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use catena_testkit::require;
use serde_json::Value;

use crate::harness;

/// Runs the binary to completion. Returns its exit code, stdout and stderr.
fn catena(arguments: &[&str]) -> (i32, String, String) {
    let ended = harness::catena()
        .args(arguments)
        .output()
        .expect("the process is running");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (
        ended.status.code().unwrap_or(-1),
        text(ended.stdout),
        text(ended.stderr),
    )
}

/// Runs for 20 seconds on a small cluster and asserts success. Returns stderr and the summary.
fn live(more: &[&str]) -> (String, Value) {
    live_with("--seconds 20 --nodes 3", more)
}

fn live_with(size: &str, more: &[&str]) -> (String, Value) {
    live_with_masters(1, size, more)
}

fn live_with_masters(masters: u32, size: &str, more: &[&str]) -> (String, Value) {
    let small = format!("jepsen live {size} --masters {masters} --clients 3 --output json");
    let args: Vec<&str> = small.split(' ').chain(more.iter().copied()).collect();
    let (status, stdout, stderr) = catena(&args);
    assert_eq!(status, 0, "{stdout}\n{stderr}");
    let summary: Value = serde_json::from_str(stdout.trim()).expect("one object");
    assert_eq!(summary["result"], "good", "{summary:#}");
    for verdict in summary["verdicts"].as_array().expect("a list") {
        assert!(verdict["operations"].as_u64() > Some(100), "{summary:#}");
    }
    (stderr, summary)
}

fn assert_split_and_merged(summary: &Value) {
    for kind in ["split", "merge"] {
        assert!(summary["faults"][kind].as_u64() > Some(0), "{summary:#}");
    }
}

/// Returns the history without one successful `incr` and its invocation. The counter then has an
/// increment that no client requested, as if a retry had been applied twice.
fn with_one_increment_too_many(history: &Path) -> String {
    let text = std::fs::read_to_string(history).expect("the history file exists");
    let lines: Vec<&str> = text.lines().collect();
    let events: Vec<Value> = lines
        .iter()
        .map(|line| serde_json::from_str(line).expect("a line is JSON"))
        .collect();
    let is_call = |at: usize| events[at]["type"] == "invoke" && events[at]["op"] == "incr";
    let end_of = |call: usize| {
        let same = |at: &usize| events[*at]["process"] == events[call]["process"];
        (call + 1..events.len()).find(same)
    };
    // Take the first one, so that later results expose it.
    let (call, end) = (0..events.len())
        .filter(|at| is_call(*at))
        .filter_map(|call| Some((call, end_of(call)?)))
        .find(|(_, end)| events[*end]["type"] == "ok")
        .expect("a successful increment");
    let kept = lines.iter().enumerate();
    kept.filter(|(at, _)| ![call, end].contains(at))
        .map(|(_, line)| format!("{line}\n"))
        .collect()
}

#[test]
#[ignore = "slow"]
fn a_run_through_faults_splits_and_merges_is_linearizable_and_a_doubled_write_would_not_be() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (history, report) = (path("history.jsonl"), path("report.html"));
    let (stderr, summary) = live(&[
        "--seed",
        "2",
        "--faults",
        "kill,partition,split,merge",
        "--workload",
        "register,counter,append,watch",
        "--history",
        &history,
        "--report",
        &report,
    ]);
    if let Some(why) = stderr.lines().find(|line| line.starts_with("skipping ")) {
        require::skip("namespaces", why);
    }
    assert!(summary["faults"]["kill"].as_u64().is_some(), "{summary:#}");
    assert_split_and_merged(&summary);
    let page = std::fs::read_to_string(&report).expect("the report file exists");
    assert!(page.contains("All checks passed") && page.ends_with("</html>\n"));

    let check = |history: &str| catena(&["jepsen", "check", "--model", "catena", history]);
    assert_eq!(check(&history).0, 0);
    let doubled = with_one_increment_too_many(Path::new(&history));
    let worse = path("worse.jsonl");
    std::fs::write(&worse, doubled).expect("written");
    let (status, stdout, _) = check(&worse);
    assert_eq!(status, 1, "{stdout}");
    assert!(
        stdout.starts_with("not linearizable") && stdout.contains("incr"),
        "{stdout}"
    );
}

#[test]
#[ignore = "slow"]
fn chains_heal_in_time_from_a_closed_port_and_from_a_partitioned_zone() {
    if require::skips_long_check() {
        return;
    }
    let (_, listed, _) = catena(&["jepsen", "live", "--list-faults"]);
    let is_missing = |line: &&str| line.starts_with("pattern") && line.contains("unavailable");
    if let Some(why) = listed.lines().find(is_missing) {
        return require::skip("namespaces", why);
    }
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = "--seed 257 --faults pattern --zoned --workload register --history".split(' ');
    let flags: Vec<&str> = flags.chain([history.as_str()]).collect();
    let (stderr, _) = live_with_masters(3, "--seconds 20 --nodes 6", &flags);
    for pattern in ["the port of node 1 is closed", "zone-1 is partitioned"] {
        assert!(stderr.contains(pattern), "{stderr}");
    }
    // A busy machine may not have complete chains before both, which skips a check.
    assert!(stderr.contains("; shards [1, 2] must serve"), "{stderr}");
}

/// A short version of the long runs without masters and without a snapshot store.
#[test]
#[ignore = "slow"]
fn without_masters_and_without_a_store_nodes_restart_and_everything_stays_linearizable() {
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let (stderr, summary) = live(&[
        "--seed",
        "5",
        "--without",
        "masters,store",
        "--faults",
        "kill,power-cut,churn",
        "--workload",
        "register,counter,scan",
        "--history",
        &history,
    ]);
    assert!(
        stderr.contains("skipping churn: there are no masters"),
        "{stderr}"
    );
    let faults = summary["faults"].as_object().expect("by kind");
    assert!(
        !faults.is_empty() && !faults.contains_key("churn"),
        "{summary:#}"
    );
}

/// Runs with kills and pauses on an engine other than the default. Returns the summary.
fn through_kills(engine: &str, more: &[&str]) -> Value {
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = "--seed 11 --faults kill,stop --workload register,append".split(' ');
    let flags: Vec<&str> = flags
        .chain(["--engine", engine, "--history", &history])
        .collect();
    let (_, summary) = live(&[&flags, more].concat());
    assert!(summary["faults"]["kill"].as_u64().is_some(), "{summary:#}");
    summary
}

/// Returns true if the run made the final check `promise`, and passed it.
fn has_kept(summary: &Value, promise: &str) -> bool {
    let mut checks = summary["endings"].as_array().expect("a list").iter();
    checks.any(|check| check["promise"] == promise && check["kept"] == true)
}

#[test]
#[ignore = "slow"]
fn sled_stays_linearizable_through_kills() {
    if require::skips_long_check() {
        return;
    }
    through_kills("sled", &[]);
}

/// Also the only run of the memory engine.
#[test]
#[ignore = "slow"]
fn a_secured_cluster_replaces_its_ca_and_revokes_tokens_through_kills() {
    if require::skips_long_check() {
        return;
    }
    let summary = through_kills("memory", &["--secure"]);
    for kind in ["ca-rotation", "revocation"] {
        assert!(summary["faults"][kind].as_u64() > Some(0), "{summary:#}");
    }
    assert!(has_kept(
        &summary,
        "no node accepted a token that it knew was revoked"
    ));
    assert!(has_kept(
        &summary,
        "access rules survive a restart without masters"
    ));
}

#[test]
#[ignore = "slow"]
fn a_plaintext_cluster_migrates_to_enforced_auth_without_a_failed_write() {
    if require::skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = [
        "--secure=migrate",
        "--workload",
        "counter,watch",
        "--history",
        &history,
    ];
    let (_, summary) = live_with("--seconds 1 --nodes 2", &flags);
    assert_eq!(summary["faults"]["migration-step"], 6, "{summary:#}");
    assert!(has_kept(
        &summary,
        "no write failed or has an unknown outcome"
    ));
    assert!(has_kept(
        &summary,
        "access rules survive a restart without masters"
    ));
}

/// One run for both kinds of client, which shares the cost of the cluster and its failovers.
#[test]
#[ignore = "slow"]
fn redis_clients_and_paused_lock_holders_stay_correct_through_failovers() {
    if require::skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = "--seed 11 --faults kill,stop --workload resp,resp-queue,lock --history".split(' ');
    let flags: Vec<&str> = flags.chain([history.as_str()]).collect();
    let (stderr, summary) = live(&flags);
    assert!(stderr.contains("kill: node"), "{stderr}");
    assert_eq!(summary["verdicts"].as_array().map(Vec::len), Some(6));
    assert!(has_kept(
        &summary,
        "Redis clients got only expected replies"
    ));

    // A command that always failed, or a listener that never served, would be linearizable too.
    let text = std::fs::read_to_string(&history).expect("the history file exists");
    let mut in_flight = BTreeMap::new();
    let (mut commands, mut nodes) = (BTreeSet::new(), BTreeSet::new());
    let (mut queues, mut push_items_max) = (BTreeSet::new(), 0);
    for line in text.lines() {
        let event: Value = serde_json::from_str(line).expect("a line is JSON");
        let record = &event["record"];
        if record["action"]["take"].is_string() {
            queues.insert(record["queue"].to_string());
        }
        if let Some(items) = record["action"]["push"].as_array()
            && !record["ended"].is_null()
        {
            push_items_max = push_items_max.max(items.len());
        }
        let has_succeeded = event["type"] == "ok" && event["matched"] != false;
        let call = in_flight.insert(event["process"].as_u64(), event);
        if let Some(call) = call.filter(|_| has_succeeded) {
            commands.extend(call["command"].as_str().map(String::from));
            nodes.extend(call["node"].as_u64());
        }
    }
    assert_eq!((commands.len(), nodes.len()), (14, 3), "{commands:?}");
    assert_eq!((queues.len(), push_items_max), (4, 20), "{queues:?}");
    for model in ["lock", "pipeline"] {
        let (status, stdout, _) = catena(&["jepsen", "check", "--model", model, &history]);
        assert_eq!(status, 0, "{stdout}");
    }
}

#[test]
#[ignore = "slow"]
fn etcd_clients_stay_correct_through_kills_splits_and_merges() {
    if require::skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = "--seed 10 --faults kill,split,merge --workload etcd --history".split(' ');
    let flags: Vec<&str> = flags.chain([history.as_str()]).collect();
    let (stderr, summary) = live_with("--seconds 15 --nodes 3", &flags);
    assert!(stderr.contains("kill: node"), "{stderr}");
    assert_split_and_merged(&summary);

    // A kind of call that always failed, or a listener that never served, would be correct too.
    let text = std::fs::read_to_string(&history).expect("the history file exists");
    let (mut served, mut watched) = (BTreeSet::new(), BTreeSet::new());
    let (mut lease_actions, mut messages) = (BTreeSet::new(), BTreeSet::new());
    for line in text.lines() {
        let event: Value = serde_json::from_str(line).expect("a line is JSON");
        let [txn, lease, watch] = ["txn", "lease", "watch"].map(|kind| &event["record"][kind]);
        let has_succeeded = |record: &Value| !record["call"]["outcome"]["ok"].is_null();
        if has_succeeded(txn) {
            served.extend(txn["call"]["node"].as_u64());
        }
        if has_succeeded(lease) {
            lease_actions.insert(lease["action"].to_string());
        }
        if let Some(message) = watch["message"].as_object() {
            messages.extend(message.keys().cloned());
            watched.extend(
                watch["node"]
                    .as_u64()
                    .filter(|_| message.contains_key("events")),
            );
        }
    }
    assert_eq!((served.len(), watched.len()), (3, 3));
    assert_eq!(lease_actions.len(), 4, "{lease_actions:?}");
    assert!(messages.contains("progress"), "{messages:?}");
    assert!(text.contains(r#""outcome":"compacted""#));
}

#[test]
#[ignore = "slow"]
fn each_mutant_of_the_etcd_listener_is_caught() {
    if require::skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    for (mutant, violation) in [
        ("no-wait", "a response is stale"),
        ("no-history", "an event has a wrong previous value"),
        ("early-progress", "a progress mark is ahead of its events"),
        ("no-timer", "a put succeeded on an ended lease"),
    ] {
        // A mutant shows only when it loses a race, which is rarer on a busy machine. The first run
        // nearly always suffices.
        let mut stdout = String::new();
        let is_caught = ["3", "6", "12", "48"].into_iter().any(|seconds| {
            let line = "jepsen live --workload etcd --faults none --nodes 3 --masters 1 \
                        --clients 10 --seed 1";
            let ended = harness::catena()
                .args(line.split(' '))
                .args(["--seconds", seconds, "--history"])
                .arg(dir.path().join("history.jsonl"))
                .env("CATENA_TESTING_ETCD_MUTANT", mutant)
                .output()
                .expect("the process is running");
            stdout = String::from_utf8_lossy(&ended.stdout).into_owned();
            assert!(matches!(ended.status.code(), Some(0 | 1)), "{ended:?}");
            !ended.status.success() && stdout.contains(violation)
        });
        assert!(is_caught, "{mutant}: {stdout}");
    }
}

#[test]
#[ignore = "slow"]
fn transactions_across_shards_stay_strictly_serializable_through_kills_splits_and_merges() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (history, exported) = (path("history.jsonl"), path("history.edn"));
    let flags =
        "--seed 10 --faults kill,split,merge --workload list-append,cross-shard-bank,phantoms";
    let files = ["--history", &history, "--elle-history", &exported];
    let flags: Vec<&str> = flags.split(' ').chain(files).collect();
    let (stderr, summary) = live_with("--seconds 15 --nodes 3", &flags);
    assert!(stderr.contains("kill: node"), "{stderr}");
    assert_split_and_merged(&summary);
    assert_eq!(summary["verdicts"].as_array().map(Vec::len), Some(3));

    // A kind of request that always failed would be serializable too.
    let text = std::fs::read_to_string(&history).expect("the history file exists");
    let (mut in_flight, mut succeeded) = (BTreeMap::new(), BTreeSet::new());
    for line in text.lines() {
        let event: Value = serde_json::from_str(line).expect("a line is JSON");
        let (process, record) = (event["process"].as_u64(), &event["record"]);
        match event["type"].as_str() {
            Some("invoke") => drop(in_flight.insert(process, event["method"].to_string())),
            Some("ok") => drop(succeeded.insert(in_flight[&process].clone())),
            Some("snapshot") => {
                succeeded.insert(format!("{} {}", record["workload"], record["method"]));
            }
            _ => {}
        }
    }
    assert_eq!(succeeded.len(), 6, "{succeeded:?}");

    let check = |file: &str| catena(&["jepsen", "check", "--model", "list-append", file]);
    assert_eq!((check(&history).0, check(&exported).0), (0, 0));
    // The first list is not empty after the run.
    let late_read = ["invoke", "ok"].map(|kind| {
        let value = r#"[[:r "list-append/a/00001/0000" nil]]"#;
        format!("{{:type :{kind} :process 1000000 :f :txn :value {value}}}\n")
    });
    let text = std::fs::read_to_string(&exported).expect("the export exists");
    std::fs::write(&exported, text + &late_read.concat()).expect("written");
    let (status, stdout, _) = check(&exported);
    assert!(status == 1 && stdout.contains("stale read"), "{stdout}");
}

/// Five phases of the `ageing` workload, on the smallest disks.
#[test]
#[ignore = "slow"]
fn ageing_keeps_the_contents_right_and_resources_bounded() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let line = "jepsen live --workload ageing --seconds 1 --disk-size 320MiB --masters 1 \
                --phases queue,churn,fill-delete,foreign-fills-one,data-fills-all \
                --seed 1 --output json";
    let (status, stdout, stderr) = catena(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(status, 0, "{stderr}\n{stdout}");
    let summary: Value = serde_json::from_str(stdout.trim()).expect("one object");
    let checkpoints = summary["checkpoints"].as_array().expect("a list");
    let last = checkpoints.last().expect("a checkpoint");
    assert_eq!(last["after"], "a shutdown of all nodes");
    assert!(last["rows_compared"].as_u64() > Some(1_000), "{last}");
    assert!(summary["peak"]["resident_bytes"].as_u64() > Some(0));
    assert!(summary["peak"]["state_bytes"].as_u64() > Some(16 << 20));
    if let Some(why) = stderr.lines().find(|line| line.starts_with("skipping ")) {
        return require::skip("namespaces", why);
    }
    assert!(summary["writes"]["refused"].as_u64() > Some(0), "{stdout}");
    assert_eq!(summary["checks"].as_array().map(Vec::len), Some(13));
}

/// The harness also judges the throughput. That is a timing, so only the errors count here.
#[test]
#[ignore = "slow"]
fn a_blocked_chain_causes_no_error_in_another() {
    if require::skips_long_check() {
        return;
    }
    let line = "jepsen live --workload containment --seconds 1 --masters 1 --output json";
    let (_, stdout, stderr) = catena(&line.split(' ').collect::<Vec<_>>());
    assert!(!stdout.is_empty(), "{stderr}");
    for line in stdout.lines() {
        let measurement: Value = serde_json::from_str(line).expect("an object");
        assert_eq!(measurement["errors"], serde_json::json!({}), "{line}");
        assert!(measurement["kept"].as_f64() > Some(0.0), "{line}");
    }
}

#[test]
fn flags_that_do_not_fit_the_kind_of_run_are_refused_by_name() {
    for (flags, named) in [
        ("--workload ageing,bank", "another workload"),
        ("--workload ageing --faults kill", "--faults"),
        ("--workload ageing --engine memory", "--engine memory"),
        ("--workload ageing --disk-size 1MiB", "320.0 MiB"),
        ("--workload ageing --phases dance", "fill-delete"),
        ("--workload ageing --secure", "--secure"),
        ("--workload containment --faults kill", "containment"),
        ("--secure=migrate --faults kill", "--faults"),
        ("--secure=migrate --without masters", "--without"),
        ("--secure=migrate --workload etcd", "--workload etcd"),
        ("--workload resp-bank --secure", "plaintext"),
        ("--elle-history h.edn", "list-append"),
        ("--phases queue", "--workload ageing"),
    ] {
        let line = format!("jepsen live {flags}");
        let (status, _, stderr) = catena(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(status, 2, "{stderr}");
        assert!(stderr.contains(named), "{stderr}");
    }
}

#[test]
fn a_workload_and_a_fault_that_do_not_exist_are_refused_by_name() {
    for (flag, name) in [("--workload", "dance"), ("--faults", "meteor")] {
        let (status, _, stderr) = catena(&["jepsen", "live", flag, name]);
        assert_eq!(status, 2, "{stderr}");
        assert!(stderr.contains(name), "{stderr}");
    }
}

#[test]
#[ignore = "slow"]
fn every_copy_that_succeeds_during_drains_splits_merges_and_store_faults_matches_the_history() {
    if require::skips_long_check() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let flags = [
        "--workload",
        "copies,bank,lock,resp-queue",
        "--faults",
        "kill",
        "--seed",
        "2",
    ];
    let flags = [&flags[..], &["--history", &history]].concat();
    let (stderr, summary) = live_with("--seconds 20 --nodes 4", &flags);
    for copy in [
        "export",
        "snapshot scan",
        "restore",
        "restore to a file",
        "promoted standby",
    ] {
        let promise = format!("every {copy} matches the history");
        assert!(has_kept(&summary, &promise), "{summary:#}");
    }
    assert!(has_kept(&summary, "the backup has no gaps"), "{summary:#}");
    let watched = stderr.rsplit_once("a standby matches the watch in ");
    assert!(
        watched.is_some_and(|(_, keys)| !keys.starts_with('0')),
        "{stderr}"
    );
    if let Some(why) = stderr.lines().find(|line| line.starts_with("skipping ")) {
        require::skip(
            if why.contains("FUSE") {
                "fuse"
            } else {
                "namespaces"
            },
            why,
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_disk_that_is_lost_after_an_outage_costs_no_write_and_would_without_the_floor() {
    disk_loss("outage-then-disk", "no-floor", "not linearizable");
}

#[test]
#[ignore = "slow"]
fn a_rolling_replacement_keeps_two_copies_and_would_not_without_the_gate() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    disk_loss("rolling-replace", "no-gate", "may stop, but");
}

/// Runs a fault that destroys disks, and then again with a mutant, which must have `violation`.
fn disk_loss(fault: &str, mutant: &str, violation: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("history.jsonl").display().to_string();
    let size = "--seconds 24 --nodes 4";
    let flags = format!("--seed 1 --faults {fault} --workload register,counter --history");
    let flags = Vec::from_iter(flags.split(' ').chain([&*history]));
    let (_, summary) = live_with(size, &flags);
    assert!(summary["faults"][fault].as_u64() > Some(0), "{summary:#}");
    if require::skips_long_check() {
        return;
    }
    let ended = harness::catena()
        .args(format!("jepsen live {size} --masters 1 --clients 3").split(' '))
        .args(flags)
        .env("CATENA_TESTING_LIVE_MUTANT", mutant)
        .output()
        .expect("the process is running");
    let stdout = String::from_utf8_lossy(&ended.stdout);
    assert_eq!(ended.status.code(), Some(1), "{stdout}");
    assert!(stdout.contains(violation), "{stdout}");
}
