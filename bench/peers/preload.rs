//! Fills a system with keys in batches, which is several times faster than single puts.

use std::cell::Cell;
use std::time::Duration;

use catena_bench::{Content, Keys, Order, Values};
use futures::future::try_join_all;
use indicatif::{ProgressBar, ProgressFinish};

use crate::BoxError;
use crate::load::VALUE_BYTES;
use crate::systems::client::AnyClient;
use crate::systems::servers::Servers;

/// Keys per request; etcd's limit for a transaction.
const BATCH_KEYS: u64 = 128;
/// Requests in flight, enough for a server to sync several together.
const WRITERS: usize = 16;
/// Attempts per request. A server that is behind with compaction may refuse writes for a while.
const ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest wait for the compaction that follows the load.
const SETTLE_LIMIT: Duration = Duration::from_secs(30);

/// Writes every key in random order, and waits until the servers are idle. With `indexed`, Redis
/// can scan the keys.
pub(crate) async fn preload(servers: &Servers, keys: &Keys, indexed: bool) -> Result<(), BoxError> {
    let bar = ProgressBar::new(keys.count()).with_finish(ProgressFinish::AndClear);
    let (values, next) = (Values::new(Content::Random, VALUE_BYTES, 1), Cell::new(0));
    let writer = || async {
        let mut client = AnyClient::connect(servers, 1).await?;
        while next.get() < keys.count() {
            let first = next.replace(keys.count().min(next.get() + BATCH_KEYS));
            let indexes = first..next.get();
            for attempt in 1.. {
                let shuffled = (indexes.clone()).map(|at| Order::Random.index(at, keys.count()));
                let batch = shuffled.map(|index| (keys.key(index), values.of(index)));
                match client.put_many(batch.collect(), indexed).await {
                    Ok(()) => break,
                    Err(why) if attempt == ATTEMPTS => return Err(why),
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
            bar.inc(indexes.end - first);
        }
        client.close().await;
        Ok(())
    };
    let result = try_join_all((0..WRITERS).map(|_| writer())).await;
    result.map_err(|why| format!("cannot preload {}: {why}", servers.system.name()))?;
    drop(bar);
    // The first measurement would otherwise pay for writing back the page cache.
    rustix::fs::sync();
    servers.settle(SETTLE_LIMIT).await;
    Ok(())
}
