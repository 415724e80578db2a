//! Prefixes that evict at their quota.

use std::ops::Range;
use std::time::Duration;

use catena_client::{Claim, Client, Contender, Error, ScanRange};
use catena_testkit::{WAIT_TIMEOUT, eventually, wait_until};
use futures::{StreamExt, TryStreamExt};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, signal};

/// The value size at which 256 keys fill the quota of 1 MiB.
const VALUE_BYTES: usize = 4080;
const CAPACITY: usize = 256;

fn set_quota(cluster: &Cluster, prefix: &str, policy: &str) {
    cluster.set_quota(&format!("{prefix} --bytes 1MiB --evict {policy}"));
}

async fn fill(client: &Client, prefix: &str, numbers: Range<usize>) -> Result<(), Error> {
    let put = |number| client.put(format!("{prefix}{number:06}"), vec![b'v'; VALUE_BYTES]);
    let puts = futures::stream::iter(numbers).map(put);
    puts.buffered(64).map_ok(drop).try_collect().await
}

async fn count(client: &Client, prefix: &'static str) -> usize {
    let (mut scan, mut count) = (client.scan(ScanRange::prefix(prefix).keys_only()), 0);
    while let Some(rows) = scan.next_page().await.expect("a page") {
        count += rows.len();
    }
    count
}

async fn until_within_quota(client: &Client, prefix: &'static str) {
    let is_within = async || count(client, prefix).await <= CAPACITY + CAPACITY / 20;
    eventually("the prefix is within its quota", is_within).await;
}

#[test]
fn a_prefix_refuses_while_nothing_is_evictable_and_never_evicts_a_lock() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    runtime.block_on(async {
        let request = client.lock("c/job").ttl(Duration::from_secs(600));
        let _lock = request.acquire().await.expect("the lock is free");
        let others = ["c", "c/job/.waiters/1-a", "c0"];
        for key in others {
            client.put(key, "kept").await.expect("written");
        }
        fill(&client, "c/old/", 0..CAPACITY).await.expect("written");
        fill(&client, "c/new/", 0..CAPACITY / 2)
            .await
            .expect("written");

        set_quota(&cluster, "c/", "lru-with-ttl");
        eventually("the prefix refuses", async || {
            let written = client.append("c/new/probe", "1").await;
            written.is_err_and(|why| why.exceeded_quota().is_some())
        })
        .await;
        assert_eq!(count(&client, "c/old/").await, CAPACITY);

        set_quota(&cluster, "c/", "lru");
        until_within_quota(&client, "c/").await;
        assert!(count(&client, "c/new/").await >= CAPACITY / 2);
        assert!(count(&client, "c/old/").await >= CAPACITY / 4);
        for key in others.into_iter().chain(["c/job"]) {
            assert!(client.get(key).await.expect("read").is_some(), "{key}");
        }
    });
    let metric = |name| cluster.gauge(1, &format!("catena_quota_{name}{{prefix=\"c/\"}}")) as usize;
    wait_until("the node's metrics show the evictions", || {
        metric("limit_bytes") == 1 << 20
            && (1 << 19..=1 << 20).contains(&metric("used_bytes"))
            && metric("evicted_keys_total") > 0
    });
}

