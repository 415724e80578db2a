//! What the data commands promise beyond single keys, on a real cluster with two shards.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use catena_client::{Batch, Client, Options};
use catena_proto::limits;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::harness::segments::Segment;
use crate::harness::{self, Cluster};

/// Keys from here on are in the second shard.
const SPLIT: &str = "m";

fn cluster() -> Cluster {
    Cluster::start(&["--nodes", "3", "--split-keys", SPLIT])
}

fn put(cluster: &Cluster, key: &str, value: &str) -> Value {
    cluster.json(&["put", key, value])
}

/// `catena batch` with these lines.
fn batch(cluster: &Cluster, lines: &[Value]) -> harness::Finished {
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let mut command = cluster.command(&["batch", "--output", "json"]);
    harness::finish(&mut command, text.as_bytes())
}

/// Where the log of a node ends, in its newest segment.
fn log_end(cluster: &Cluster) -> usize {
    Segment::newest(&cluster.node(1).dir).last().end()
}

#[test]
fn several_keys_are_read_and_ranges_removed_over_shards() {
    let cluster = cluster();
    for key in ["a/1", "a/2", "n/1", "z"] {
        put(&cluster, key, "v");
    }
    let read = cluster.run(&["get", "z", "none", "a/1", "--output", "json"]);
    let read = read.ended(3);
    let values: Vec<Value> = read
        .lines()
        .iter()
        .map(|line| line["value"].clone())
        .collect();
    assert_eq!(values, [json!("v"), Value::Null, json!("v")]);

    let removed = cluster.json(&["del", "--from", "a/2", "--to", "z"]);
    assert_eq!(removed["deleted"], 2);
    let left = cluster
        .run(&["scan", "--keys-only", "--output", "json"])
        .ended(0);
    let left: Vec<Value> = left
        .lines()
        .iter()
        .map(|line| line["key"].clone())
        .collect();
    assert_eq!(left, ["a/1", "z"]);

    // An empty variable of a script is not every key.
    cluster.run(&["del", "--prefix", ""]).ended(2);
    let raw = cluster.run(&["get", "z", "--raw"]).ended(0);
    assert_eq!(raw.stdout, b"v");

    // Pages, each behind the last key of the one before.
    for (order, expected) in [
        (None, ["a/1", "b", "z"]),
        (Some("--reverse"), ["z", "b", "a/1"]),
    ] {
        put(&cluster, "b", "v");
        let mut pages: Vec<String> = Vec::new();
        while pages.len() < 9 {
            let mut page = vec!["scan", "--limit", "1", "--output", "json"];
            page.extend(order);
            let after = pages.last().cloned().unwrap_or_default();
            if !pages.is_empty() {
                page.extend(["--after", &after]);
            }
            match cluster.run(&page).ended(0).lines().first() {
                Some(row) => pages.push(row["key"].as_str().expect("a text").to_owned()),
                None => break,
            }
        }
        assert_eq!(pages, expected);
    }

    // Your own writes are in what needs no lease.
    let version = put(&cluster, "a/1", "new")["version"].to_string();
    let seen = format!("seen={version}");
    for _ in 0..20 {
        let read = cluster.json(&["get", "a/1", "--consistency", &seen]);
        assert_eq!(read["value"], "new");
    }
    // A version counts in one shard.
    for words in [&["get", "a/1", "z"][..], &["scan"]] {
        let refused = cluster.run(&[words, &["--output", "json", "--consistency", &seen]].concat());
        assert_eq!(refused.ended(1).error()["code"], "invalid");
    }
    // Each row of a stale scan says how old it may be.
    let stale = cluster.json(&["scan", "--to", "b", "--consistency", "stale"]);
    assert!(stale["seq"].as_u64() >= stale["version"].as_u64());
    assert!(stale["lag_ms"].is_u64(), "{stale}");
}

#[test]
fn writes_and_batches_tell_what_was_there_before() {
    let cluster = cluster();
    let first = cluster.json(&["put", "k", "1", "--previous"]);
    assert_eq!(first["previous"], Value::Null);
    let second = cluster.json(&["put", "k", "2", "--previous", "--ttl", "1h"]);
    assert_eq!(
        second["previous"],
        json!({"value":"1","version":first["version"]})
    );

    let absent = json!({"op":"expect","key":"k","absent":true});
    let read = json!({"op":"get","key":"k"});
    let mismatch = batch(&cluster, &[absent.clone(), read.clone()]).ended(4);
    assert_eq!(mismatch.json()["rows"][0]["value"], "2");
    let instead = json!({"op":"append","key":"k","value":"3"});
    let other = batch(&cluster, &[absent, read, json!({"op":"else"}), instead]).ended(0);
    assert_eq!(other.json()["failed_condition"], 0);
    put(&cluster, "l", "text");
    let counter = json!({"op":"incr","key":"l"});
    let refused = batch(&cluster, &[json!({"op":"incr","key":"j"}), counter]).ended(1);
    let what = refused.error()["message"].to_string();
    assert!(what.contains("incr j or l"), "{what}");
    let gone = cluster.json(&["del", "k", "--previous"]);
    assert_eq!(
        (&gone["previous"]["value"], &gone["deleted"]),
        (&json!("23"), &json!(true))
    );
}

