//! Scans and exports while transactions move amounts between shards.

#![allow(
    clippy::unwrap_used,
    reason = "the scenarios are parts of tests, so they lack `#[test]`"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_client::{Batch, Cause, Client, ScanRange, ScanRow};
use catena_proto::level::Level;
use catena_proto::wire::{self, kv_client::KvClient};
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use crate::harness::Cluster;

/// Two accounts in each of the shards that `h` and `p` divide. Their sum is always 0.
const ACCOUNTS: [&str; 6] = ["a", "b", "i", "j", "q", "r"];

fn start(nodes: &str, replicas: &str, split_keys: &str) -> (Cluster, Runtime, Client) {
    let mut flags = vec!["--masters", "1", "--nodes", nodes, "--replicas", replicas];
    if !split_keys.is_empty() {
        flags.extend(["--split-keys", split_keys]);
    }
    let cluster = Cluster::start(&flags);
    cluster.wait_healthy();
    wait_until("the cluster is at the newest level", || {
        (cluster.status()).is_some_and(|status| status["level"] == json!(Level::NEWEST))
    });
    cluster.run(&["controller", "pause", "placement"]).ended(0);
    let (runtime, client) = cluster.patient_client();
    (cluster, runtime, client)
}

/// Writers that keep some accounts locked at nearly all times.
struct Transfers {
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Transfers {
    fn start(runtime: &Runtime, client: &Client) -> Self {
        for account in ACCOUNTS {
            runtime.block_on(client.put(account, "0")).unwrap();
        }
        let (count, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let writers = [("a", "i"), ("j", "q"), ("r", "b"), ("a", "r")].map(|(from, to)| {
            let (client, count, stop) = (client.clone(), Arc::clone(&count), Arc::clone(&stop));
            runtime.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let transfer = Batch::new().increment(from, -1).increment(to, 1);
                    client.batch(transfer).await.unwrap();
                    count.fetch_add(1, Ordering::Relaxed);
                }
            })
        });
        let writers = writers.into();
        Self {
            count,
            stop,
            writers,
        }
    }

    /// Checks snapshots while the writers make progress.
    fn check_sums(&self, runtime: &Runtime, client: &Client) {
        let (first, mut scans) = (self.count.load(Ordering::Relaxed), 0);
        while scans < 20 || self.count.load(Ordering::Relaxed) < first + 50 {
            assert!(!self.writers.iter().any(JoinHandle::is_finished));
            let acknowledged = self.count.load(Ordering::Relaxed);
            let rows = runtime.block_on(consistent(client, ScanRange::all()));
            let amounts = rows.iter().map(|row| str::from_utf8(&row.value).unwrap());
            let amounts: Vec<i64> = amounts.map(|text| text.parse().unwrap()).collect();
            assert_eq!((amounts.len(), amounts.iter().sum()), (6, 0), "{rows:?}");
            // Each transfer takes one from `a` or `j`, or gives one to `b`.
            let transfers = amounts[1] - amounts[0] - amounts[3];
            assert!(transfers >= i64::try_from(acknowledged).unwrap());
            scans += 1;
        }
    }

    fn finish(self, runtime: &Runtime) {
        self.stop.store(true, Ordering::Relaxed);
        for writer in self.writers {
            runtime.block_on(writer).unwrap();
        }
    }
}

async fn consistent(client: &Client, range: ScanRange) -> Vec<ScanRow> {
    let rows = client.scan_consistent(range).into_stream();
    rows.try_collect().await.unwrap()
}

/// Checks the accounts in the JSON lines of a command.
fn check_printed_sum(cluster: &Cluster, command: &[&str]) {
    let lines = cluster.run(command).ended(0).lines();
    let amount = |line: &Value| line["value"].as_str()?.parse::<i64>().ok();
    let amounts: Vec<_> = lines.iter().filter_map(amount).collect();
    assert_eq!((amounts.len(), amounts.iter().sum()), (6, 0), "{lines:?}");
}

