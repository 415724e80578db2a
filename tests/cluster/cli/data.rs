//! The CLI's data, status and `bench` commands against a running cluster, including hex and stdin.

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::{Cluster, finish};

/// The steps share one cluster, because starting one takes longer than all of these commands.
#[test]
#[ignore = "slow"]
fn the_data_commands_behave_as_documented() {
    let cluster = Cluster::start(&["--shards", "2"]);
    single_keys(&cluster);
    conditions(&cluster);
    counters(&cluster);
    batches(&cluster);
    ttls(&cluster);
    binary_keys_and_values(&cluster);
    scans(&cluster);
    status_commands(&cluster);
    bench_workloads(&cluster);
}

fn single_keys(cluster: &Cluster) {
    let missing = cluster
        .run(&["get", "greeting", "--output", "json"])
        .ended(3);
    assert_eq!(missing.error()["code"], "not_found");

    let put = cluster.json(&["put", "greeting", "hello"]);
    assert_eq!(put["key"], "greeting");
    let version = put["version"].as_u64().expect("a version");
    assert!(
        version > 0 && put["shard"].as_u64().is_some_and(|shard| shard > 0),
        "{put}"
    );

    let expected =
        json!({"key": "greeting", "value": "hello", "version": version, "shard": put["shard"]});
    assert_eq!(cluster.json(&["get", "greeting"]), expected);
    assert_eq!(
        cluster.run(&["get", "greeting"]).ended(0).stdout,
        b"hello\n"
    );

    let stale = cluster.json(&["get", "greeting", "--consistency", "stale"]);
    assert_eq!(stale["key"], "greeting");
    assert!(stale["seq"].is_u64() && stale["lag_ms"].is_u64(), "{stale}");

    let append = cluster.json(&["append", "greeting", " world"]);
    assert!(append["version"].as_u64() > Some(version), "{append}");
    assert_eq!(cluster.json(&["get", "greeting"])["value"], "hello world");

    assert_eq!(cluster.json(&["del", "greeting"])["deleted"], true);
    assert_eq!(cluster.json(&["del", "greeting"])["deleted"], false);
    cluster.run(&["get", "greeting"]).ended(3);

    // A value may look like a flag.
    cluster.json(&["put", "dash", "-5"]);
    assert_eq!(cluster.json(&["get", "dash"])["value"], "-5");
}

fn conditions(cluster: &Cluster) {
    let first = cluster.json(&["cas", "leader", "--expect-absent", "alice"]);
    let again = cluster.run(&[
        "cas",
        "leader",
        "--expect-absent",
        "bob",
        "--output",
        "json",
    ]);
    assert_eq!(again.ended(4).error()["code"], "condition_failed");
    let swap = ["cas", "leader", "--expect-value", "alice", "bob"];
    cluster.json(&swap);
    let error = cluster.run(&swap).ended(4).stderr;
    assert!(error.contains("\"alice\", found another value;"), "{error}");
    let version = first["version"].to_string();
    cluster
        .run(&["cas", "leader", "--expect-version", &version, "carol"])
        .ended(4);
    assert_eq!(cluster.json(&["get", "leader"])["value"], "bob");
}

