//! The SDKs of earlier releases across a split, through their command lines.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::watches::Counts;
use super::{split, start};
use crate::harness::{Cluster, Finished, finish, previous_release, signal};

/// Returns an export file with these keys.
pub(in crate::cluster) fn export_of(keys: impl Iterator<Item = String>) -> String {
    let line = |key| format!("{}\n", json!({"key": key, "value": "1", "version": 1}));
    let rows: String = keys.map(line).collect();
    let header = json!({"catena_export": 1, "cluster_id": ""});
    let trailer = json!({"rows": rows.lines().count(), "crc32": crc32fast::hash(rows.as_bytes())});
    format!("{header}\n{rows}{trailer}\n")
}

/// A cluster of this release, and the command line of an earlier one.
pub(in crate::cluster) struct Older {
    pub(in crate::cluster) binary: PathBuf,
    pub(in crate::cluster) cluster: Cluster,
}

impl Older {
    pub(in crate::cluster) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).args(["--output", "json"]);
        command.args(["--endpoints", &self.cluster.endpoints(), "--timeout", "60s"]);
        command
    }

    pub(in crate::cluster) fn run(&self, args: &[&str]) -> Finished {
        finish(&mut self.command(args), b"")
    }

    /// Starts a watch. Returns its process, its first line and the lines that follow.
    pub(in crate::cluster) fn watch(
        &self,
        args: &[&str],
    ) -> (Child, Value, impl Iterator<Item = Value> + use<>) {
        let mut command = self.command(&[&["watch"], args].concat());
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child.unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let first = lines.next().unwrap();
        (child, first, lines)
    }

    /// Splits the shard between `w/a` and `w/z`, and increments both before and after. Two imports
    /// of `rows` rows write to both halves: one during the split, and one that is paused until after
    /// it. They must take seconds, so that the pause comes before their end.
    fn write_across_a_split(&self, rows: usize) {
        let dir = tempfile::tempdir().unwrap();
        let [mut running, mut paused] = ["1", "2"].map(|no| {
            let prefixes = ["a", "z"].map(|half| format!("{half}/{no}/"));
            let keys = (0..rows).map(|row| format!("{}{row}", prefixes[row % 2]));
            let file = dir.path().join(no).display().to_string();
            std::fs::write(&file, export_of(keys)).unwrap();
            let mut import = self.command(&["import", &file]);
            import.stdout(Stdio::null()).spawn().unwrap()
        });
        let increment_both = || ["w/a", "w/z"].map(|key| self.run(&["incr", key]).ended(0));
        wait_until("the import writes", || {
            self.run(&["get", "a/2/0"]).status == 0
        });
        signal(paused.id(), Signal::STOP);
        increment_both();
        split(&self.cluster, 1, "w/m");
        assert_ne!(self.run(&["get", &format!("z/2/{}", rows - 1)]).status, 0);
        signal(paused.id(), Signal::CONT);
        increment_both();
        assert!(running.wait().unwrap().success() && paused.wait().unwrap().success());
        assert_eq!(self.run(&["scan"]).ended(0).lines().len(), 2 * rows + 2);
        assert_eq!(self.run(&["get", "w/z"]).ended(0).json()["value"], "2");
    }
}

/// Checks that the lines of a watch have both increments of both keys, once and in order.
fn assert_both_increments(lines: impl Iterator<Item = Value>) {
    let mut seen = Counts::default();
    for line in lines.filter(|line| line["type"] != "progress") {
        let [key, value] = ["key", "value"].map(|name| line[name].as_str().unwrap());
        seen.add(key.as_bytes(), value.as_bytes());
    }
    assert_eq!(seen.0.into_values().collect::<Vec<_>>(), [2, 2]);
}

fn assert_follows_a_split(binary: PathBuf) {
    let (cluster, _runtime) = start(3);
    let old = Older { binary, cluster };
    let (mut watch, _, lines) = old.watch(&["--prefix", "w/", "--limit", "4"]);
    old.write_across_a_split(15_000);
    wait_until("the watch ends", || watch.try_wait().unwrap().is_some());
    assert!(watch.wait().unwrap().success());
    assert_both_increments(lines);
}

#[test]
#[ignore = "slow"]
fn the_previous_release_follows_a_split_with_its_writes_and_watches() {
    if let Some(binary) = previous_release::binary() {
        assert_follows_a_split(binary);
    }
}

#[test]
#[ignore = "needs a build of catena 0.5: run `.ci/run upgrade`"]
fn release_0_5_follows_a_split_with_its_writes_and_watches() {
    assert_follows_a_split(previous_release::binary_of("0.5"));
}

#[test]
#[ignore = "needs a build of catena 0.4: run `.ci/run upgrade`"]
fn release_0_4_follows_a_split_with_its_writes_and_watches() {
    assert_follows_a_split(previous_release::binary_of("0.4"));
}

#[test]
#[ignore = "needs a build of catena 0.3: run `.ci/run upgrade`"]
fn release_0_3_follows_a_split_with_its_writes_and_watches() {
    assert_follows_a_split(previous_release::binary_of("0.3"));
}

#[test]
#[ignore = "needs a build of catena 0.2: run `.ci/run upgrade`"]
fn release_0_2_follows_a_split_and_its_watches_end_with_an_error() {
    let binary = previous_release::binary_of("0.2");
    let (cluster, _runtime) = start(3);
    let old = Older { binary, cluster };
    let (mut whole, _, whole_lines) = old.watch(&["--prefix", "w/"]);
    let (mut lower, _, lower_lines) = old.watch(&["w/a", "--limit", "2"]);
    let (mut upper, upper_start, _upper_lines) = old.watch(&["w/z"]);
    old.write_across_a_split(30_000);

    assert_eq!(lower_lines.filter(|line| line["type"] == "put").count(), 2);
    assert!(lower.wait().unwrap().success());
    for child in [&mut whole, &mut upper] {
        wait_until("the watch ends", || child.try_wait().unwrap().is_some());
        assert_eq!(child.wait().unwrap().code(), Some(1));
    }
    let lines: Vec<Value> = whole_lines.collect();
    // The old SDK refuses an old token for keys that have moved, and the new one continues from it.
    let token = upper_start["token"].as_str().unwrap();
    old.run(&["watch", "w/z", "--from", token]).ended(1);
    let token = lines.last().unwrap()["token"].as_str().unwrap();
    let rest = [
        "watch", "--prefix", "w/", "--from", token, "--limit", "2", "--output", "json",
    ];
    let rest = old.cluster.run(&rest).ended(0).lines();
    assert_both_increments(lines.into_iter().chain(rest));
}
