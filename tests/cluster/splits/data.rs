//! Reads and writes across splits: exactly once, with rising versions, TTLs and read-your-writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_client::{Batch, Cause, Client, Consistency, Error, ScanRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire;
use catena_testkit::wait_until;

use super::{Kv, Workers, connect, grpc, increment, open_session, spare, split, start};
use crate::harness::load::Load;

/// Concurrent counters of one client, all of which a split refuses at once.
const COUNTERS: usize = 200;
const HOUR: Duration = Duration::from_secs(3600);

/// Increments a counter for the `no`th time, and reads it back without a lease.
pub(in crate::cluster) async fn count(
    client: Client,
    key: String,
    no: i64,
    newest: Arc<AtomicU64>,
) {
    let counter = client.increment(key.clone(), 1).await.unwrap();
    assert_eq!(counter.value, no, "{key}");
    let before = newest.swap(counter.version.get(), Ordering::SeqCst);
    assert!(before < counter.version.get(), "{key}: {counter:?}");
    let level = match no % 3 {
        0 => Consistency::Seen,
        1 => Consistency::AtLeast(counter.version),
        _ => Consistency::Linearizable,
    };
    let read = client.get_with(key.clone(), level).await.unwrap();
    assert_eq!(read.unwrap().value, no.to_string(), "{key}: {level:?}");
}

/// Like [`count`], through plain gRPC without a session or any retry.
pub(in crate::cluster) async fn count_plainly(mut kv: Kv, key: String, no: i64) {
    assert_eq!(increment(&mut kv, &key, None).await.0, no, "{key}");
    let get = wire::GetRequest {
        key: key.clone().into(),
        ..Default::default()
    };
    let read = kv.get(get).await.unwrap().into_inner();
    assert_eq!(read.value, no.to_string(), "{key}");
    let scan = wire::ScanRequest {
        start_key: "plain/".into(),
        ..Default::default()
    };
    let mut pages = kv.scan(scan).await.unwrap().into_inner();
    let mut rows = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        rows.extend(page.rows.into_iter().filter(|row| row.key == key));
    }
    assert!(
        matches!(&rows[..], [row] if row.value == read.value),
        "{rows:?}"
    );
}

#[test]
#[ignore = "slow"]
fn no_request_fails_or_runs_twice_across_repeated_splits() {
    let (cluster, runtime) = start(4);
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    let client = runtime.block_on(connect(&cluster, 1));
    let mut workers = Workers::default();
    for no in 0..COUNTERS {
        let (client, key, newest) = (client.clone(), format!("n/{no:03}"), Arc::default());
        workers.spawn(&runtime, move |no| {
            count(client.clone(), key.clone(), no, Arc::clone(&newest))
        });
    }
    for node in cluster.node_ids() {
        let (kv, key) = (
            runtime.block_on(grpc(&cluster, node)),
            format!("plain/{node}"),
        );
        workers.spawn(&runtime, move |no| {
            count_plainly(kv.clone(), key.clone(), no)
        });
    }
    let splits = [
        (1, "n/100"),
        (2, "plain/3"),
        (1, "load/list"),
        (4, "load/put/1"),
        (2, "n/150"),
    ];
    for (shard, key) in splits {
        workers.wait_progress();
        split(&cluster, shard, key);
    }
    workers.wait_progress();
    load.wait_progress(5);
    workers.finish(&runtime);
    load.finish_without_unknown();
    assert_eq!(client.locate(b"n/199").map(|at| at.shard.get()), Some(6));
}

#[test]
#[ignore = "slow"]
fn sessions_ttls_and_positions_continue_in_both_halves() {
    let (cluster, runtime) = start(4);
    let mut kv = runtime.block_on(grpc(&cluster, spare(&cluster)));
    // These clients miss the split. Each finds out in another way.
    let [writer, reader, scanner, batcher, newcomer] =
        [1; 5].map(|node| runtime.block_on(connect(&cluster, node)));
    let session = runtime.block_on(async {
        for (key, ttl) in [("a/long", HOUR), ("z/long", HOUR)] {
            writer.put_with_ttl(key, "", ttl).await.unwrap();
        }
        for key in ["a/short", "z/short"] {
            let ttl = Duration::from_secs(2);
            writer.put_with_ttl(key, "", ttl).await.unwrap();
        }
        let session = open_session(&mut kv, "z/once").await;
        assert_eq!(increment(&mut kv, "z/once", session).await, (1, 1));
        session
    });
    split(&cluster, 1, "m");
    runtime.block_on(async {
        assert_eq!(increment(&mut kv, "z/once", session).await, (1, 2));
        let upper = open_session(&mut kv, "z").await;
        let request = wire::IncrementRequest {
            key: "a/once".into(),
            session: upper,
            ..Default::default()
        };
        let refused = kv.increment(request).await.unwrap_err();
        assert_eq!(Refusal::from_status(&refused).reason, Reason::Invalid);

        // The parent still shares its engine with the child, but must not respond for it.
        let stale = Consistency::Stale { lag_ms_max: None };
        let read = reader.get_with("z/long", stale).await.unwrap().unwrap();
        assert!(read.shard.get() == 2 && read.ttl.is_some(), "{read:?}");

        // The parent gets ahead, so its positions do not exist in the child.
        for _ in 0..30 {
            scanner.increment("a/n", 1).await.unwrap();
        }
        let mut scan = scanner.scan(ScanRange::all().consistency(Consistency::Seen));
        let mut keys = Vec::new();
        while let Some(row) = scan.next().await.unwrap() {
            keys.extend(row.key.ends_with(b"/long").then_some(row.shard.get()));
        }
        assert_eq!(keys, [1, 2]);

        // The child gets ahead. A batch that reads is a unary call, which the node reroutes.
        for _ in 0..60 {
            reader.increment("z/n", 1).await.unwrap();
        }
        let (written, _) = writer.replace("z/own", "new", None).await.unwrap();
        assert_eq!(written.shard.get(), 2);
        for key in ["z/own", "a/long"] {
            let read = writer.get_with(key, Consistency::Seen).await.unwrap();
            assert!(read.is_some(), "{key}");
        }

        // This client opens its first session in the parent, too late for the child to inherit it.
        let (first, _) = newcomer.replace("z/first", "", None).await.unwrap();
        assert_eq!(first.shard.get(), 2);

        // A position beyond the shard's log is one of the other half, and is satisfied.
        let foreign = Consistency::AtLeast(written.version);
        assert!(writer.get_with("a/long", foreign).await.unwrap().is_some());
        let mut scan = writer.scan(ScanRange::prefix("a/").consistency(foreign));
        assert!(scan.next().await.unwrap().is_some());
        let get = wire::GetRequest {
            key: "a/long".into(),
            stale: Some(wire::Stale {
                lag_ms_max: 0,
                seen_seq: written.version.get(),
            }),
            ..Default::default()
        };
        assert!(kv.get(get).await.unwrap().get_ref().found);

        let straddling = Batch::new().put("a/x", "").put("z/x", "");
        let refused = batcher.batch(straddling.within_one_shard()).await;
        assert!(
            matches!(refused, Err(Error::Failed(Cause::CrossShard(_)))),
            "{refused:?}"
        );
        assert_eq!(batcher.locate(b"z/x").map(|at| at.shard.get()), Some(2));
    });
    for key in ["a/short", "z/short"] {
        wait_until(&format!("{key} expires"), || {
            runtime.block_on(reader.get(key)).unwrap().is_none()
        });
    }
}
