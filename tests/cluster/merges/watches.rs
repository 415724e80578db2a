//! Watches across merges. Each key is a counter, so a lost, repeated or reordered change shows.

use std::time::Duration;

use catena_client::plan::watch::parse_token;
use catena_client::{Cause, Client, LockLoss, Watch, WatchRange};
use catena_proto::seams::ENDED;
use catena_proto::wire;
use catena_testkit::{soon, wait_until};

use super::merge;
use crate::cluster::splits::watches::{
    Counts, KEYS, follow, follow_plainly, previous_values, request, resume_everywhere, sample,
};
use crate::cluster::splits::{Workers, connect, grpc, spare, split, start};
use crate::harness::Cluster;

/// Returns the shards for which `token` has a position.
pub(super) fn shards_of(token: &str) -> Vec<u64> {
    let (_, positions) = parse_token(token).unwrap();
    positions.iter().map(|at| at.shard.get()).collect()
}

/// Returns the shards of the positions that a client of plain gRPC must keep.
fn live(positions: &[wire::WatchPosition]) -> Vec<u64> {
    let live = (positions.iter()).filter(|at| at.recovered_epoch != Some(ENDED.get()));
    live.map(|at| at.shard_id).collect()
}

async fn watch(client: &Client, range: WatchRange) -> Watch {
    client.watch(range).await.unwrap()
}

