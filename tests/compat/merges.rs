//! Compressed tables and merged shards of the releases since catena 0.5, in node directories and in
//! a backup store. `generate/merges.py` wrote them, and [`crate::compat::masters`] has the files of
//! their masters.
//!
//! Shard 1 took over shard 2, whose clock was behind its own, and then shard 3, whose clock was
//! ahead. The engine has the first merge, and only the log has the second.

use std::net::TcpListener;
use std::path::Path;

use catena_chainnode::engine::{EngineKind, EngineOptions, PageLimit, open};
use catena_chainnode::runtime::Node;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, ShardId};
use serde_json::{Value, json};

use crate::compat::fixture;
use crate::compat::nodes::{identity, node_config};
use crate::compat::one_node::{ENGINES, assert_nothing_set_aside, comparable, printed};
use crate::harness::{Cluster, run};

/// The directory of each release's fixtures.
const RELEASES: [&str; 2] = ["0.5", "0.6"];
/// The master's address in the node's stored config.
const MASTER: &str = "127.0.0.35:17533";
/// The expected rows have the checksum of a longer value.
const SHOWN_BYTES_MAX: usize = 40;
/// The tolerance for the distance between two deadlines. The shards' clocks were 15 s apart.
const DRIFT_MS_MAX: u64 = 3_000;

/// Returns the name of each node's fixture, with its engine.
fn nodes() -> impl Iterator<Item = (String, EngineKind)> {
    let of = |release| ENGINES.map(|kind| (format!("{release}/merges-{kind}"), kind));
    RELEASES.into_iter().flat_map(of)
}

/// Returns the times and rows before the first merge, at the last flush, at the second merge, and
/// after further writes.
fn points(name: &str) -> [Value; 4] {
    let points = fixture::lines(&format!("{name}.jsonl"));
    points.try_into().expect("four points")
}

/// Asserts that `found` has the rows of `point`, with their TTLs rounded to hours.
#[track_caller]
fn assert_contents(mut found: Vec<Value>, point: &Value, what: &str) {
    for row in &mut found {
        let value = row["value"].as_str().expect("text");
        if value.len() > SHOWN_BYTES_MAX {
            row["value"] = json!(crc32fast::hash(value.as_bytes()));
        }
    }
    let expected = point["rows"].as_array().expect("rows").clone();
    assert_eq!(comparable(found), comparable(expected), "{what}");
}

/// Like [`assert_contents`], and all TTLs must have run equally long since `point`.
#[track_caller]
fn assert_rows(found: Vec<Value>, point: &Value, what: &str) {
    assert_contents(found.clone(), point, what);
    let expected = point["rows"].as_array().expect("rows");
    let elapsed_ms = found.iter().zip(expected).filter_map(|(found, expected)| {
        Some(expected["ttl_ms"].as_i64()? - found["ttl_ms"].as_i64()?)
    });
    let least = elapsed_ms.clone().min().expect("a TTL");
    let most = elapsed_ms.max().expect("a TTL");
    assert!(
        most.abs_diff(least) <= DRIFT_MS_MAX,
        "{what}: the TTLs have run for {least} to {most} ms"
    );
}

/// Asserts that the engine has the rows of `point`, and each deadline in the expiry index of the
/// shard that `owner` returns for its key.
fn assert_state(kind: EngineKind, dir: &Path, point: &Value, owner: fn(&[u8]) -> ShardId) {
    let engine = open::open(kind, &dir.join("state"), EngineOptions::default());
    let engine = engine.expect("the engine opens");
    let view = engine.view().expect("a view");
    let (rows, bytes) = (1 << 20, 1 << 30);
    let page = view.page(&KeyRange::all(), PageLimit { rows, bytes }, false);
    let mut found = Vec::new();
    for (key, row) in page.expect("the rows").rows {
        let (name, shard) = (String::from_utf8_lossy(&key), owner(&key));
        let read = engine.get(&key).expect("a point read");
        assert_eq!(read.as_ref(), Some(&row), "{name}");
        let mut line = json!({
            "key": name,
            "value": String::from_utf8_lossy(&row.value),
            "version": row.version.get(),
        });
        if let Some(expires) = row.expires {
            let now = view.progress(shard).expect("the progress").log_time;
            line["ttl_ms"] = json!(expires.get() - now.get());
            let index = engine.due(shard, LogTime::new(u64::MAX - 1), rows);
            let index = index.expect("the expiry index").keys;
            let entry = (key.clone(), row.version, expires);
            assert!(index.contains(&entry), "{kind}: {name} would not expire");
        }
        found.push(line);
    }
    assert_rows(found, point, &format!("the state of {kind}"));
}

