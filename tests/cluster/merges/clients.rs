//! Reads and writes across merges: exactly once and without errors, also without masters.

use std::sync::Arc;

use catena_client::{Batch, Client, Error, ScanRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire;
use catena_testkit::wait_until;
use futures::TryStreamExt;

use super::merge;
use crate::cluster::splits::data::{count, count_plainly};
use crate::cluster::splits::watches::{Counts, follow_plainly, request};
use crate::cluster::splits::{
    Workers, connect, empty_store, grpc, increment, open_session, redis, spare, split, start,
};
use crate::harness::Cluster;

/// Concurrent counters of one client, all of which a merge refuses at once.
const COUNTERS: usize = 16;
/// Two keys that are always written together.
const PAIR: [&str; 2] = ["pair/a", "pair/z"];

/// Sets both keys of the pair to `no`, and reads them with every kind of scan.
async fn write_pair(client: Client, no: i64) {
    let value = &no.to_string();
    if no % 2 == 0 {
        let put = |batch: Batch, key| batch.put(key, value.clone());
        let batch = PAIR.into_iter().fold(Batch::new(), put);
        client.batch(batch).await.unwrap();
    } else {
        let both = client.transact(|tx| async move {
            let rows = tx.get_many(PAIR).await?;
            for key in PAIR {
                tx.put(key, value.clone());
            }
            Ok::<_, Error>(Vec::from_iter(
                rows.into_iter().flatten().map(|row| row.value),
            ))
        });
        let before = (no - 1).to_string();
        assert!(both.await.unwrap().iter().all(|value| *value == before));
    }
    let range = || ScanRange::prefix("pair/");
    let mut scans: Vec<Vec<_>> = Vec::new();
    for range in [range(), range().reversed().limited(9), range().snapshot()] {
        scans.push(
            client
                .scan(range)
                .into_stream()
                .try_collect()
                .await
                .unwrap(),
        );
    }
    let consistent = client.scan_consistent(range()).into_stream();
    scans.push(consistent.try_collect().await.unwrap());
    for rows in scans {
        let values = Vec::from_iter(rows.into_iter().map(|row| row.value));
        assert_eq!(values, [value.as_str(); 2]);
    }
}

#[test]
#[ignore = "slow"]
fn no_request_fails_or_runs_twice_across_merges_and_further_splits() {
    let (cluster, runtime) = start(4);
    for (shard, key) in [(1, "pair/m"), (2, "plain/3"), (3, "resp/0/m"), (1, "n/008")] {
        split(&cluster, shard, key);
    }
    let [client, idle] = [1; 2].map(|node| runtime.block_on(connect(&cluster, node)));
    runtime.block_on(idle.put("plain/idle", "")).unwrap();
    let mut workers = Workers::default();
    for no in 0..COUNTERS {
        let (client, key, newest) = (client.clone(), format!("n/{no:03}"), Arc::default());
        workers.spawn(&runtime, move |no| {
            count(client.clone(), key.clone(), no, Arc::clone(&newest))
        });
    }
    for node in cluster.node_ids() {
        let kv = runtime.block_on(grpc(&cluster, node));
        workers.spawn(&runtime, move |no| {
            count_plainly(kv.clone(), format!("plain/{node}"), no)
        });
    }
    let pairs = client.clone();
    workers.spawn(&runtime, move |no| write_pair(pairs.clone(), no));
    let listener = runtime.block_on(redis::connect(&cluster, 2));
    workers.spawn(&runtime, move |no| redis::count(listener.clone(), no));
    // The shards are 1, 5, 2, 3 and 4. The second merge ends the one with the lower ID.
    for (shard, key) in [(3, ""), (5, ""), (5, "pair/m"), (6, ""), (1, ""), (1, "")] {
        workers.wait_progress();
        match key {
            "" => merge(&cluster, shard),
            _ => split(&cluster, shard, key),
        }
    }
    workers.wait_progress();
    workers.finish(&runtime);
    assert_eq!(client.chains().len(), 1);
    let written = runtime.block_on(idle.put("plain/idle", "")).unwrap();
    assert_eq!(written.shard.get(), 1);
}

/// Returns the number of chains in a node's routes.
async fn chains_known(cluster: &Cluster, node: u64) -> usize {
    let mut kv = grpc(cluster, node).await;
    let routes = kv.routes(wire::RoutesRequest::default()).await;
    routes.unwrap().into_inner().chains.len()
}

#[test]
#[ignore = "slow"]
fn a_node_that_missed_the_merge_serves_its_clients_without_masters() {
    let (mut cluster, runtime) = start(4);
    let (outside, head) = (spare(&cluster), cluster.with_role(1, "head"));
    split(&cluster, 1, "w/m");
    wait_until("the spare node knows of the split", || {
        runtime.block_on(chains_known(&cluster, outside)) == 2
    });
    let (before, session) = runtime.block_on(async {
        let mut kv = grpc(&cluster, head).await;
        let session = open_session(&mut kv, "w/n").await;
        let messages = kv.watch(request(Vec::new(), None)).await;
        let mut messages = messages.unwrap().into_inner();
        let mut before = Vec::new();
        while before.len() < 2 {
            before.extend(messages.message().await.unwrap().unwrap().position);
            before.dedup_by_key(|at| at.shard_id);
        }
        assert_eq!(increment(&mut kv, "w/n", session).await, (1, 2));
        (before, session)
    });
    cluster.kill(outside);
    let merging = ["chain", "merge", "1", "--yes", "--no-wait"];
    cluster.run(&merging).ended(0);
    wait_until("the head has the plan", || {
        let config = cluster.node_status(head).and_then(|status| status.config);
        config.is_some_and(|config| !config.merges.is_empty() || config.chains.len() == 1)
    });
    cluster.kill_master(1);
    empty_store(&cluster);
    wait_until("the head has merged", || {
        runtime.block_on(chains_known(&cluster, head)) == 1
    });
    cluster.restart(outside);
    cluster.wait_listening(outside);
    runtime.block_on(async {
        assert_eq!(chains_known(&cluster, outside).await, 2);
        let client = connect(&cluster, outside).await;
        assert_eq!(client.increment("w/n", 1).await.unwrap().shard.get(), 1);
        let mut kv = grpc(&cluster, outside).await;
        let messages = kv.watch(request(before, None)).await.unwrap();
        assert_eq!(increment(&mut kv, "w/n", None).await, (3, 1));
        let end = Counts([("w/n".to_owned(), 3)].into());
        follow_plainly(messages.into_inner(), Counts::default(), end).await;

        let retry = wire::IncrementRequest {
            key: "w/n".into(),
            by: 1,
            session,
            ..Default::default()
        };
        let refused = kv.increment(retry).await.unwrap_err();
        assert_eq!(
            Refusal::from_status(&refused).reason,
            Reason::UnknownSession
        );
    });
    let mut kv = runtime.block_on(grpc(&cluster, outside));
    wait_until("a refusal has shown the merge to the spare node", || {
        assert_eq!(runtime.block_on(increment(&mut kv, "z", None)).1, 1);
        runtime.block_on(chains_known(&cluster, outside)) == 1
    });
}