#[test]
#[ignore = "slow"]
fn watches_and_tokens_continue_across_merges_and_do_not_grow() {
    let (mut cluster, runtime) = start(4);
    let (client, outside) = (runtime.block_on(connect(&cluster, 1)), spare(&cluster));
    let (nodes, new) = ([outside, cluster.with_role(1, "tail")], Counts::default);
    let first = runtime.block_on(client.put("before", "")).unwrap().version;
    split(&cluster, 1, "w/m");
    split(&cluster, 2, "w/t");
    let (unaware, whole, upper, plain) = runtime.block_on(async {
        let whole = watch(&client, WatchRange::prefix("w/")).await;
        let upper = watch(&client, WatchRange::key("w/n")).await;
        let mut plain = Vec::new();
        for node in nodes {
            let after = request(Vec::new(), Some(first.get()));
            let messages = grpc(&cluster, node).await.watch(after).await;
            plain.push(messages.unwrap().into_inner());
        }
        (connect(&cluster, 1).await, whole, upper, plain)
    });
    let mut workers = Workers::default();
    for key in KEYS {
        let client = client.clone();
        workers.spawn(&runtime, move |_| {
            let client = client.clone();
            async move {
                client.increment(key, 1).await.unwrap();
                // The logs of the shards advance at different rates, and stay short.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
    }
    // Shard 4 begins at the key of the retired shard 2, and shard 5 takes over lower IDs.
    for (shard, key) in [(1, ""), (1, "w/m"), (1, "w/f"), (5, ""), (5, ""), (1, "")] {
        workers.wait_progress();
        match key {
            "" => merge(&cluster, shard),
            _ => split(&cluster, shard, key),
        }
    }
    workers.wait_progress();
    let keys = KEYS.map(String::from).into_iter();
    let end = Counts(keys.zip(workers.finish(&runtime)).collect());

    let points = runtime.block_on(async {
        let points = follow(upper, new(), end.only("w/n")).await;
        assert!(points.iter().all(|(token, _)| shards_of(token).len() == 1));
        let points = follow(whole, new(), end.clone()).await;
        assert_eq!(shards_of(&points.last().unwrap().0), [1]);
        resume_everywhere(&unaware, &points, &end).await;
        for node in nodes {
            let mut kv = grpc(&cluster, node).await;
            let messages = kv.watch(request(Vec::new(), Some(first.get()))).await;
            let points = follow_plainly(messages.unwrap().into_inner(), new(), end.clone()).await;
            assert_eq!(live(&points.last().unwrap().0), [1]);
            for (after, seen) in sample(&points, |token| live(token).len()) {
                let messages = kv.watch(request(after.clone(), None)).await.unwrap();
                follow_plainly(messages.into_inner(), seen.clone(), end.clone()).await;
            }
        }
        for messages in plain {
            follow_plainly(messages, new(), end.clone()).await;
        }
        points
    });

    // A new client knows no retired shard, and restarted nodes have those logs only on disk.
    cluster.kill_all();
    for node in cluster.node_ids() {
        cluster.restart(node);
    }
    cluster.wait_healthy();
    runtime.block_on(async {
        let client = connect(&cluster, 1).await;
        let oldest = WatchRange::prefix("w/").resume(&points[0].0).unwrap();
        follow(watch(&client, oldest).await, new(), end.clone()).await;
        for key in KEYS {
            let range = WatchRange::key(key).after(first);
            follow(watch(&client, range).await, new(), end.only(key)).await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_version_of_a_right_key_is_a_position_in_the_right_log_while_that_is_retained() {
    let flags = "--masters 1 --nodes 1 --replicas 1 --split-keys w/m";
    let cluster = Cluster::start(&Vec::from_iter(flags.split(' ')));
    cluster.wait_healthy();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(connect(&cluster, 1));
    let (old, quiet, token) = runtime.block_on(async {
        let quiet = client.put("w/quiet", "").await.unwrap().version;
        let old = client.increment("w/z", 1).await.unwrap().version;
        let token = watch(&client, WatchRange::key("w/z")).await.token();
        client.increment("w/z", 1).await.unwrap();
        // The left log has other records at these positions.
        for _ in 0..10 {
            client.put("w/a", "").await.unwrap();
        }
        (old, quiet, token)
    });
    merge(&cluster, 1);
    let counts = |count| Counts([("w/z".to_owned(), count)].into());
    let after_old = || WatchRange::key("w/z").after(old);
    runtime.block_on(async {
        client.increment("w/z", 1).await.unwrap();
        follow(watch(&client, after_old()).await, counts(1), counts(3)).await;
        let mut request = request(Vec::new(), Some(old.get()));
        request.start_key = "w/z".into();
        let messages = grpc(&cluster, 1).await.watch(request).await.unwrap();
        follow_plainly(messages.into_inner(), counts(1), counts(3)).await;
        // The keys of this range were in two shards then.
        let both = WatchRange::between("w/b", None).after(old);
        let refused = client.watch(both).await.unwrap_err();
        assert!(matches!(refused.cause(), Cause::OutOfRange(_)), "{refused}");
    });

    let set = [
        "settings",
        "set",
        "log_retained_bytes",
        "64MiB",
        "--at-once",
    ];
    cluster.run(&set).ended(0);
    let compacted = |range| match runtime.block_on(client.watch(range)) {
        Ok(_) => false,
        Err(error) => matches!(error.cause(), Cause::Compacted { .. }),
    };
    wait_until("the right log is trimmed", || {
        for _ in 0..8 {
            runtime.block_on(client.put("a", vec![0; 4 << 20])).unwrap();
        }
        compacted(after_old())
    });
    assert!(compacted(WatchRange::key("w/z").resume(&token).unwrap()));
    // A key that still has the version proves that no change is missing.
    runtime.block_on(watch(&client, WatchRange::key("w/quiet").after(quiet)));
}

#[test]
fn previous_values_locks_and_new_watches_follow_a_merge() {
    let (cluster, runtime) = start(1);
    split(&cluster, 1, "k/m");
    runtime.block_on(async {
        let (client, unaware) = (connect(&cluster, 1).await, connect(&cluster, 1).await);
        let mut old = Vec::new();
        for key in ["k/a", "k/z"] {
            old.push(Some(client.put(key, "old").await.unwrap().version));
        }
        old.sort();
        let range = WatchRange::prefix("k/").with_previous();
        let mut running = watch(&client, range.clone()).await;
        // Nothing is renewed with this TTL, so only a watch can notice a change.
        let request = |name| client.lock(name).ttl(Duration::from_secs(3600));
        let taken = request("taken").acquire().await.unwrap();
        let passed = request("passed").acquire().await.unwrap();
        let waiter = tokio::spawn(request("passed").acquire());

        merge(&cluster, 1);

        let mut late = watch(&unaware, range).await;
        assert_eq!(shards_of(&late.token()), [1]);
        for key in ["k/a", "k/z"] {
            client.put(key, "new").await.unwrap();
        }
        assert_eq!(previous_values(&mut running).await, old);
        assert_eq!(previous_values(&mut late).await, old);

        client.delete("taken").await.unwrap();
        let loss = soon("the lock is lost", taken.lost()).await;
        assert!(matches!(loss, LockLoss::Removed));
        let token = passed.token();
        passed.release().await.unwrap();
        let next = soon("the waiter wakes", waiter).await.unwrap().unwrap();
        assert!(next.token() > token);
    });
}
