//! Restores of a continuous backup that was taken during transactions across shards.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_client::{Batch, Client, Options};
use catena_daemon::clock::wall_ms;
use catena_testkit::wait_until;
use futures::future::join_all;
use serde_json::Value;

use crate::harness::{Cluster, catena, finish};

/// Two accounts in each of three shards.
const ACCOUNTS: [&str; 6] = ["a0", "a1", "b0", "b1", "c0", "c1"];
const BALANCE: i64 = 1000;
const WRITERS: usize = 3;

/// Moves money between accounts of different shards until `stop` is set.
async fn transfer(client: &Client, writer: usize, stop: &AtomicBool, done: &AtomicU64) {
    for no in (writer..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (from, to) = (ACCOUNTS[no % 6], ACCOUNTS[(no + 2 + no / 6 % 3) % 6]);
        let amount = 1 + (no % 97) as i64;
        let batch = Batch::new().increment(from, -amount).increment(to, amount);
        // The sum holds whatever the outcome is.
        if client.batch(batch).await.is_ok() {
            done.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns the inclusive span of time that can be restored last.
fn newest_window(store: &str) -> Option<(u64, u64)> {
    let listed = finish(
        catena().args(["backup", "list", store, "--output", "json"]),
        b"",
    );
    let line = listed.lines().pop()?;
    let window = line["restorable"].as_array()?.last()?;
    window["from_ms"].as_u64().zip(window["to_ms"].as_u64())
}

fn wait_restorable(store: &str, at_ms: u64) {
    wait_until("the backup is complete", || {
        newest_window(store).is_some_and(|(_, to_ms)| to_ms >= at_ms)
    });
}

/// Returns the balances at a time, or in the latest state.
fn balances(store: &str, at_ms: Option<u64>) -> Vec<i64> {
    let mut restore = catena();
    restore.args(["backup", "restore", store, "--to-file", "-"]);
    restore.arg(at_ms.map_or("--per-shard".into(), |at_ms| format!("--to={at_ms}")));
    let lines = finish(&mut restore, b"").ended(0).lines();
    let balance = |line: &Value| line["value"].as_str()?.parse().ok();
    let balances: Vec<i64> = lines.iter().filter_map(balance).collect();
    assert_eq!(balances.len(), ACCOUNTS.len(), "at {at_ms:?}: {lines:?}");
    assert_eq!(
        balances.iter().sum::<i64>(),
        6 * BALANCE,
        "at {at_ms:?}: {lines:?}"
    );
    balances
}

/// Sets a flag when it is dropped, so that a failed assertion stops the writers.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "slow"]
fn transfers_across_shards_keep_their_sum_in_every_restore() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = &directory.path().display().to_string();
    let cluster = Cluster::start(&[
        "--masters",
        "1",
        "--backup-store",
        store,
        "--backup-interval",
        "300ms",
        "--backup-full-interval",
        "3s",
    ]);
    cluster.wait_healthy();
    for account in ACCOUNTS {
        (cluster.run(&["put", account, &BALANCE.to_string()])).ended(0);
    }
    for (shard, at) in [("1", "b"), ("2", "c")] {
        cluster.run(&["chain", "split", shard, "--at", at]).ended(0);
        cluster.wait_healthy();
    }
    wait_restorable(store, wall_ms());
    let copies = |shard: u64| objects(directory.path(), shard, "copies").len();

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(Client::connect(
        cluster.ready().endpoints.clone(),
        Options::default(),
    ));
    let (client, stop, done) = (
        client.expect("a client"),
        AtomicBool::new(false),
        AtomicU64::new(0),
    );
    let start_ms = wall_ms();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let writers = (0..WRITERS).map(|writer| transfer(&client, writer, &stop, &done));
        scope.spawn(|| runtime.block_on(join_all(writers)));
        wait_until("transfers commit", || done.load(Ordering::Relaxed) >= 50);
        let before = [1, 2, 3].map(copies);
        wait_until("every shard has a new full copy", || {
            // The shards' uploads end at different times.
            balances(store, None);
            (1..)
                .zip(before)
                .all(|(shard, count)| copies(shard) > count)
        });
        wait_restorable(store, wall_ms());
    });
    let end_ms = wall_ms();
    wait_restorable(store, end_ms);

    let times = (0..=10).map(|tenth| start_ms + (end_ms - start_ms) * tenth / 10);
    let states: Vec<_> = times.map(|at_ms| balances(store, Some(at_ms))).collect();
    assert!(states.iter().any(|state| *state != states[0]), "{states:?}");
    let rows = cluster.run(&["scan", "--output", "json"]).ended(0).lines();
    let live = rows
        .iter()
        .filter_map(|row| row["value"].as_str()?.parse().ok());
    assert_eq!(balances(store, None), live.collect::<Vec<i64>>());
}

/// Returns the objects of one kind that a shard has in the backup of the only cluster.
fn objects(store: &Path, shard: u64, kind: &str) -> Vec<PathBuf> {
    let clusters = std::fs::read_dir(store).expect("the store").flatten();
    let directories = clusters.map(|entry| entry.path().join(format!("shard-{shard}/{kind}")));
    let entries = directories.flat_map(std::fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

#[test]
#[ignore = "slow"]
fn a_copy_from_a_transferred_replica_is_not_restored_ahead_of_another_shard() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (path, store) = (directory.path(), &directory.path().display().to_string());
    let flags = "--masters 1 --nodes 3 --replicas 1 --split-keys b --backup-interval 200ms \
                 --backup-full-interval 1s --backup-store";
    let cluster = Cluster::start(&Vec::from_iter(flags.split(' ').chain([store.as_str()])));
    cluster.wait_healthy();
    for account in ["a", "b"] {
        cluster.run(&["put", account, "10"]).ended(0);
    }
    wait_restorable(store, wall_ms());
    let second_shard = || {
        ["copies", "log"]
            .map(|kind| objects(path, 2, kind))
            .concat()
    };
    let uploaded = second_shard();

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = Client::connect(cluster.ready().endpoints.clone(), Options::default());
        let client = client.await.expect("a client");
        let transfer = Batch::new().increment("a", -1).increment("b", 1);
        client.batch(transfer).await.expect("a transfer");
    });
    let members = [1, 2].map(|shard| {
        let chain = cluster.json(&["chain", "show", &shard.to_string()]);
        chain["members"][0]["node"].as_u64().expect("a member")
    });
    let spare = (1..=3).find(|node| !members.contains(node));
    let [from, to] = [members[0], spare.expect("a spare")].map(|node| node.to_string());
    cluster.json(&["chain", "move", "1", &from, &to]);
    let moved_ms = wall_ms();
    wait_until("the new tail has taken a full copy", || {
        let started_ms = |copy: &PathBuf| -> Option<u64> {
            copy.file_name()?.to_str()?.split('-').nth(2)?.parse().ok()
        };
        let copies = objects(path, 1, "copies");
        copies.iter().any(|copy| started_ms(copy) > Some(moved_ms))
    });
    wait_restorable(store, wall_ms());
    drop(cluster);

    let values = || {
        let restore = [
            "backup",
            "restore",
            store,
            "--partial",
            "--per-shard",
            "--to-file",
            "-",
        ];
        let lines = finish(catena().args(restore), b"").ended(0).lines();
        let value = |line: &Value| line["value"].as_str()?.parse().ok();
        lines.iter().filter_map(value).collect::<Vec<i64>>()
    };
    assert_eq!(values(), [9, 11]);
    for object in second_shard() {
        if !uploaded.contains(&object) {
            std::fs::remove_file(object).expect("an object");
        }
    }
    assert_eq!(values(), [10, 10]);
}