#[test]
fn the_engines_find_the_compressed_values_and_shifted_deadlines_that_were_flushed() {
    for (name, kind) in nodes() {
        let dir = fixture::unpack(&name);
        let [_, flushed, ..] = points(&name);
        let owner = |key: &[u8]| ShardId::new(if key < b"p".as_slice() { 1 } else { 3 });
        assert_state(kind, dir.path(), &flushed, owner);
    }
}

/// Otherwise the merges would have shifted no deadline, and [`assert_rows`] would prove little.
#[test]
fn the_clocks_of_the_shards_were_further_apart_than_the_tolerance() {
    for (name, kind) in nodes() {
        let dir = fixture::unpack(&name);
        let engine = open::open(kind, &dir.path().join("state"), EngineOptions::default());
        let engine = engine.expect("the engine opens");
        let view = engine.view().expect("a view");
        let progress = |shard| view.progress(ShardId::new(shard)).expect("the progress");
        let [left, right] = [1, 3].map(|shard| progress(shard).log_time.get());
        assert!(right > left + 2 * DRIFT_MS_MAX, "{name}: {left}, {right}");
    }
}

#[test]
fn a_node_that_was_killed_after_a_merge_recovers_every_write_and_deadline() {
    // The node dials a master that never responds. Another run of this test may already be it.
    let _master = TcpListener::bind(MASTER);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for (name, kind) in nodes() {
        let dir = fixture::unpack(&name);
        let disk = identity(dir.path())["disk_id"].clone();
        let [_, _, replayed, _] = points(&name);
        for start in ["first", "second"] {
            let node = runtime.block_on(Node::start(node_config(kind, dir.path())));
            let node = node.expect("the node starts");
            let addr = node.addr.to_string();
            let flags = ["--endpoints", &addr, "--timeout", "60s", "--output", "json"];
            let rows = printed(run(&[&["scan"][..], &flags].concat()));
            assert_rows(rows, &replayed, &format!("{name}, {start} start"));
            let get = ["get", "a/0/ttl", "i/0/ttl", "x/0/ttl"];
            let rows = printed(run(&[&get[..], &flags].concat()));
            let shards: Vec<_> = rows.iter().map(|row| row["shard"].clone()).collect();
            assert_eq!(shards, [1; 3]);
            runtime.block_on(node.shutdown());
        }
        assert_nothing_set_aside(dir.path());
        assert_eq!(identity(dir.path())["disk_id"], disk);
        assert_state(kind, dir.path(), &replayed, |_| ShardId::new(1));
    }
}

#[test]
fn a_backup_store_restores_the_rows_before_between_and_after_merges() {
    for release in RELEASES {
        assert_restores(&format!("{release}/merges"));
    }
}

fn assert_restores(name: &str) {
    let dir = fixture::unpack(&format!("{name}-backup-store"));
    let store = dir.path().to_str().expect("UTF-8");
    run(&["backup", "verify", store]).ended(0);
    for point in points(&format!("{name}-fjall")) {
        let to = point["to"].as_str().expect("a time");
        let restore = ["backup", "restore", store, "--to", to];
        // Unlike in a cluster, the TTLs in a file do not depend on how long the restore takes.
        let mut rows = printed(run(&[&restore[..], &["--to-file", "-"]].concat()));
        rows.retain(|line| line["key"].is_string());
        assert_rows(rows, &point, &format!("the file for {to}"));

        let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
        cluster.run(&restore).ended(0);
        let rows = printed(cluster.run(&["scan", "--output", "json"]));
        assert_contents(rows, &point, &format!("the cluster at {to}"));
    }
}