fn batches(cluster: &Cluster) {
    let batch = |lines: &[Value]| {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        let args = ["batch", "--output", "json"];
        finish(&mut cluster.command(&args), text.as_bytes())
    };
    cluster.json(&["put", "account/a", "100"]);
    let transfer = [
        json!({"op": "expect", "key": "account/a", "value": "100"}),
        json!({"op": "incr", "key": "account/a", "by": -30}),
        json!({"op": "incr", "key": "account/b", "by": 30}),
    ];
    let done = batch(&transfer).ended(0).json();
    for (key, value) in [("account/a", "70"), ("account/b", "30")] {
        let row = cluster.json(&["get", key]);
        assert_eq!(
            (&row["value"], &row["version"]),
            (&json!(value), &done["version"])
        );
    }
    let error = batch(&transfer).ended(4).error();
    assert_eq!(error["code"], "condition_failed");
    let message = error["message"].as_str().expect("a message");
    assert!(
        message.contains("the value \"100\" for account/a, found another value;"),
        "{message}"
    );

    // The shards are split at the key "8".
    let put = |key| json!({"op": "put", "key": key, "value": "v"});
    let keys = ["0 in one", "a in another"];
    assert_eq!(batch(&keys.map(put)).ended(0).json()["version"], 0);
    for key in keys {
        assert_eq!(cluster.json(&["get", key])["value"], "v");
    }
    let mut cleanup = vec![json!({"op": "no_other_keys", "prefix": "0 in"})];
    cleanup.extend(keys.map(|key| json!({"op": "del", "key": key})));
    let error = batch(&cleanup).ended(4).error();
    let message = error["message"].as_str().expect("a message");
    assert!(
        message.contains("no other keys with the prefix"),
        "{message}"
    );
    cleanup.push(json!({"op": "expect", "key": keys[0], "present": true}));
    let text: String = cleanup.iter().map(|line| format!("{line}\n")).collect();
    let done = finish(&mut cluster.command(&["batch"]), text.as_bytes()).ended(0);
    assert!(done.stdout.starts_with(b"written: no single version"));
    for key in keys {
        cluster.run(&["get", key]).ended(3);
    }
    batch(&[put("twice"), put("twice")]).ended(1);
    batch(&[json!({"op": "frob"})]).ended(2);
}

fn ttls(cluster: &Cluster) {
    cluster.json(&["put", "short", "v", "--ttl", "200ms"]);
    cluster.json(&["cas", "lock", "me", "--expect-absent", "--ttl", "1h"]);
    let left = |row: &Value| row["ttl_ms"].as_u64();
    assert!(left(&cluster.json(&["get", "lock"])).is_some_and(|ms| 0 < ms && ms <= 3_600_000));
    cluster.json(&["put", "kept", "7", "--ttl", "1h"]);
    cluster.json(&["incr", "kept"]);
    let scanned = cluster.json(&["scan", "--prefix", "kept"]);
    assert!(
        left(&scanned).is_some(),
        "an increment keeps the TTL: {scanned}"
    );
    cluster.json(&["ttl", "kept", "never"]);
    let row = cluster.json(&["get", "kept"]);
    assert_eq!((&row["value"], left(&row)), (&json!("8"), None));
    cluster.run(&["ttl", "nobody", "1s"]).ended(3);
    let gone = |key: &str| cluster.run(&["get", key]).status == 3;
    wait_until("the expired key is removed", || gone("short"));
    assert!(!gone("kept") && !gone("lock"));
    cluster.json(&["ttl", "lock", "1ms"]);
    wait_until("the shortened TTL expires", || gone("lock"));
}

fn counters(cluster: &Cluster) {
    assert_eq!(cluster.json(&["incr", "visits"])["value"], "1");
    assert_eq!(cluster.json(&["incr", "visits", "41"])["value"], "42");
    assert_eq!(cluster.json(&["incr", "visits", "-2"])["value"], "40");
    assert_eq!(cluster.run(&["incr", "visits"]).ended(0).stdout, b"41\n");
    cluster.json(&["put", "word", "cat"]);
    let error = cluster
        .run(&["incr", "word", "--output", "json"])
        .ended(1)
        .error();
    assert_eq!(error["code"], "not_a_number");
    cluster.json(&["put", "most", &i64::MAX.to_string()]);
    assert_eq!(
        cluster
            .run(&["incr", "most", "--output", "json"])
            .ended(1)
            .error()["code"],
        "overflow"
    );
    assert_eq!(
        cluster.json(&["get", "most"])["value"],
        i64::MAX.to_string()
    );
}

