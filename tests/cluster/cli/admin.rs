//! The CLI's admin commands: masters, config versions, chain changes, settings, events, pausing
//! controllers, and what still works when every master is dead.

use catena_testkit::{http, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, Finished, is_alive, signal};

/// The steps share one cluster, because starting one takes longer than all of these commands.
#[test]
fn admin_commands_inspect_and_change_the_control_plane() {
    let cluster = Cluster::start_with_masters(&["--nodes", "4", "--shards", "2"]);
    wait_control_plane(&cluster, "healthy");
    cluster.wait_healthy();
    masters_and_versions(&cluster);
    a_dry_run_changes_nothing(&cluster);
    a_controller_pauses_and_resumes(&cluster);
    a_member_is_removed_and_added(&cluster);
    unknown_targets_and_wrong_epochs_are_refused(&cluster);
    settings_change_and_have_a_history(&cluster);
    events_record_the_changes(&cluster);
    every_master_dead(&cluster);
}

#[track_caller]
fn wait_control_plane(cluster: &Cluster, state: &str) {
    let mut last = None;
    wait_until(&format!("the control plane is {state}"), || {
        last = cluster.status();
        last.as_ref()
            .is_some_and(|status| status["control_plane"] == *state)
    });
}

fn chain_of(cluster: &Cluster, shard: u64) -> Value {
    cluster.json(&["chain", "show", &shard.to_string()])
}

fn members(chain: &Value) -> Vec<u64> {
    let members = chain["members"].as_array().expect("members");
    let ids = members.iter().map(|member| member["node"].as_u64());
    ids.map(|id| id.expect("an id")).collect()
}

fn masters_and_versions(cluster: &Cluster) {
    let list = |args: &[&str]| {
        let args = [args, &["--output", "json"]].concat();
        cluster.run(&args).ended(0).lines()
    };
    let masters = list(&["master", "list"]);
    let leaders = masters.iter().filter(|master| master["role"] == "leader");
    assert_eq!((masters.len(), leaders.count()), (3, 1), "{masters:?}");
    for master in &masters {
        assert!(
            master["id"].is_u64() && master["term"].is_u64() && master["applied"].is_u64(),
            "{master}"
        );
    }
    // Every node eventually acknowledges and applies the config that it was sent.
    wait_until("every node has applied the config it was sent", || {
        let versions = list(&["config", "versions"]);
        versions.len() == 4
            && versions.iter().all(|line| {
                line["sent_version"].as_u64().is_some_and(|sent| sent > 0)
                    && line["sent_version"] == line["acked_version"]
                    && line["sent_version"] == line["effective_version"]
            })
    });
    // The leader exports the same versions as metrics.
    let masters = &cluster.ready().masters;
    let responses = masters.iter().map(|m| http::get(&m.http, "/metrics").body);
    let has_versions = |response: &String| {
        let versions = response.lines().filter(|line| {
            line.starts_with("catena_master_node_config_version{") && !line.ends_with(" 0")
        });
        versions.count() == 3 * 4 && response.contains("node=\"4\",kind=\"effective\"")
    };
    assert_eq!(responses.filter(has_versions).count(), 1);
    // A master's address also works as an endpoint.
    let addr = cluster.ready().masters[1].addr.clone();
    let args = ["status", "--output", "json", "--endpoints", &addr];
    let status = cluster.run(&args).ended(0).json();
    assert_eq!(
        status["nodes"].as_array().map(Vec::len),
        Some(4),
        "{status}"
    );
    let args = ["put", "0key", "0", "--output", "json", "--endpoints", &addr];
    assert_eq!(cluster.run(&args).ended(0).json()["key"], "0key");
    for args in [
        &["status"][..],
        &["master", "list"],
        &["config", "versions"],
        &["events"],
    ] {
        assert!(!cluster.run(args).ended(0).stdout.is_empty(), "{args:?}");
    }
}

