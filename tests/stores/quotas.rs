//! Quotas in backups, and restores and imports that meet a quota.

use catena_backup::BackupStore;
use catena_backup::read::Backup;
use catena_testkit::wait_until;
use serde_json::Value;

use super::backups::{backup, contents, directory, fill, instant, start, wait_restorable};
use crate::harness::Cluster;

const SMALL: [&str; 4] = ["--masters", "1", "--nodes", "1"];

fn quotas(cluster: &Cluster) -> Vec<Value> {
    cluster
        .run(&["quota", "list", "--output", "json"])
        .ended(0)
        .lines()
}

#[test]
#[ignore = "slow"]
fn a_prefix_over_its_quota_is_restored_completely_and_then_refuses_more() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(&scratch.path().join("store"));
    let old = start(
        &store,
        &[&SMALL[..], &["--backup-interval", "200ms"]].concat(),
    );
    fill(&old, "logs/", 600, &"x".repeat(10_000));
    old.set_quota("logs/ --bytes 1MiB");
    old.set_quota("cache/ --bytes 2MiB --evict lru");
    old.set_quota("other/ --bytes 3MiB");
    wait_restorable(&store, instant());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let objects = BackupStore::open(&format!("file://{}", store.address)).expect("a store");
    let id = old.ready().cluster_id.parse().expect("a cluster id");
    wait_until("the quotas are uploaded too", || {
        let plan = runtime.block_on(async { Backup::open(&objects, id).await?.plan(None).await });
        plan.is_ok_and(|plan| plan.quotas.prefixes.len() == 3)
    });

    let new = Cluster::start(&SMALL);
    new.set_quota("logs/ --bytes 1MiB");
    new.set_quota("other/ --bytes 4MiB");
    let report = backup(Some(&new), &store, "restore", &[]).ended(0).json();
    assert_eq!(report["quotas_changed"], 2, "{report}");
    assert!(
        report["warnings"].to_string().contains("prefix other/"),
        "{report}"
    );
    assert!(contents(&new) == contents(&old));
    let restored = quotas(&new);
    assert_eq!(restored[0]["evict"], "lru");
    let limits = Vec::from_iter(restored.iter().map(|line| line["limit"].clone()));
    assert_eq!(limits, [2 << 20, 1 << 20, 4 << 20]);

    wait_until("the prefix is full", || quotas(&new)[1]["state"] == "full");
    new.json(&["del", "--prefix", "logs/000"]);
    let file = scratch.path().join("rows.jsonl").display().to_string();
    backup(None, &store, "restore", &["--to-file", &file]).ended(0);
    for refused in [
        backup(Some(&new), &store, "restore", &["--prefix", "logs/"]),
        new.run(&["import", &file, "--output", "json"]),
    ] {
        let error = refused.error();
        assert_eq!(error["code"], "quota_exceeded", "{error}");
        assert!(error.to_string().contains("logs/"), "{error}");
    }

    // A prefix that evicts would accept every write, and keep only some.
    new.json(&["del", "--prefix", "logs/"]);
    new.set_quota("logs/ --bytes 5MiB --evict lru");
    let restore = |flags: &str| {
        backup(
            Some(&new),
            &store,
            "restore",
            &Vec::from_iter(flags.split(' ')),
        )
    };
    restore("--prefix logs/ --dry-run").ended(1);
    assert!(
        restore("--prefix logs/")
            .ended(1)
            .stderr
            .contains("--allow-eviction")
    );
    new.run(&["import", &file]).ended(1);
    assert!(contents(&new).is_empty());
    assert_eq!(
        restore("--prefix logs/000").ended(0).json()["complete"],
        true
    );
    // These keys fit by themselves, but not beside the others.
    new.set_quota("logs/ --bytes 1536KiB");
    let refused = restore("--prefix logs/001").ended(6);
    assert!(refused.stderr.contains("evicted"), "{refused:?}");
    wait_until("a dry run warns of the keys that the prefix holds", || {
        let rehearsal = restore("--prefix logs/002 --dry-run").ended(0);
        rehearsal.stderr.contains("already holds")
    });
    let accepted = restore("--prefix logs/ --allow-eviction").ended(0);
    assert_eq!(accepted.json()["complete"], false);
}
