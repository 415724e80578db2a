//! The SDK of the previous release across a split, through that release's command line.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::watches::Counts;
use super::{split, start};
use crate::harness::{finish, previous_release, signal, wait_until};

/// Rows of each import. They take many seconds, so that the import is paused before its end.
const ROWS: usize = 30_000;

/// Returns an export file with these keys.
fn export_of(keys: impl Iterator<Item = String>) -> String {
    let line = |key| format!("{}\n", json!({"key": key, "value": "1", "version": 1}));
    let rows: String = keys.map(line).collect();
    let header = json!({"catena_export": 1, "cluster_id": ""});
    let trailer = json!({"rows": rows.lines().count(), "crc32": crc32fast::hash(rows.as_bytes())});
    format!("{header}\n{rows}{trailer}\n")
}

/// `.ci/run upgrade` builds the release and runs this test.
#[test]
fn the_previous_release_follows_a_split_and_its_watches_end_with_an_error() {
    let Some(older) = previous_release::binary() else {
        return;
    };
    let (cluster, _runtime) = start(3);
    let old = |args: &[&str]| {
        let mut command = Command::new(&older);
        command.args(args).args(["--output", "json"]);
        command.args(["--endpoints", &cluster.endpoints(), "--timeout", "60s"]);
        command
    };
    let run = |args: &[&str]| finish(&mut old(args), b"");
    let watch = |args: &[&str]| {
        let mut command = old(&[&["watch"], args].concat());
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child.unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let first = lines.next().unwrap();
        (child, first, lines)
    };
    let (mut whole, _, whole_lines) = watch(&["--prefix", "w/"]);
    let (mut lower, _, lower_lines) = watch(&["w/a", "--limit", "2"]);
    let (mut upper, upper_start, _upper_lines) = watch(&["w/z"]);

    // One process writes to both halves during the split, and the other is paused until after it.
    let dir = tempfile::tempdir().unwrap();
    let [mut running, mut paused] = ["1", "2"].map(|no| {
        let prefixes = ["a", "z"].map(|half| format!("{half}/{no}/"));
        let keys = (0..ROWS).map(|row| format!("{}{row}", prefixes[row % 2]));
        let file = dir.path().join(no).display().to_string();
        std::fs::write(&file, export_of(keys)).unwrap();
        old(&["import", &file])
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    });
    let increment_both = || ["w/a", "w/z"].map(|key| run(&["incr", key]).ended(0));
    wait_until("the import writes", || run(&["get", "a/2/0"]).status == 0);
    signal(paused.id(), Signal::STOP);
    increment_both();
    split(&cluster, 1, "w/m");
    assert_ne!(run(&["get", &format!("z/2/{}", ROWS - 1)]).status, 0);
    signal(paused.id(), Signal::CONT);
    increment_both();
    assert!(running.wait().unwrap().success() && paused.wait().unwrap().success());
    assert_eq!(run(&["scan"]).ended(0).lines().len(), 2 * ROWS + 2);
    assert_eq!(run(&["get", "w/z"]).ended(0).json()["value"], "2");

    let mut seen = Counts::default();
    let mut add = |line: &Value| {
        if line["type"] != "progress" {
            let [key, value] = ["key", "value"].map(|name| line[name].as_str().unwrap());
            seen.add(key.as_bytes(), value.as_bytes());
        }
    };
    assert_eq!(lower_lines.filter(|line| line["type"] == "put").count(), 2);
    assert!(lower.wait().unwrap().success());
    for child in [&mut whole, &mut upper] {
        wait_until("the watch ends", || child.try_wait().unwrap().is_some());
        assert_eq!(child.wait().unwrap().code(), Some(1));
    }
    let lines: Vec<Value> = whole_lines.collect();
    lines.iter().for_each(&mut add);
    // The old SDK refuses an old token for keys that have moved, and the new one continues from it.
    let token = upper_start["token"].as_str().unwrap();
    run(&["watch", "w/z", "--from", token]).ended(1);
    let token = lines.last().unwrap()["token"].as_str().unwrap();
    let rest = [
        "watch", "--prefix", "w/", "--from", token, "--limit", "2", "--output", "json",
    ];
    cluster
        .run(&rest)
        .ended(0)
        .lines()
        .iter()
        .for_each(&mut add);
    assert_eq!(seen.0.into_values().collect::<Vec<_>>(), [2, 2]);
}