fn a_dry_run_changes_nothing(cluster: &Cluster) {
    let before = chain_of(cluster, 1);
    let tail = *members(&before).last().expect("a tail");
    let tail = tail.to_string();
    let plan = cluster.json(&["chain", "remove-member", "1", &tail, "--dry-run"]);
    assert_eq!(
        (plan["dry_run"].clone(), plan["in_force"].clone()),
        (json!(true), json!(false))
    );
    assert_eq!(plan["before"]["epoch"], before["epoch"]);
    assert_eq!(
        plan["after"]["members"].as_array().map(Vec::len),
        Some(2),
        "{plan}"
    );
    assert!(
        plan["effects"]
            .as_array()
            .is_some_and(|all| !all.is_empty()),
        "{plan}"
    );
    cluster.json(&["chain", "recover", "1", &tail, "--dry-run"]);
    let after = chain_of(cluster, 1);
    assert_eq!(
        (&after["epoch"], members(&after)),
        (&before["epoch"], members(&before))
    );
}

fn a_controller_pauses_and_resumes(cluster: &Cluster) {
    let line = cluster.json(&["controller", "pause", "membership"]);
    assert_eq!(line, json!({"controller": "membership", "paused": true}));
    assert_eq!(
        cluster.status().expect("the status request succeeds")["paused_controllers"],
        json!(["membership"])
    );
    cluster.json(&["controller", "resume", "membership"]);
    assert_eq!(
        cluster.status().expect("the status request succeeds")["paused_controllers"],
        json!([])
    );
}

fn a_member_is_removed_and_added(cluster: &Cluster) {
    cluster.json(&["put", "0key", "1"]);
    let tail = *members(&chain_of(cluster, 1)).last().expect("a tail");
    let arg = tail.to_string();
    let gone = cluster.json(&["chain", "remove-member", "1", &arg]);
    assert_eq!(gone["in_force"], true, "{gone}");
    assert!(!members(&chain_of(cluster, 1)).contains(&tail));
    cluster.json(&["put", "0key", "2"]);

    let back = cluster.json(&["chain", "add-member", "1", &arg]);
    assert_eq!(back["in_force"], true, "{back}");
    let chain = chain_of(cluster, 1);
    let all = chain["members"].as_array().expect("members");
    let joined = all.iter().find(|member| member["node"] == tail);
    assert!(
        joined.is_some_and(|member| member["in_sync"] == true),
        "{chain}"
    );
    assert_eq!(cluster.json(&["get", "0key"])["value"], "2");
}

fn unknown_targets_and_wrong_epochs_are_refused(cluster: &Cluster) {
    for args in [
        ["chain", "remove-member", "99", "1"],
        ["chain", "add-member", "1", "99"],
    ] {
        cluster.run(&args).ended(3);
    }
    let here = members(&chain_of(cluster, 1))[0].to_string();
    let moved = [
        "chain",
        "remove-member",
        "1",
        &here,
        "--expect-epoch",
        "999999",
    ];
    let error = run_json(cluster, &moved).ended(1).error();
    assert_eq!(error["code"], "refused", "{error}");
}

fn run_json(cluster: &Cluster, args: &[&str]) -> Finished {
    cluster.run(&[args, &["--output", "json"]].concat())
}

fn settings_change_and_have_a_history(cluster: &Cluster) {
    let value = |name: &str| cluster.json(&["settings", "get", name])["value"].clone();
    assert_eq!(value("lease_ms"), 500);
    let would = cluster.json(&["settings", "set", "lease_ms", "600ms", "--dry-run"]);
    assert_eq!(
        would["changes"],
        json!([{"name": "lease_ms", "from": 500, "to": 600}])
    );
    assert_eq!(value("lease_ms"), 500, "a dry run changes nothing");
    let args = [
        "settings",
        "set",
        "lease_ms=600",
        "link_silence_ms=500",
        "--because",
        "a slow network",
        "--at-once",
    ];
    assert_eq!(cluster.json(&args)["version"], 2);
    assert_eq!(value("lease_ms"), 600);

    // The error names the allowed range, and no part of the change is applied.
    let wrong = ["settings", "set", "lease_ms=700", "lease_round_ms=351"];
    let error = run_json(cluster, &wrong).ended(1).error();
    let message = error["message"].as_str().expect("a message");
    assert!(
        message.contains("lease_round_ms = 351 is outside 1..=350"),
        "{message}"
    );
    assert_eq!(value("lease_ms"), 600);
    run_json(cluster, &["settings", "get", "leese_ms"]).ended(3);
    run_json(cluster, &["settings", "set", "leese_ms=1"]).ended(3);

    let history = run_json(cluster, &["settings", "history"]).ended(0).lines();
    let versions: Vec<_> = history.iter().map(|line| &line["version"]).collect();
    assert_eq!(versions, [2, 1], "{history:?}");
    assert_eq!(history[0]["cause"], "a slow network");
    // The change reaches every node, which can then report it without a master.
    wait_until("every node has the settings", || {
        let versions = run_json(cluster, &["config", "versions"]).ended(0).lines();
        versions
            .iter()
            .all(|line| line["sent_version"] == line["acked_version"])
    });
}