fn binary_keys_and_values(cluster: &Cluster) {
    cluster.json(&["put", "--hex", "00ff", "ff00fe"]);
    let row = cluster.json(&["get", "--hex", "00ff"]);
    assert_eq!(row["key"], json!({"base64": "AP8="}));
    assert_eq!(row["value"], json!({"base64": "/wD+"}));
    assert_eq!(
        cluster.run(&["get", "--hex", "00ff"]).ended(0).stdout,
        b"ff00fe\n"
    );

    // stdin is stored byte for byte, including line endings.
    let bytes = b"two\nlines\n\xff\x00";
    finish(&mut cluster.command(&["put", "file", "-"]), bytes).ended(0);
    let mut expected = bytes.to_vec();
    expected.push(b'\n');
    assert_eq!(cluster.run(&["get", "file"]).ended(0).stdout, expected);

    let large = vec![b'x'; 4 << 20];
    finish(&mut cluster.command(&["put", "large", "-"]), &large).ended(0);
    assert_eq!(
        cluster.run(&["get", "large"]).ended(0).stdout.len(),
        large.len() + 1
    );
    let too_large = vec![b'x'; (4 << 20) + 1];
    finish(&mut cluster.command(&["put", "large", "-"]), &too_large).ended(2);
    cluster.run(&["put", &"k".repeat(5_000), "v"]).ended(1);
}

fn scans(cluster: &Cluster) {
    // These keys are on both sides of the shard boundary at "8".
    for key in ["s/1", "s/2", "s/3", "0s/1", "0s/2"] {
        cluster.json(&["put", key, &format!("value of {key}")]);
    }
    let keys = |args: &[&str]| -> Vec<Value> {
        let args = [&["scan", "--output", "json"], args].concat();
        let rows = cluster.run(&args).ended(0).lines();
        rows.into_iter().map(|row| row["key"].clone()).collect()
    };
    assert_eq!(keys(&["--prefix", "s/"]), ["s/1", "s/2", "s/3"]);
    assert_eq!(
        keys(&["--prefix", "s/", "--reverse"]),
        ["s/3", "s/2", "s/1"]
    );
    assert_eq!(keys(&["--prefix", "s/", "--limit", "2"]), ["s/1", "s/2"]);
    assert_eq!(keys(&["--from", "0s/2", "--to", "0s/3"]), ["0s/2"]);
    assert_eq!(keys(&["--prefix", "nothing"]), Vec::<Value>::new());
    let swapped = cluster.run(&["scan", "--from", "z", "--to", "a", "--reverse"]);
    let warning = swapped.ended(0).stderr;
    assert!(warning.contains("--from sorts after --to"), "{warning}");
    let all = keys(&["--from", "0s/", "--to", "s/9"]);
    assert!(
        all.len() >= 5 && all[0] == "0s/1" && all[all.len() - 1] == "s/3",
        "{all:?}"
    );
    let text = cluster.run(&["scan", "--prefix", "s/1"]).ended(0).text();
    assert!(text.starts_with("s/1\tvalue of s/1\t"), "{text}");
}

fn status_commands(cluster: &Cluster) {
    cluster.wait_healthy();
    let status = cluster.status().expect("the status request succeeds");
    assert_eq!(status["cluster_id"], json!(cluster.ready().cluster_id));
    assert_eq!(status["control_plane"], "unreachable");
    assert_eq!(status["masters"], json!([]));
    let nodes = status["nodes"].as_array().expect("nodes");
    assert_eq!(nodes.len(), 3);
    assert!(nodes.iter().all(|node| node["state"] == "up"), "{nodes:?}");
    let chains = status["chains"].as_array().expect("chains");
    assert_eq!(
        (chains[0]["start"].clone(), chains[0]["end"].clone()),
        (json!(""), json!("8"))
    );
    assert_eq!(
        (chains[1]["start"].clone(), chains[1]["end"].clone()),
        (json!("8"), Value::Null)
    );
    let roles: Vec<&Value> = chains[0]["members"]
        .as_array()
        .expect("members")
        .iter()
        .map(|m| &m["role"])
        .collect();
    assert_eq!(roles, ["head", "middle", "tail"]);

    assert_eq!(
        cluster
            .run(&["chain", "list", "--output", "json"])
            .ended(0)
            .lines()
            .len(),
        2
    );
    assert_eq!(cluster.json(&["chain", "show", "2"])["shard"], 2);
    cluster.run(&["chain", "show", "99"]).ended(3);
    assert_eq!(
        cluster
            .run(&["node", "list", "--output", "json"])
            .ended(0)
            .lines()
            .len(),
        3
    );
    assert_eq!(cluster.json(&["node", "show", "1"])["id"], 1);
    cluster.run(&["node", "show", "99"]).ended(3);
    for args in [
        &["status"][..],
        &["chain", "list"],
        &["chain", "show", "1"],
        &["node", "list"],
        &["node", "show", "1"],
    ] {
        assert!(!cluster.run(args).ended(0).stdout.is_empty(), "{args:?}");
    }
}

