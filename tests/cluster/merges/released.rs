//! The SDKs of earlier releases across a merge, through their command lines. Those before 0.5 see
//! the retired shard as an alias.

use std::path::PathBuf;
use std::process::Stdio;

use catena_proto::level::Level;
use catena_testkit::wait_until;
use serde_json::Value;

use super::merge;
use super::watches::shards_of;
use crate::cluster::splits::released::{Older, export_of};
use crate::cluster::splits::watches::Counts;
use crate::cluster::splits::{split, start};
use crate::harness::previous_release;

const KEYS: [&str; 2] = ["w/a", "w/z"];
/// The rows of the import. They take longer than a merge.
const ROWS: usize = 15_000;

/// Checks that the lines of a watch have the increments of both keys from `first` to `last`, once
/// and in order. Returns the last token.
fn assert_increments(lines: impl IntoIterator<Item = Value>, first: i64, last: i64) -> String {
    let mut seen = Counts(KEYS.map(|key| (key.to_owned(), first - 1)).into());
    let mut token = String::new();
    for line in lines {
        match ["token", "key", "value"].map(|name| line[name].as_str()) {
            [Some(newest), ..] => newest.clone_into(&mut token),
            [_, key, value] => seen.add(key.unwrap().as_bytes(), value.unwrap().as_bytes()),
        }
    }
    assert_eq!(Vec::from_iter(seen.0.into_values()), [last; 2]);
    token
}

/// Merges two shards while an import and a watch of the release with `level` run in both.
fn assert_follows_a_merge(binary: PathBuf, level: Level) {
    let (cluster, _runtime) = start(3);
    split(&cluster, 1, "w/m");
    let old = Older { binary, cluster };
    let increment_both = || KEYS.map(|key| old.run(&["incr", key]).ended(0));
    let (mut watch, start, lines) = old.watch(&["--prefix", "w/", "--limit", "6"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows").display().to_string();
    let keys = (0..ROWS).map(|row| format!("{}/{row}", ["a", "z"][row % 2]));
    std::fs::write(&file, export_of(keys)).unwrap();
    increment_both();
    let import = old
        .command(&["import", &file])
        .stdout(Stdio::null())
        .spawn();
    let mut import = import.unwrap();
    wait_until("the import writes", || old.run(&["get", "z/1"]).status == 0);

    merge(&old.cluster, 1);
    increment_both();
    if level >= Level::RELEASE_0_3 {
        // The keys of the retired shard move to a new shard.
        split(&old.cluster, 1, "w/f");
    }
    increment_both();
    assert!(import.wait().unwrap().success());
    assert_eq!(old.run(&["scan"]).ended(0).lines().len(), ROWS + 2);
    wait_until("the watch ends", || watch.try_wait().unwrap().is_some());
    assert!(watch.wait().unwrap().success());
    let token = assert_increments(lines, 1, 3);

    // A new watch has one stream for each alias too, or its token would mix two positions.
    let (mut watch, now, lines) = old.watch(&["--prefix", "w/", "--limit", "2"]);
    let has_alias = shards_of(now["token"].as_str().unwrap()).contains(&2);
    assert_eq!(has_alias, level < Level::RELEASE_0_5);
    increment_both();
    assert_increments(lines, 4, 4);
    assert!(watch.wait().unwrap().success());
    for (token, first) in [(start["token"].as_str().unwrap(), 1), (&token, 4)] {
        let limit = (2 * (5 - first)).to_string();
        let resume = [
            "watch", "--prefix", "w/", "--from", token, "--limit", &limit,
        ];
        assert_increments(old.run(&resume).ended(0).lines(), first, 4);
        let resume = [&resume[..], &["--output", "json"]].concat();
        assert_increments(old.cluster.run(&resume).ended(0).lines(), first, 4);
    }
}

#[test]
#[ignore = "slow"]
fn the_previous_release_follows_a_merge_with_its_writes_and_watches() {
    if let Some(binary) = previous_release::binary() {
        assert_follows_a_merge(binary, previous_release::LEVEL);
    }
}

#[test]
#[ignore = "needs a build of catena 0.5: run `.ci/run upgrade`"]
fn release_0_5_follows_a_merge_with_its_writes_and_watches() {
    assert_follows_a_merge(previous_release::binary_of("0.5"), Level::RELEASE_0_5);
}

#[test]
#[ignore = "needs a build of catena 0.4: run `.ci/run upgrade`"]
fn release_0_4_follows_a_merge_with_its_writes_and_watches() {
    assert_follows_a_merge(previous_release::binary_of("0.4"), Level::RELEASE_0_4);
}

#[test]
#[ignore = "needs a build of catena 0.3: run `.ci/run upgrade`"]
fn release_0_3_follows_a_merge_with_its_writes_and_watches() {
    assert_follows_a_merge(previous_release::binary_of("0.3"), Level::RELEASE_0_3);
}

#[test]
#[ignore = "needs a build of catena 0.2: run `.ci/run upgrade`"]
fn release_0_2_follows_a_merge_with_its_writes_and_watches() {
    assert_follows_a_merge(previous_release::binary_of("0.2"), Level::RELEASE_0_2);
}
