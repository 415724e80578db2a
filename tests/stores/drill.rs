//! The disaster drill: write under faults, delete everything by mistake, destroy every directory,
//! and restore to just before the delete.

use std::path::{Path, PathBuf};

use catena_daemon::clock::wall_ms;
use catena_testkit::wait_until;

use super::backups::{OFTEN, backup, contents, directory, instant, start, wait_restorable};
use super::contract::Location;
use super::s3::S3Server;
use crate::harness::load::Load;
use crate::harness::{self, Cluster};

fn drill(store: &Location) {
    let mut old = start(store, &[&["--split-keys", "load/l,m"], &OFTEN[..]].concat());
    old.json(&["settings", "set", "append_whole_bytes=64", "--at-once"]);
    old.json(&["put", "lock", "me", "--ttl", "1h"]);
    let load = Load::start(&old.ready().endpoints);
    for role in ["tail", "head"] {
        load.wait_progress(100);
        let victim = old.with_role(1, role);
        old.kill(victim);
        load.wait_progress(100);
        old.restart_with_env(victim, &[], &store.variables);
        old.wait_healthy();
    }
    old.master_ids()
        .into_iter()
        .for_each(|id| old.kill_master(id));
    load.wait_progress(100);
    let history = load.stop();
    old.json(&["put", "last", "before the mistake"]);
    let expected = contents(&old);
    let before = instant();
    old.json(&["del", "--all"]);
    let newest = old.json(&["put", "lock", "after the mistake"])["version"].as_u64();
    wait_restorable(store, instant());
    let dirs = old.ready().nodes.iter().chain(&old.ready().masters);
    let dirs: Vec<PathBuf> = dirs.map(|process| process.dir.clone()).collect();
    old.kill_all();
    dirs.iter()
        .for_each(|dir| std::fs::remove_dir_all(dir).expect("a directory"));
    drop(old);

    assert_eq!(
        backup(None, store, "verify", &[]).ended(0).json()["intact"],
        true
    );
    let new = Cluster::start(&["--masters", "1", "--nodes", "2", "--split-keys", "load/r"]);
    let to = before.to_string();
    let restored = backup(Some(&new), store, "restore", &["--to", &to])
        .ended(0)
        .json();
    assert_eq!(restored["keys"], expected.len());
    assert_eq!(contents(&new), expected);
    history.check(&new.ready().endpoints);
    let ttl_ms = new.json(&["get", "lock"])["ttl_ms"].as_u64();
    assert!(
        (Some(3_000_000)..=Some(3_600_000)).contains(&ttl_ms),
        "{ttl_ms:?}"
    );
    assert_eq!(
        new.json(&["settings", "get", "append_whole_bytes"])["value"],
        64
    );
    for key in ["a", "z"] {
        let version = new.json(&["put", key, "new"])["version"].as_u64();
        let highest = newest.max(expected.values().map(|row| row.1).max());
        assert!(version > highest.map(|highest| highest + 1_000_000_000_000));
    }
    let refused = backup(Some(&new), store, "restore", &[]).ended(1);
    assert_eq!(refused.error()["code"], "not_empty");
}

#[test]
#[ignore = "slow"]
fn a_mistaken_delete_is_undone_from_a_directory() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let scratch = tempfile::tempdir().expect("a directory");
    drill(&directory(scratch.path()));
}

#[test]
#[ignore = "slow"]
fn a_mistaken_delete_is_undone_from_s3() {
    let server = S3Server::start();
    drill(&server.location());
}

