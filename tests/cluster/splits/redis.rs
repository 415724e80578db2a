//! Redis clients across splits.

use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, cmd};

use super::{Workers, split, start};
use crate::harness::Cluster;

const KEYS: [&str; 4] = ["a", "h", "p", "z"];

pub(in crate::cluster) async fn connect(cluster: &Cluster, node: u64) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.resp_addr(node)));
    let client = client.unwrap();
    let config = (redis::AsyncConnectionConfig::new())
        .set_connection_timeout(Some(catena_testkit::WAIT_TIMEOUT))
        .set_response_timeout(Some(catena_testkit::WAIT_TIMEOUT));
    let connecting = client.get_multiplexed_async_connection_with_config(&config);
    connecting.await.unwrap()
}

/// Increments all counters in one pipeline, which shares commits, and reads them back.
pub(in crate::cluster) async fn count(mut redis: MultiplexedConnection, no: i64) {
    let mut pipeline = redis::pipe();
    for key in KEYS {
        pipeline.incr(key, 1);
    }
    for key in KEYS {
        pipeline.get(key);
    }
    let values: Vec<i64> = pipeline.query_async(&mut redis).await.unwrap();
    assert_eq!(values, [no; 2 * KEYS.len()]);
    let values: Vec<i64> = redis.mget(&KEYS).await.unwrap();
    assert_eq!(values, [no; KEYS.len()]);
}

#[test]
fn redis_commands_follow_splits() {
    let (cluster, runtime) = start(3);
    // Each node has its own routes. The second and third miss the splits.
    let [busy, mut watching, mut idle] =
        [1, 2, 3].map(|node| runtime.block_on(connect(&cluster, node)));
    let cursor = runtime.block_on(async {
        let () = idle.mset(&[("b", 1), ("c", 1), ("y", 1)]).await.unwrap();
        let () = cmd("WATCH")
            .arg("y")
            .query_async(&mut watching)
            .await
            .unwrap();
        let scan = cmd("SCAN")
            .arg(0)
            .arg("COUNT")
            .arg(1)
            .query_async(&mut idle)
            .await;
        let (cursor, _): (u64, Vec<String>) = scan.unwrap();
        cursor
    });
    let mut workers = Workers::default();
    workers.spawn(&runtime, move |no| count(busy.clone(), no));
    for (shard, key) in [(1, "resp/0/m"), (1, "resp/0/f")] {
        workers.wait_progress();
        split(&cluster, shard, key);
    }
    workers.wait_progress();
    workers.finish(&runtime);
    runtime.block_on(async {
        let mut transaction = redis::pipe();
        transaction.atomic().incr("y", 1);
        let done: Option<(i64,)> = transaction.query_async(&mut watching).await.unwrap();
        assert_eq!(done, Some((2,)), "a split changes no version");

        let () = idle.mset(&[("b", 2), ("y", 3)]).await.unwrap();
        let values: Vec<i64> = watching.mget(&["b", "y"]).await.unwrap();
        assert_eq!(values, [2, 3]);
        let rest = cmd("SCAN").arg(cursor).query_async(&mut idle).await;
        let (cursor, keys): (u64, Vec<String>) = rest.unwrap();
        assert_eq!((cursor, keys.concat()), (0, "chpyz".to_owned()));
        assert_eq!(watching.del::<_, i64>(&["b", "h", "y"]).await.unwrap(), 3);
    });
}
