//! An export has every key exactly once, or fails.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::process::{Child, Stdio};

use catena_testkit::wait_until;
use serde_json::Value;

use super::{connect, move_member, split};
use crate::harness::{Cluster, finish};

/// Rows of the second shard. Together they exceed all buffers, so that its node waits in the middle.
const ROWS: usize = 120;
const VALUE_BYTES: usize = 128 << 10;

fn start_export(cluster: &Cluster) -> Child {
    let mut export = cluster.command(&["export", "-", "--per-shard", "--timeout", "60s"]);
    let export = export.stdout(Stdio::piped()).stderr(Stdio::piped());
    export.spawn().unwrap()
}

#[test]
#[ignore = "slow"]
fn an_export_is_complete_after_a_split_a_move_and_a_restart() {
    let flags = "--masters 1 --nodes 2 --replicas 1 --split-keys m";
    let mut cluster = Cluster::start(&flags.split(' ').collect::<Vec<_>>());
    cluster.wait_healthy();
    cluster.run(&["controller", "pause", "placement"]).ended(0);
    let keys = (0..ROWS).map(|no| format!("z{no:03}"));
    let keys: Vec<String> = ["a", "b"]
        .map(String::from)
        .into_iter()
        .chain(keys)
        .collect();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connect(&cluster, 1).await;
        for key in &keys {
            let value = vec![b'x'; VALUE_BYTES];
            client.put(key.clone(), value).await.unwrap();
        }
    });
    let mut export = start_export(&cluster);
    let mut stdout = BufReader::new(export.stdout.take().unwrap());
    // The first shard is printed once the second has begun. Its last row exceeds the pipe's buffer.
    let mut text = String::new();
    for _ in 0..2 {
        stdout.read_line(&mut text).unwrap();
    }
    let from = cluster.with_role(2, "solo");
    split(&cluster, 2, "z100");
    move_member(&cluster, 3, from, 3 - from);
    cluster.kill(from);
    cluster.restart(from);
    // Only a second reading of the shard finds this key.
    cluster.run(&["put", "z", "", "--timeout", "60s"]).ended(0);
    stdout.read_to_string(&mut text).unwrap();
    let ended = export.wait_with_output().unwrap();
    assert!(ended.status.success(), "{ended:?}");

    let lines = text.lines().map(serde_json::from_str::<Value>);
    let found = lines.filter_map(|line| Some(line.unwrap()["key"].as_str()?.to_owned()));
    let mut expected = keys;
    expected.insert(2, "z".into());
    assert_eq!(found.collect::<Vec<_>>(), expected);
    let mut import = cluster.command(&["import", "--dry-run"]);
    finish(&mut import, text.as_bytes()).ended(0);

    let mut export = start_export(&cluster);
    drop(export.stdout.take());
    let ended = export.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "the reader left: {ended:?}");
    let mut export = cluster.command(&["export", "-"]);
    let full = std::fs::File::create("/dev/full").unwrap();
    let ended = export.stdout(full).output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "the disk is full: {ended:?}");
}

#[test]
#[ignore = "slow"]
fn an_export_fails_if_a_shard_cannot_be_opened() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--split-keys", "m"]);
    for key in ["a", "z"] {
        cluster.run(&["put", key, "1"]).ended(0);
    }
    let [first, second] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    assert_ne!(first, second);
    cluster.kill(second);
    // A port forwarder, as of a container, accepts connections while its node is down.
    let mut forwarder = None;
    // The process counts as gone before its last thread has closed the socket.
    wait_until("the node's port is free", || {
        forwarder = TcpListener::bind(&cluster.node(second).addr).ok();
        forwarder.is_some()
    });
    let forwarder = forwarder.unwrap();
    std::thread::spawn(move || {
        for mut connection in forwarder.incoming().flatten() {
            let _ = connection.read(&mut [0; 1024]);
        }
    });
    let export = |file: &str| {
        let endpoint = &cluster.node(first).addr;
        let args = ["export", file, "--timeout", "1s", "--endpoints", endpoint];
        cluster.run(&args).ended(5)
    };
    let dir = tempfile::tempdir().unwrap();
    let file = crate::harness::write(dir.path(), "export", "the previous export");
    export(&file);
    let kept = std::fs::read_to_string(&file).unwrap();
    assert_eq!(kept, "the previous export");
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    let printed = export("-").stdout;
    let refused = finish(&mut cluster.command(&["import"]), &printed).ended(1);
    assert!(refused.stderr.contains("ends early"), "{refused:?}");
}