#[test]
#[ignore = "slow"]
fn times_before_and_after_splits_are_restored_also_without_copies_of_the_new_shards() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(scratch.path());
    let old = start(&store, &["--backup-interval", "200ms"]);
    wait_restorable(&store, instant());
    old.json(&["put", "zone/lock", "me", "--ttl", "1h"]);
    let mut states = vec![(contents(&old), instant())];
    let load = Load::start(&old.ready().endpoints);
    for (shard, at) in [("1", "load/l"), ("2", "load/r"), ("1", "b")] {
        load.wait_progress(50);
        old.wait_healthy();
        old.json(&["chain", "split", shard, "--at", at]);
    }
    load.wait_progress(50);
    let history = load.stop();
    states.push((contents(&old), instant()));
    wait_restorable(&store, instant());
    let cluster = scratch.path().join(&old.ready().cluster_id);
    wait_until("every shard has a copy", || {
        (1..=4).all(|shard| cluster.join(format!("shard-{shard}/copies")).exists())
    });
    drop(old);
    let verified = backup(None, &store, "verify", &[]).ended(0).json();
    assert_eq!(verified["intact"], true);

    let new = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let restore = |(expected, at_ms): &(_, u64), shards: usize| {
        new.json(&["del", "--all"]);
        let to = ["--to", &at_ms.to_string()];
        let restored = backup(Some(&new), &store, "restore", &to).ended(0).json();
        assert_eq!(restored["shards"].as_array().map(Vec::len), Some(shards));
        assert_eq!(&contents(&new), expected);
    };
    restore(&states[0], 1);
    restore(&states[1], 4);
    // Without their own copies, the new shards are restored from the first one's and the logs.
    for shard in 2..=4 {
        let copies = cluster.join(format!("shard-{shard}/copies"));
        std::fs::remove_dir_all(copies).expect("a directory");
    }
    restore(&states[1], 4);
    history.check(&new.ready().endpoints);
}

#[test]
fn a_missing_object_is_named_before_anything_is_restored() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(scratch.path());
    let flags = [
        "--nodes",
        "1",
        "--backup-interval",
        "1h",
        "--backup-store",
        &store.address,
    ];
    let mut old = Cluster::start(&flags);
    let shard = scratch.path().join(&old.ready().cluster_id).join("shard-1");
    wait_until("the first copy is finished", || {
        shard.join("copies").exists()
    });
    old.json(&["put", "k", "v"]);
    // Only the shutdown uploads this write.
    old.stop_node(1);
    let new = Cluster::start(&["--nodes", "1"]);
    let mut segments = std::fs::read_dir(shard.join("log"))
        .expect("a log")
        .flatten();
    let segment = segments.next().expect("a segment");
    let (name, aside) = (segment.file_name(), scratch.path().join("aside"));
    std::fs::rename(segment.path(), &aside).expect("a move");
    for command in ["verify", "restore"] {
        let error = backup(Some(&new), &store, command, &[]).ended(1).error();
        assert_eq!(error["code"], "damaged");
        assert!(
            error.to_string().contains(&*name.to_string_lossy()),
            "{error}"
        );
    }
    assert!(new.json(&["del", "nothing"])["version"].as_u64() < Some(100));
    let partial = backup(None, &store, "restore", &["--partial", "--dry-run"])
        .ended(0)
        .json();
    assert_eq!(partial["warnings"].as_array().map(Vec::len), Some(1));
    std::fs::rename(aside, segment.path()).expect("a move");
    let late = (wall_ms() + 1000).to_string();
    let error = backup(Some(&new), &store, "restore", &["--to", &late])
        .ended(1)
        .error();
    assert_eq!(error["code"], "out_of_range");
    backup(Some(&new), &store, "restore", &[]).ended(0);
    assert_eq!(new.json(&["get", "k"])["value"], "v");
    backup(Some(&new), &store, "restore", &["--resume"]).ended(0);
    new.json(&["put", "other", "data"]);
    backup(Some(&new), &store, "restore", &["--resume"]).ended(6);
}