fn bench_workloads(cluster: &Cluster) {
    for workload in ["put", "get", "mix", "scan"] {
        let args = [
            "bench",
            "--workload",
            workload,
            "--clients",
            "4",
            "--keys",
            "500",
            "--seconds",
            "1",
            "--spread",
        ];
        let result = cluster.json(&args);
        assert_eq!(result["workload"], workload);
        assert_eq!(
            (result["errors"].clone(), result["unknown"].clone()),
            (json!(0), json!(0)),
            "{result}"
        );
        for field in [
            "ops_per_s",
            "p50_us",
            "p99_us",
            "p999_us",
            "max_us",
            "longest_gap_ms",
        ] {
            assert!(
                result[field].as_f64().is_some_and(|value| value > 0.0),
                "{field}: {result}"
            );
        }
        for field in ["server_cpu_us_per_op", "client_cpu_us_per_op"] {
            assert!(result[field].is_number(), "{field}: {result}");
        }
    }
    let rate_limited = cluster.json(&[
        "bench",
        "--rate",
        "200",
        "--clients",
        "8",
        "--keys",
        "50",
        "--seconds",
        "2",
    ]);
    let rate = rate_limited["ops_per_s"].as_f64().expect("a rate");
    // Requests that were overdue when the measurement began count too. Without `--rate`, the rate
    // is in the thousands.
    assert!((100.0..=400.0).contains(&rate), "{rate_limited}");
    let gap = cluster.json(&["bench", "--gap", "--keys", "50", "--seconds", "1"]);
    assert!(
        gap["longest_gap_ms"].as_f64().is_some_and(|gap| gap > 0.0),
        "{gap}"
    );
}

#[test]
#[ignore = "slow"]
fn ycsb_e_preloads_scans_and_inserts_new_keys() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "0"]);
    let load = [
        "--workload=ycsb-e",
        "--keys=50",
        "--clients=4",
        "--seconds=1",
    ];
    let result = cluster.json(&[&["bench"], &load[..]].concat());
    assert_eq!(result["workload"], "ycsb-e");
    assert_eq!(result["distribution"], "zipf");
    assert_eq!(result["errors"], 0, "{result}");
    let inserted = result["inserted"].as_u64().expect("a count");
    assert!(inserted > 0, "{result}");
    let rows = cluster
        .run(&["scan", "--prefix", "bench/user", "--keys-only"])
        .ended(0)
        .text();
    let stored = rows.matches("bench/user").count() as u64;
    assert!(stored >= 50 + inserted, "{stored} keys after {result}");
}

#[test]
fn a_count_of_one_key_is_singular() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let scratch = tempfile::tempdir().expect("a directory");
    let file = scratch.path().join("export").display().to_string();
    let printed = |args: &[&str]| cluster.run(args).ended(0).text();
    printed(&["put", "a", "1"]);
    assert!(printed(&["export", &file]).contains(": 1 key, "));
    assert_eq!(printed(&["del", "--prefix", "a"]), "deleted: 1 key\n");
    assert_eq!(printed(&["del", "--prefix", "a"]), "deleted: 0 keys\n");
    assert!(printed(&["import", &file]).starts_with("imported 1 key from "));
}

#[test]
fn an_export_warns_if_its_name_suggests_another_format() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let scratch = tempfile::tempdir().expect("a directory");
    cluster.run(&["put", "a", "1"]).ended(0);
    for (name, warns) in [("x.CSV", true), ("x.jsonl.gz", true), ("x.jsonl", false)] {
        let file = scratch.path().join(name).display().to_string();
        let notes = cluster.run(&["export", &file]).ended(0).stderr;
        assert_eq!(notes.contains("JSON lines"), warns, "{name}: {notes}");
        assert_eq!(cluster.json(&["import", &file])["rows"], 1);
    }
}