#[test]
fn a_watch_tells_what_was_there_before() {
    let cluster = cluster();
    put(&cluster, "k", "1");
    let words = [
        "watch",
        "k",
        "--previous",
        "--limit",
        "2",
        "--output",
        "json",
    ];
    let watch = cluster.command(&words).stdout(Stdio::piped()).spawn();
    let mut watch = watch.expect("the binary starts");
    let lines = BufReader::new(watch.stdout.take().expect("stdout is piped")).lines();
    let mut lines = lines.map(|line| {
        let line = line.expect("it is text");
        serde_json::from_str::<Value>(&line).expect("a line of JSON")
    });
    // Whoever waits for this line misses nothing.
    assert_eq!(lines.next().expect("a first line")["type"], "progress");
    put(&cluster, "k", "2");
    cluster.json(&["del", "k"]);
    let events: Vec<Value> = lines.filter(|line| line["type"] != "progress").collect();
    let told: Vec<&Value> = events
        .iter()
        .map(|event| &event["previous"]["value"])
        .collect();
    assert_eq!(told, ["1", "2"]);
    assert!(watch.wait().expect("it ends by itself").success());
}

#[test]
fn an_append_to_a_long_value_costs_what_it_adds() {
    let cluster = cluster();
    let long = "x".repeat(1 << 20);
    let mut command = cluster.command(&["put", "long", "-"]);
    harness::finish(&mut command, long.as_bytes()).ended(0);
    let before = log_end(&cluster);
    for n in 0..20 {
        cluster.json(&["append", "long", &n.to_string()]);
    }
    cluster.json(&["ttl", "long", "1h"]);
    let grown = log_end(&cluster) - before;
    assert!(
        grown < long.len(),
        "21 changes of a long value took {grown} bytes of log"
    );
    let added: String = (0..20).map(|n| n.to_string()).collect();
    let read = cluster.json(&["get", "long"]);
    assert_eq!(read["value"], json!(long.clone() + &added));
    assert!(read["ttl_ms"].as_u64() > Some(3_500_000));
}

#[test]
fn what_is_exported_comes_back_in_another_cluster_and_a_damaged_file_does_not() {
    let from = cluster();
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("all.jsonl");
    let file = file.to_str().expect("a plain name");
    let count = 3 * limits::BATCH_OPS_MAX;
    let rows =
        (0..count).map(|n| json!({"op":"put","key":format!("a/{n:05}"),"value":n.to_string()}));
    let rows: Vec<Value> = rows.collect();
    for rows in rows.chunks(limits::BATCH_OPS_MAX) {
        batch(&from, rows).ended(0);
    }
    from.json(&["put", "z", "last", "--ttl", "1h"]);
    let exported = from.json(&["export", file]);
    assert_eq!(exported["rows"], count + 1);
    drop(from);

    let to = cluster();
    let imported = to.json(&["import", file]);
    assert_eq!(imported["rows"], count + 1);
    assert_eq!(to.json(&["get", "a/00007"])["value"], "7");
    assert!(to.json(&["get", "z"])["ttl_ms"].as_u64() > Some(3_000_000));

    let text = fs::read_to_string(file).expect("it was exported");
    fs::write(file, text.replacen("\"7\"", "\"8\"", 1)).expect("it can be written");
    to.json(&["del", "--all"]);
    let refused = to.run(&["import", file, "--output", "json"]).ended(1);
    assert_eq!(refused.error()["code"], "damaged");
    assert!(to.run(&["scan"]).ended(0).text().is_empty());
}

/// sled has no snapshots: the export reads the engine's durable store.
#[test]
fn an_export_from_sled_is_of_one_moment_while_writes_go_on() {
    const ROWS: usize = 16;
    let cluster = Cluster::start(&["--nodes", "2", "--engine", "sled"]);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let file = dir.path().join("all.jsonl");
    let file = file.to_str().expect("a plain name");
    let runtime = Runtime::new().expect("a runtime");
    let endpoints = cluster.ready().endpoints.clone();
    let client = runtime.block_on(Client::connect(endpoints, Options::default()));
    let client = client.expect("a cluster");
    // Each of them fills a page, so that the two accounts are read one long after the other.
    runtime.block_on(async {
        for no in 0..ROWS {
            let page = vec![b'x'; limits::SCAN_PAGE_BYTES_MAX];
            let put = client.put(format!("between/{no:02}"), page).await;
            put.expect("it is written");
        }
    });
    let step = || Batch::new().increment("a", 1).increment("z", 1);
    let first = runtime.block_on(client.batch(step()));
    first.expect("it is written");
    let writer = runtime.spawn(async move {
        loop {
            client.batch(step()).await.expect("it is written");
        }
    });
    let count = || cluster.json(&["get", "a"])["value"].to_string();
    let before = count();
    assert_eq!(cluster.json(&["export", file])["rows"], ROWS + 2);
    assert_ne!(before, count(), "the writes went on");
    writer.abort();
    cluster.json(&["del", "--all"]);
    assert_eq!(cluster.json(&["import", file])["rows"], ROWS + 2);
    assert_eq!(count(), cluster.json(&["get", "z"])["value"].to_string());
}