#[test]
#[ignore = "slow"]
fn scans_see_no_partial_transfer_across_a_split_and_without_masters() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    // With one replica, other nodes serve most of a scan.
    for replicas in ["1", "3"] {
        let (mut cluster, runtime, client) = start("3", replicas, "h,p");
        let transfers = Transfers::start(&runtime, &client);
        transfers.check_sums(&runtime, &client);
        for range in [ScanRange::all(), ScanRange::all().snapshot()] {
            for _ in 0..5 {
                let rows = client.scan(range.clone()).into_stream();
                let rows: Vec<_> = runtime.block_on(rows.try_collect()).unwrap();
                assert_eq!(rows.len(), ACCOUNTS.len());
            }
        }
        let first = ScanRange::all().limited(3).keys_only();
        let rows = runtime.block_on(consistent(&client, first));
        let rows: Vec<_> = rows
            .iter()
            .map(|row| (&row.key[..], row.value.len()))
            .collect();
        assert_eq!(rows, [(&b"a"[..], 0), (b"b", 0), (b"i", 0)]);
        let between = ScanRange::between("c", Some("i".into()));
        assert_eq!(runtime.block_on(consistent(&client, between)), []);

        std::thread::scope(|scope| {
            let split = scope.spawn(|| cluster.run(&["chain", "split", "2", "--at", "j"]).ended(0));
            while !split.is_finished() {
                transfers.check_sums(&runtime, &client);
            }
        });
        cluster.kill_master(1);
        transfers.check_sums(&runtime, &client);
        check_printed_sum(&cluster, &["export", "-"]);
        check_printed_sum(&cluster, &["scan", "--snapshot", "--output", "json"]);
        transfers.finish(&runtime);
    }
}

/// Returns the head of each chain, according to one node's routes.
async fn known_heads(kv: &mut KvClient<Channel>) -> Vec<u64> {
    let routes = kv.routes(wire::RoutesRequest::default()).await;
    let chains = routes.map(|routes| routes.into_inner().chains);
    let chains = chains.unwrap_or_default().into_iter();
    chains.map(|chain| chain.members[0].node_id).collect()
}

/// Returns the sum of all accounts, from a consistent scan at one node.
async fn sum_at(kv: &mut KvClient<Channel>) -> i64 {
    let mut request = tonic::Request::new(wire::ScanRequest {
        consistent: true,
        ..Default::default()
    });
    request.set_timeout(WAIT_TIMEOUT);
    let pages = kv.scan(request).await.unwrap().into_inner();
    let pages: Vec<_> = pages.try_collect().await.unwrap();
    let rows = pages.iter().flat_map(|page| &page.rows);
    let amounts = rows.map(|row| str::from_utf8(&row.value).unwrap().parse::<i64>().unwrap());
    amounts.sum()
}

#[test]
#[ignore = "slow"]
fn scans_outlast_a_failover_even_at_a_node_that_has_missed_it() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (mut cluster, runtime, client) = start("3", "2", "");
    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(1, role));
    let spare = 6 - head - tail;
    cluster.json(&["node", "drain", &spare.to_string()]);
    cluster.json(&["chain", "split", "1", "--at", "h"]);
    cluster.json(&["chain", "split", "2", "--at", "p"]);
    cluster.wait_healthy();
    let mut kv = runtime.block_on(cluster.kv(spare));
    wait_until("the spare knows the splits", || {
        runtime.block_on(known_heads(&mut kv)) == [head; 3]
    });
    cluster.stop_node(spare);

    let transfers = Transfers::start(&runtime, &client);
    transfers.check_sums(&runtime, &client);
    cluster.kill(head);
    transfers.check_sums(&runtime, &client);
    check_printed_sum(&cluster, &["export", "-", "--snapshot"]);

    // The old head serves reads again, and the spare still sends its pauses there.
    cluster.restart(head);
    cluster.wait_healthy();
    cluster.kill_master(1);
    let empty = tempfile::tempdir().unwrap();
    let store = format!("file://{}", empty.path().display());
    cluster.restart_changed(spare, &[("--snapshot-store", &store)]);
    cluster.wait_listening(spare);
    let mut kv = runtime.block_on(cluster.kv(spare));
    assert_eq!(runtime.block_on(known_heads(&mut kv)), [head; 3]);
    wait_until("the scans have found the new head", || {
        assert_eq!(runtime.block_on(sum_at(&mut kv)), 0);
        runtime.block_on(known_heads(&mut kv)) == [tail; 3]
    });
    transfers.finish(&runtime);
}