fn events_record_the_changes(cluster: &Cluster) {
    let events = run_json(cluster, &["events"]).ended(0).lines();
    for event in &events {
        for field in ["at", "controller", "cause", "action", "subject"] {
            assert!(event[field].is_string(), "{event}");
        }
        assert!(event["config_version"].is_u64(), "{event}");
    }
    let operator =
        |event: &&Value| event["controller"] == "operator" && event["action"] == "remove-member";
    assert!(events.iter().any(|event| operator(&event)), "{events:#?}");
    let last = run_json(cluster, &["events", "--limit", "2"])
        .ended(0)
        .lines();
    assert_eq!(last.len(), 2, "{last:?}");
    assert_eq!(last.last(), events.last());
}

fn every_master_dead(cluster: &Cluster) {
    let before = cluster.status().expect("the status request succeeds");
    for master in &cluster.ready().masters {
        signal(master.pid, Signal::KILL);
    }
    wait_until("every master is gone", || {
        cluster
            .ready()
            .masters
            .iter()
            .all(|master| !is_alive(master.pid))
    });
    let status = cluster.status().expect("the nodes respond");
    assert_eq!(status["control_plane"], "unreachable", "{status}");
    let masters = status["masters"].as_array().expect("masters");
    assert!(
        masters.len() == 3 && masters.iter().all(|master| master["role"] == "down"),
        "{status}"
    );
    assert!(
        cluster
            .run(&["status"])
            .ended(0)
            .text()
            .contains("unreachable")
    );
    cluster.json(&["put", "0key", "3"]);
    assert_eq!(cluster.json(&["get", "0key"])["value"], "3");
    let lease = cluster.json(&["settings", "get", "lease_ms"]);
    assert_eq!(lease["value"], 600, "the value must come from the nodes");
    let args = ["chain", "remove-member", "1", "1", "--timeout", "1s"];
    let error = run_json(cluster, &args).ended(5).error();
    assert_eq!(error["retryable"], true, "{error}");
    run_json(cluster, &["events", "--timeout", "1s"]).ended(5);

    let mut again: Vec<_> = cluster
        .ready()
        .masters
        .iter()
        .map(|master| {
            std::process::Command::new(&master.cmd[0])
                .args(&master.cmd[1..])
                .arg("--parent-pid")
                .arg(std::process::id().to_string())
                .stdout(std::process::Stdio::null())
                .stderr(std::process::Stdio::null())
                .spawn()
                .expect("the master restarts")
        })
        .collect();
    wait_control_plane(cluster, "healthy");
    let after = cluster.status().expect("the status request succeeds");
    let epochs = |status: &Value| -> Vec<Value> {
        let chains = status["chains"].as_array().expect("chains");
        chains.iter().map(|chain| chain["epoch"].clone()).collect()
    };
    assert_eq!(
        epochs(&after),
        epochs(&before),
        "restarted masters must not change any epoch"
    );
    for child in &mut again {
        let _ = child.kill();
        let _ = child.wait();
    }
}

#[test]
fn an_admin_command_does_not_wait_for_a_process_that_the_masters_have_given_up_on() {
    let cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    // Like a host without power, a frozen process neither responds nor refuses.
    signal(cluster.pid(3), Signal::STOP);
    // The full timeout is reported as "1s", and an early end in milliseconds.
    wait_until("a poll ends before the request's timeout", || {
        let node = cluster.run(&["node", "show", "3", "--output", "json"]);
        let text = node.text();
        text.contains("no response within") && !text.contains("within 1s")
    });
    signal(cluster.pid(3), Signal::CONT);
}