#[test]
#[ignore = "slow"]
fn without_masters_a_failing_store_raises_the_alarm_and_a_dead_tail_is_covered() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = harness::write(scratch.path(), "store", "a file in place of the directory");
    let flags = [
        "--backup-store",
        &path,
        "--backup-max-age",
        "1s",
        "--backup-interval",
        "200ms",
    ];
    let mut cluster = Cluster::start(&flags);
    let tail = cluster.with_role(1, "tail");
    let is_stale = |cluster: &Cluster| {
        let alarms = cluster.node_status(tail).unwrap_or_default().alarms;
        alarms
            .iter()
            .any(|alarm| alarm.name == "BACKUP_STALE" && alarm.detail.contains("unavailable"))
    };
    wait_until("the alarm is raised", || is_stale(&cluster));
    assert!(cluster.gauge(tail, "catena_node_backup_age_seconds") > 1.0);
    assert!(cluster.gauge(tail, "catena_node_backup_failures_total") > 0.0);
    cluster.json(&["put", "k", "v"]);
    cluster.kill(tail);
    std::fs::remove_file(&path).expect("the file");
    let store = directory(Path::new(&path));
    wait_until("another member has backed up the write", || {
        backup(None, &store, "restore", &["--dry-run"]).status == 0
    });
    let new = Cluster::start(&["--nodes", "1"]);
    backup(Some(&new), &store, "restore", &[]).ended(0);
    assert_eq!(new.json(&["get", "k"])["value"], "v");
    cluster.restart(tail);
    wait_restorable(&store, instant());
    wait_until("the age is low again", || {
        cluster.gauge(tail, "catena_node_backup_age_seconds") < 1.0
    });
}

#[test]
#[ignore = "slow"]
fn users_come_back_without_the_tokens_that_were_revoked_later() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(scratch.path());
    let secured = [
        "--secure",
        "--masters",
        "1",
        "--nodes",
        "1",
        "--backup-store",
        &store.address,
    ];
    let old = Cluster::start(&[&secured[..], &OFTEN].concat());
    old.run_as_printed(false, &["role", "add", "reader", "--read", "a/"])
        .ended(0);
    let token = |name| {
        let added = ["user", "add", name, "--role", "reader", "--output", "json"];
        let token = &old.run_as_printed(false, &added).ended(0).json()["token"];
        harness::write(scratch.path(), name, token.as_str().expect("a token"))
    };
    let (kept, leaked) = (token("kept"), token("leaked"));
    old.run_as_printed(false, &["put", "a/1", "v"]).ended(0);
    wait_restorable(&store, instant());
    let before = instant().to_string();
    old.run_as_printed(false, &["user", "remove", "leaked"])
        .ended(0);
    wait_restorable(&store, instant());
    let old_id = old.ready().cluster_id.clone();
    drop(old);

    // The new cluster backs up to the same store.
    let new = Cluster::start(&secured);
    let restore = ["backup", "restore", &store.address, "--to", &before];
    new.run_as_printed(true, &restore).ended(7);
    let warnings = new.run_as_printed(false, &restore).ended(0).stderr;
    assert!(warnings.contains("user leaked"), "{warnings}");
    let with =
        |token, args: &[&str]| new.run_as_printed(true, &[args, &["--token-file", token]].concat());
    with(&kept, &["get", "a/1"]).ended(0);
    with(&kept, &["put", "a/1", "w"]).ended(7);
    with(&leaked, &["get", "a/1"]).ended(7);

    wait_until("two clusters with data make the choice ambiguous", || {
        backup(None, &store, "restore", &["--dry-run"]).status == 2
    });
    // Without the newest table, any user may have been removed.
    let configs = std::fs::read_dir(scratch.path().join(&old_id).join("config"));
    let newest = configs
        .expect("a directory")
        .flatten()
        .map(|entry| entry.path())
        .max();
    std::fs::remove_file(newest.expect("an object")).expect("the object");
    let args = ["--dry-run", "--partial", "--from-cluster", &old_id];
    let partial = backup(None, &store, "restore", &args).ended(0).json();
    assert!(
        partial["warnings"].to_string().contains("user leaked"),
        "{partial}"
    );
}