#[test]
#[ignore = "slow"]
fn a_lost_snapshot_ends_its_scan() {
    let (mut cluster, runtime, client) = start("2", "1", "m");
    let [first, second] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    assert_ne!(first, second);
    // The first shard exceeds all buffers, so that the second one waits for its turn.
    let keys = (0..120).map(|no| format!("a{no:03}")).chain(["z".into()]);
    for key in keys {
        runtime
            .block_on(client.put(key, vec![0; 256 << 10]))
            .unwrap();
    }
    let mut scan = client.scan_consistent(ScanRange::all());
    runtime.block_on(scan.next()).unwrap().unwrap();
    cluster.kill(second);
    cluster.restart(second);
    let lost = loop {
        match runtime.block_on(scan.next()) {
            Ok(row) => assert_ne!(row.unwrap().key, "z"),
            Err(error) => break error,
        }
    };
    assert!(matches!(lost.cause(), Cause::Interrupted(_)), "{lost}");
    assert!(runtime.block_on(scan.next()).is_err());
    let again = consistent(&client, ScanRange::all().keys_only());
    assert_eq!(runtime.block_on(again).len(), 121);
}

#[test]
#[ignore = "slow"]
fn beyond_64_shards_a_scan_is_refused_and_an_export_falls_back() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let split_keys: Vec<_> = (1..=64).map(|no| format!("k{no:02}")).collect();
    let (cluster, runtime, client) = start("1", "1", &split_keys.join(","));
    for key in ["a", "k63", "z"] {
        runtime.block_on(client.put(key, "1")).unwrap();
    }
    let mut scan = client.scan_consistent(ScanRange::all());
    let refused = runtime.block_on(scan.next()).unwrap_err();
    assert!(matches!(refused.cause(), Cause::CrossShard(_)), "{refused}");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("export").display().to_string();
    let export = |flags: &[&str]| {
        let done = cluster.run(&[&["export", &file, "--output", "json"], flags].concat());
        let result = done.ended(0).json();
        json!([result["rows"], result["consistent"], result["complete"]])
    };
    assert_eq!(export(&["--to", "k64"]), json!([2, true, true]));
    assert_eq!(export(&["--per-shard"]), json!([3, false, false]));
    let refused = cluster.run(&["export", &file]).ended(1).stderr;
    assert!(refused.contains("at most 64") && refused.contains("--per-shard"));

    // Each shard fits in memory, and all of them need a temporary file.
    for no in 1..=9 {
        let put = client.put(format!("k{no:02}"), vec![b'x'; 4 << 20]);
        runtime.block_on(put).unwrap();
    }
    let to_stdout = |flags: &[&str]| {
        let mut command = cluster.command(&[&["export", "-", "--to", "k64"], flags].concat());
        let done = command
            .env("TMPDIR", dir.path().join("missing"))
            .output()
            .unwrap();
        (
            done.status.success(),
            String::from_utf8(done.stdout).unwrap().lines().count(),
        )
    };
    assert_eq!(to_stdout(&["--per-shard"]), (true, 13));
    assert_eq!(to_stdout(&[]), (false, 1));
}

#[test]
#[ignore = "slow"]
fn a_batch_spans_more_than_256_shards() {
    let keys = Vec::from_iter((1..=300).map(|no| format!("k{no:03}")));
    let (_cluster, runtime, client) = start("1", "1", &keys.join(","));
    let increment = |batch: Batch, key: &String| batch.increment(key.clone(), 1);
    let batch = keys.iter().fold(Batch::new(), increment);
    runtime.block_on(client.batch(batch)).unwrap();
    let rows = client.get_many(keys, catena_client::Consistency::Linearizable);
    let rows = runtime.block_on(rows).unwrap();
    assert!(
        rows.into_iter()
            .all(|row| row.is_some_and(|row| row.value == "1"))
    );
}
