//! Settings rollouts in waves: good settings reach every node, and settings that cause a regression
//! stop at the first node and roll back automatically while traffic continues.

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::load::Load;

/// Acknowledged writes to wait for, per writer, to show that traffic continues.
const PROGRESS_WRITES: u64 = 20;

/// Returns each node's id and incarnation.
fn incarnations(cluster: &Cluster) -> Vec<(u64, Value)> {
    let status = cluster.status().expect("status succeeds");
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let start = |node: &Value| {
        (
            node["id"].as_u64().unwrap_or(0),
            node["incarnation"].clone(),
        )
    };
    nodes.iter().map(start).collect()
}

/// Returns the settings version in effect on each node.
fn settings_versions(cluster: &Cluster) -> Vec<Value> {
    let args = ["config", "versions", "--output", "json"];
    let lines = cluster.run(&args).ended(0).lines();
    lines
        .into_iter()
        .map(|line| line["settings_version"].clone())
        .collect()
}

#[test]
fn good_settings_reach_every_node_in_waves() {
    let cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let plan = cluster.json(&["rollout", "start", "lease_ms=600", "--dry-run"]);
    assert_eq!(
        plan["changes"],
        json!([{"name": "lease_ms", "from": 500, "to": 600}])
    );
    assert_eq!(cluster.json(&["rollout", "status"])["state"], "none");
    cluster.run(&["rollout", "pause"]).ended(3);

    // There is no client load: the cluster's own probes supply the statistics.
    let begun = cluster.json(&[
        "rollout",
        "start",
        "lease_ms=600",
        "--soak",
        "1s",
        "--no-wait",
    ]);
    assert_eq!((&begun["version"], &begun["wave"]), (&json!(2), &json!(0)));
    let why = cluster.json(&["why", "rollout"]);
    let state = why["state"].as_str().unwrap_or("");
    assert!(state.starts_with("settings 2: "), "{why}");
    let other = ["settings", "set", "lease_ms=700", "--output", "json"];
    let error = cluster.run(&other).ended(1).error();
    let message = error["message"].as_str().unwrap_or("");
    assert!(message.contains("are being rolled out"), "{message}");
    let mut last = Value::Null;
    wait_until("the rollout ends", || {
        last = cluster.json(&["rollout", "status"]);
        last["state"] == "done" || last["state"] == "rolled-back"
    });
    assert_eq!(last["state"], "done", "{last:#}\n{}", cluster.diagnostics());
    assert_eq!(last["nodes"], json!([1, 2, 3]));
    wait_until("every node uses the new settings", || {
        settings_versions(&cluster)
            .iter()
            .all(|version| *version == 2)
    });
    assert_eq!(cluster.json(&["settings", "get", "lease_ms"])["value"], 600);
    let events = cluster
        .run(&["events", "--output", "json"])
        .ended(0)
        .lines();
    let waves = events
        .iter()
        .filter(|event| event["action"] == "rollout-wave");
    assert_eq!(
        waves.count(),
        3,
        "expected three waves of one node each: {events:#?}"
    );
}

#[test]
#[ignore = "slow"]
fn bad_settings_roll_back_after_the_first_node_while_traffic_continues() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start_with_masters(&["--supervise"]);
    cluster.wait_healthy();
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    let mut version = 1;
    // Three regressions: high latency, a crash before the node can reach a master with the new
    // settings, and a delayed crash.
    for setting in [
        "testing_slow_ms=1500",
        "testing_crash_ms=1",
        "testing_crash_ms=3000",
    ] {
        let before = incarnations(&cluster);
        let args = [
            "rollout", "start", setting, "--soak", "60s", "--output", "json",
        ];
        let error = cluster.run(&args).ended(1).error();
        assert_eq!(error["code"], "rolled_back", "{setting}: {error}");
        let ended = cluster.json(&["rollout", "status"]);
        let nodes = ended["nodes"].as_array().cloned().unwrap_or_default();
        assert_eq!(
            nodes.len(),
            1,
            "{setting}: {ended:#}\n{}",
            cluster.diagnostics()
        );
        load.wait_progress(PROGRESS_WRITES);
        for (node, start) in incarnations(&cluster) {
            let untouched = before.contains(&(node, start));
            let had_it = nodes.contains(&json!(node));
            assert!(
                untouched || had_it,
                "{setting}: node {node} restarted although it was not in the wave"
            );
        }
        // A rollback publishes the old values as a newer version.
        version += 2;
        wait_until("every node uses the old values", || {
            settings_versions(&cluster)
                .iter()
                .all(|held| *held == version)
        });
        let events = cluster
            .run(&["events", "--output", "json"])
            .ended(0)
            .lines();
        let back = events
            .iter()
            .rfind(|event| event["action"] == "rollout-back");
        let cause = back.and_then(|event| event["cause"].as_str()).unwrap_or("");
        assert_eq!(
            ended["why"], cause,
            "the event log must give the same reason"
        );
        cluster.wait_healthy();
    }
    assert!(load.finish() > 0);
}