#[test]
#[ignore = "slow"]
fn a_key_that_is_read_only_at_the_tail_outlives_newer_keys() {
    let cluster = Cluster::start(&["--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    let mut tail = Connection::open_when_serving(cluster.resp_addr(cluster.with_role(1, "tail")));
    set_quota(&cluster, "resp/0/", "lru");
    let mut next = 0;
    // The head does without a member that responds late, so an attempt may fail.
    wait_until("only the key that is read survives", || {
        assert_eq!(tail.run("MSET read 1 scanned 1"), Value::ok());
        for _ in 0..2 * CAPACITY / 32 {
            let filled = runtime.block_on(fill(&client, "resp/0/", next..next + 32));
            filled.expect("written");
            next += 32;
            tail.run("GET read");
            runtime.block_on(count(&client, "resp/0/scanned"));
        }
        !tail.run("GET read").is_nil() && tail.run("GET scanned").is_nil()
    });
}

#[test]
#[ignore = "slow"]
fn eviction_goes_on_after_a_split_a_merge_a_failover_and_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    set_quota(&cluster, "c/", "lru");
    let overfill = |prefix| {
        let filled = runtime.block_on(fill(&client, prefix, 0..2 * CAPACITY));
        filled.expect("written");
        runtime.block_on(until_within_quota(&client, "c/"));
    };
    let change = |args: &[&str]| wait_until(args[1], || cluster.run(args).status == 0);
    overfill("c/a/");
    change(&["chain", "split", "1", "--at", "c/m", "--timeout", "60s"]);
    overfill("c/z/");
    change(&["chain", "merge", "1", "--yes", "--timeout", "60s"]);
    overfill("c/b/");
    cluster.kill(cluster.with_role(1, "head"));
    overfill("c/c/");
    cluster.kill_master(1);
    overfill("c/d/");
}

#[test]
#[ignore = "slow"]
fn a_prefix_with_several_shards_takes_many_values_above_a_tenth_of_its_quota() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--masters", "1"]);
    set_quota(&cluster, "c/", "lru");
    for at in ["c/2", "c/1"] {
        cluster.json(&["chain", "split", "1", "--at", at, "--timeout", "60s"]);
    }
    let (runtime, client) = cluster.patient_client();
    runtime.block_on(async {
        let put = |number| client.put(format!("c/{}/{number}", number % 3), vec![b'v'; 150_000]);
        let puts = futures::future::try_join_all((0..40).map(put));
        puts.await.expect("written");
        assert!((4..=8).contains(&count(&client, "c/").await));
    });
}

#[test]
#[ignore = "slow"]
fn a_new_inner_quota_keeps_the_keys_that_were_chosen_before() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    let write = |prefix, numbers| {
        let written = runtime.block_on(fill(&client, prefix, numbers));
        written.expect("written");
        runtime.block_on(until_within_quota(&client, "c/"));
    };
    set_quota(&cluster, "c/", "lru");
    write("c/old/", 0..CAPACITY / 2);
    write("c/new/", 0..CAPACITY / 2 + CAPACITY / 10);
    set_quota(&cluster, "c/old/", "none");
    wait_until("the node has measured the inner prefix", || {
        let metrics = cluster.http_get(1, "/metrics").body;
        metrics.contains("catena_quota_used_bytes{prefix=\"c/old/\"}")
    });
    let kept = runtime.block_on(count(&client, "c/old/"));
    write("c/newer/", 0..CAPACITY / 2);
    assert_eq!(runtime.block_on(count(&client, "c/old/")), kept);
}

#[test]
#[ignore = "slow"]
fn eviction_passes_over_a_key_that_a_transaction_holds() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    set_quota(&cluster, "c/", "lru");
    let claim = Claim {
        writes: ["c/held".into()].into(),
        reads: ["c/held".into()].into(),
        ranges: Vec::new(),
    };
    let exists = async |key: &'static str| client.get(key).await.expect("read").is_some();
    // A pause of this process ends the turn, so an attempt may fail.
    runtime.block_on(eventually("only the held key survives", async || {
        for key in ["c/held", "c/free"] {
            client.put(key, "oldest").await.expect("written");
        }
        let now = Instant::now();
        let mut contender = Contender::new(now);
        let _turn = contender
            .take_turn(&client, &claim, Duration::from_secs(20), now + WAIT_TIMEOUT)
            .await;
        fill(&client, "c/new/", 0..3 * CAPACITY)
            .await
            .expect("written");
        exists("c/held").await && !exists("c/free").await
    }));
}

#[test]
#[ignore = "slow"]
fn eviction_goes_on_while_a_member_is_paused() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--masters", "1"]);
    let (runtime, client) = cluster.patient_client();
    runtime
        .block_on(fill(&client, "c/old/", 0..2 * CAPACITY))
        .expect("written");
    let tail = cluster.pid(cluster.with_role(1, "tail"));
    signal(tail, Signal::STOP);
    set_quota(&cluster, "c/", "lru");
    runtime.block_on(async {
        fill(&client, "c/new/", 0..CAPACITY).await.expect("written");
        until_within_quota(&client, "c/").await;
        signal(tail, Signal::CONT);
        assert!(count(&client, "c/").await >= CAPACITY / 2);
    });
}
