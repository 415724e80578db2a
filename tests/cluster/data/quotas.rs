//! The nodes enforce the quota of a prefix that spans shards.

use std::time::Duration;

use catena_client::{Batch, Client, Error, Reserve, use_reserve};
use catena_testkit::eventually;

use crate::harness::Cluster;

/// The value size at which 256 keys fill the quota of 4 MiB.
const VALUE_BYTES: usize = 16 << 10;
const CAPACITY: usize = 256;

/// Returns a key. A quarter of them lie in the second shard.
fn key(number: usize) -> String {
    format!("q/{}/{number}", ["a", "b", "c", "z"][number % 4])
}

fn is_over_quota<T>(result: Result<T, Error>) -> bool {
    result.is_err_and(|why| why.exceeded_quota().is_some_and(|prefix| prefix == "q/"))
}

/// Puts twice the quota at once.
async fn overfill(client: &Client) {
    let put = |number| client.put(key(number), vec![b'v'; VALUE_BYTES]);
    let results = futures::future::join_all((0..2 * CAPACITY).map(put)).await;
    let (written, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    assert!(
        written.len().abs_diff(CAPACITY) < CAPACITY / 10,
        "{}",
        written.len()
    );
    assert!(refused.into_iter().all(is_over_quota));
}

async fn delete_and_reopen(client: &Client) {
    let deletes = (0..2 * CAPACITY).map(|number| client.delete(key(number)));
    futures::future::try_join_all(deletes)
        .await
        .expect("deleted");
    eventually("the prefix reopens", async || {
        client.put("q/z", "").await.is_ok()
    })
    .await;
}

fn start(nodes: &str) -> Cluster {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", nodes]);
    cluster.set_quota("q/ --bytes 4MiB");
    cluster.json(&["chain", "split", "1", "--at", "q/m", "--timeout", "60s"]);
    cluster
}

#[test]
fn a_full_prefix_refuses_puts_and_transactions_until_keys_are_deleted() {
    let cluster = start("1");
    let (runtime, client) = cluster.patient_client();
    runtime.block_on(async {
        let request = client.lock("q/lock").ttl(Duration::from_secs(600));
        let lock = request.acquire().await.expect("the lock is free");
        overfill(&client).await;
        eventually("the other shard of a transaction refuses", async || {
            is_over_quota(
                client
                    .batch(Batch::new().put("other", "").put("q/z", ""))
                    .await,
            )
        })
        .await;
        client.put("other", "").await.expect("it has no quota");
        let step = Batch::new().delete("other").put("q/z", "");
        client
            .batch(use_reserve(step, Reserve::Growing))
            .await
            .expect("the reserve has room");
        lock.release().await.expect("released");
        delete_and_reopen(&client).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_quota_holds_after_all_nodes_restart_without_a_master() {
    let mut cluster = start("3");
    let (runtime, client) = cluster.patient_client();
    let fills =
        async |number| is_over_quota(client.put(key(number), vec![b'v'; VALUE_BYTES]).await);
    assert!((0..2 * CAPACITY).any(|number| runtime.block_on(fills(number))));
    cluster.kill_master(1);
    let nodes = cluster.node_ids();
    nodes.iter().for_each(|node| cluster.kill(*node));
    nodes.iter().for_each(|node| cluster.restart(*node));
    runtime.block_on(async {
        eventually("the prefix refuses", async || {
            is_over_quota(client.append("q/z", "1").await)
        })
        .await;
        delete_and_reopen(&client).await;
    });
}
