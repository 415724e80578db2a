//! Backups and exports across a merge.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use catena_daemon::clock::wall_ms;
use catena_proto::level::Level;
use catena_testkit::wait_until;
use serde_json::{Value, json};

use super::cli::{retry, words};
use super::merge;
use crate::harness::{Cluster, finish, run};

fn start(flags: &str) -> Cluster {
    let cluster = Cluster::start(&words(flags));
    cluster.wait_healthy();
    wait_until("the cluster is at the newest level", || {
        (cluster.status()).is_some_and(|status| status["level"] == json!(Level::NEWEST))
    });
    cluster
}

/// Returns the key, value and version of each row, and whether it has a TTL.
fn rows(lines: &[Value]) -> Vec<Value> {
    let rows = lines.iter().filter(|line| line["key"].is_string());
    let row = |line: &Value| {
        json!([
            line["key"],
            line["value"],
            line["version"],
            line["ttl_ms"].is_u64()
        ])
    };
    rows.map(row).collect()
}

fn scan(cluster: &Cluster) -> Vec<Value> {
    rows(&cluster.run(&words("scan --output json")).ended(0).lines())
}

/// Changes keys all over the key space, also by a transaction. Returns a time after that and before
/// any later write, and the rows then.
fn write(cluster: &Cluster, round: usize) -> (u64, Vec<Value>) {
    for key in ["a", "n", "u"] {
        cluster.json(&words(&format!("put {key}/{round} {round} --ttl 1h")));
    }
    let batch = br#"["incr","a",1]
["incr","n",1]
["incr","u",1]"#;
    finish(&mut cluster.command(&["batch"]), batch).ended(0);
    let (rows, now) = (scan(cluster), wall_ms());
    wait_until("the clock advances", || wall_ms() > now);
    (now, rows)
}

#[test]
#[ignore = "slow"]
fn every_time_before_between_and_after_merges_is_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let store = scratch.path().display().to_string();
    let flags = "--masters 1 --nodes 2 --replicas 2 --split-keys m --backup-interval 300ms";
    let mut cluster = start(&format!("{flags} --backup-store {store}"));
    let backup = |line: &str| run(&words(&format!("backup {line} {store} --output json")));
    let windows_until = |at_ms: u64| {
        let mut windows = Vec::new();
        wait_until("the backup is complete", || {
            let listed = backup("list").lines().pop().unwrap_or_default();
            windows = listed["restorable"].as_array().cloned().unwrap_or_default();
            (windows.iter()).any(|window| window["to_ms"].as_u64() >= Some(at_ms))
        });
        windows.len()
    };
    windows_until(wall_ms());

    let mut states = vec![write(&cluster, 0)];
    merge(&cluster, 1);
    states.push(write(&cluster, 1));
    // At the old key again, and beside it, so that a right shard has a lower ID than the left one.
    retry(&cluster, "chain split 1 --at t");
    retry(&cluster, "chain split 1 --at m");
    states.push(write(&cluster, 2));
    merge(&cluster, 4);
    states.push(write(&cluster, 3));
    merge(&cluster, 1);
    let tail = cluster.with_role(1, "tail");
    cluster.stop_node(tail);
    cluster.restart(tail);
    cluster.wait_healthy();
    states.push(write(&cluster, 4));
    assert_eq!(windows_until(wall_ms()), 1, "{}", cluster.diagnostics());
    backup("verify").ended(0);
    wait_until("the backup is current", || {
        (cluster.status()).is_some_and(|status| status["backup"]["state"] == "current")
    });

    for (at_ms, expected) in &states {
        let restored = backup(&format!("restore --to {at_ms} --to-file -"));
        let lines = restored.ended(0).lines();
        assert_eq!(&rows(&lines), expected, "{at_ms}");
        let mut ttls = lines.iter().filter_map(|row| row["ttl_ms"].as_u64());
        assert!(ttls.all(|ttl_ms| (3_000_000..3_700_000).contains(&ttl_ms)));
    }
    let (at_ms, expected) = &states[3];
    let restore = format!("backup restore {store} --to {at_ms}");
    let new = Cluster::start(&words("--masters 1 --nodes 1"));
    new.run(&words(&restore)).ended(0);
    assert_eq!(&scan(&new), expected);
    cluster.json(&words("del --prefix n/"));
    let put_back = cluster.json(&words(&format!("{restore} --prefix n/")));
    assert_eq!(put_back["keys"], 4, "{put_back}");
    assert_eq!(scan(&cluster).len(), states[4].1.len() - 1);
}

#[test]
#[ignore = "slow"]
fn an_export_has_every_key_once_although_its_shards_are_merged_meanwhile() {
    /// Rows of the second shard. Together they exceed all buffers, so its node waits in the middle.
    const ROWS: usize = 120;
    let cluster = start("--masters 1 --nodes 1 --split-keys m,t");
    let middle = (0..ROWS).map(|no| format!("n{no:03}"));
    let keys = ["a".into(), "b".into()].into_iter().chain(middle);
    let keys: Vec<String> = keys.chain(["u".into()]).collect();
    let (runtime, client) = cluster.patient_client();
    for key in &keys {
        let put = async { client.put(key.clone(), vec![b'x'; 128 << 10]).await };
        runtime.block_on(put).unwrap();
    }
    let mut export = cluster.command(&words("export - --per-shard --timeout 60s"));
    let export = export.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut export = export.spawn().unwrap();
    let mut stdout = BufReader::new(export.stdout.take().unwrap());
    // The first shard is printed once the second has begun. Its last row exceeds the pipe's buffer.
    let mut text = String::new();
    for _ in 0..2 {
        stdout.read_line(&mut text).unwrap();
    }
    merge(&cluster, 1);
    merge(&cluster, 1);
    stdout.read_to_string(&mut text).unwrap();
    let ended = export.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");

    let lines = text.lines().map(serde_json::from_str::<Value>);
    let found = lines.filter_map(|line| Some(line.unwrap()["key"].as_str()?.to_owned()));
    assert_eq!(found.collect::<Vec<_>>(), keys);
    let mut import = cluster.command(&["import", "--dry-run"]);
    finish(&mut import, text.as_bytes()).ended(0);
}
