//! The fields of the commands' JSON output. `generate/list_json_fields.py` wrote the lists, which
//! have one line for each command.

use catena_testkit::{poll_until, wait_until};
use serde_json::Value;

use crate::harness::Cluster;

/// The commands' arguments that name a file or directory.
const FILES: [&str; 3] = ["export.jsonl", "master.backup", "store"];

/// Returns true if `value` has the field at `path`, looking through arrays.
fn has(value: &Value, path: &[&str]) -> bool {
    match (value, path) {
        (_, []) => true,
        (Value::Array(elements), _) => elements.iter().any(|element| has(element, path)),
        (_, [name, rest @ ..]) => value.get(name).is_some_and(|field| has(field, rest)),
    }
}

#[test]
fn every_json_field_of_0_4_is_still_printed() {
    assert_printed(include_str!("api/release_0_4/json_fields.txt"));
}

#[test]
fn every_json_field_of_0_5_is_still_printed() {
    assert_printed(include_str!("api/release_0_5/json_fields.txt"));
}

/// Runs the commands of a release's list in a new cluster.
fn assert_printed(list: &str) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let resolve = |arg: &str| {
        if FILES.contains(&arg) {
            dir.path().join(arg).display().to_string()
        } else {
            arg.to_owned()
        }
    };
    let flags = "--secure --masters 1 --nodes 2 --backup-interval 200ms --backup-store store";
    let flags = Vec::from_iter(flags.split(' ').map(resolve));
    let cluster = Cluster::start(&Vec::from_iter(flags.iter().map(String::as_str)));
    wait_until("the cluster can merge shards", || {
        let status = cluster.run_as_printed(false, &["status", "--output", "json"]);
        status.status == 0 && status.json()["level"].as_u64() >= Some(5)
    });
    for line in list.lines() {
        let (command, paths) = line.split_once(": ").expect("a command and its fields");
        let args = Vec::from_iter(command.split(' ').map(resolve));
        let args = args.iter().map(String::as_str).chain(["--output", "json"]);
        let args = Vec::from_iter(args);
        let mut missing = Vec::from_iter(paths.split(' '));
        let mut last = None;
        // Some fields appear only after a node's next report or upload.
        let is_complete = poll_until(|| {
            let done = last.insert(cluster.run_as_printed(false, &args));
            let printed = Value::Array(done.lines());
            missing.retain(|path| !has(&printed, &Vec::from_iter(path.split('/').skip(1))));
            missing.is_empty()
        });
        assert!(is_complete, "`{command}` must keep {missing:?}: {last:?}");
    }
}
