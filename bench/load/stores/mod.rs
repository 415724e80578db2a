//! A [`Connection`] for each store. A read that finds nothing fails: every key that is read was
//! written, and a miss would be cheaper.

pub(crate) mod etcd;
pub(crate) mod grpc;
pub(crate) mod resp;
pub(crate) mod sdk;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use catena_bench::Connection;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::args::Args;
use crate::{Error, Result};

/// The end of every scan: the first key after those with the prefix `bench/`.
const SCAN_END: Bytes = Bytes::from_static(b"bench0");
/// Keys per request of [`fill`]. With values of 10 KiB, a request stays within etcd's limits.
const FILL_KEYS: u64 = 100;
/// Bytes of values per request of [`fill`], unless one value is larger.
const FILL_BYTES: usize = 1 << 20;
/// Attempts per request. A server that is behind with compaction may refuse writes for a while.
const FILL_ATTEMPTS: usize = 10;
const FILL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// One instance of a store's client library. Clones share its connections.
pub(crate) trait Store: Connection<Error = Error> {
    /// Connects the instance with this position in the pool.
    async fn connect(args: &Args, position: usize) -> Result<Self>;

    /// Writes keys and values in one request.
    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<()>;
}

/// Returns the instances that the clients share.
pub(crate) async fn connect<S: Store>(args: &Args) -> Result<Vec<S>> {
    let count = args.pool.unwrap_or(args.clients).min(args.clients);
    let mut pool = Vec::new();
    for position in 0..count.get() {
        pool.push(S::connect(args, position).await?);
    }
    if args.await_start {
        eprintln!("connected");
        tokio::task::spawn_blocking(|| std::io::read_to_string(std::io::stdin())).await??;
    }
    Ok(pool)
}

/// Writes the row at each position below `--keys`, in batches, which are several times faster than
/// single puts. Each instance has one batch in flight.
pub(crate) async fn fill(
    args: &Args,
    pool: &[impl Store],
    row: impl Fn(u64) -> (Bytes, Bytes),
) -> Result<Value> {
    let (count, next, row) = (args.keys.get(), &Cell::new(0), &row);
    let keys_max = FILL_KEYS.min((FILL_BYTES / row(0).1.len().max(1)).max(1) as u64);
    let writers = pool.iter().cloned().map(|mut store| async move {
        while next.get() < count {
            let end = count.min(next.get() + keys_max);
            let rows = Vec::from_iter((next.replace(end)..end).map(row));
            for attempt in 1.. {
                match store.put_many(rows.clone()).await {
                    Ok(()) => break,
                    Err(error) if attempt == FILL_ATTEMPTS => return Err(error),
                    Err(_) => tokio::time::sleep(FILL_RETRY_DELAY).await,
                }
            }
        }
        Ok(())
    });
    try_join_all(writers).await?;
    Ok(json!({ "keys": count }))
}

fn expect_rows(found: usize) -> Result<()> {
    if found == 0 {
        return Err("a key is missing: run `fill` with the same flags first".into());
    }
    Ok(())
}
