//! Splits a shard where the clients are working.
//!
//! The key comes from the cluster itself: the last rows of a workload are those that it uses now.

#![allow(clippy::disallowed_methods, reason = "runtime: delays the kill")]

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, Error, Options, ScanRange};
use catena_proto::range::printable;
use catena_proto::rng::Rng;
use catena_proto::wire;

use super::chain_health::ChainHealth;
use super::executor::{MASTERS_TIMEOUT, error_text, retry};
use super::{Fault, FaultContext};
use crate::live::load::{Workload, etcd};
use crate::live::testbed::{Member, Testbed};

/// Number of a workload's last rows among which a split key is drawn: about as many as it uses at a
/// time.
const ROWS_MAX: u64 = 8;
/// Timeout of the scans that find a key.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum delay of the kill after the masters' response, in microseconds: about the time that the
/// nodes take to complete a split.
const KILL_DELAY_US_MAX: u64 = 20_000;

/// Requests a split until the masters accept it or `is_late`, and then kills the fault's victims.
pub(super) async fn begin(
    context: &FaultContext<'_>,
    fault: &Fault,
    is_late: impl Fn() -> bool,
) -> Result<(), String> {
    let mut rng = Rng::new(fault.seed);
    // Every attempt uses the same key, so that at most one takes effect.
    let key = retry(&is_late, async || draw(context, &mut rng).await).await?;
    retry(&is_late, async || request(context, &key).await).await?;
    tokio::time::sleep(Duration::from_micros(rng.below(KILL_DELAY_US_MAX))).await;
    context.lab.kill_all(&fault.victims).await;
    Ok(())
}

/// Returns a workload's split key at which no shard starts.
async fn draw(context: &FaultContext<'_>, rng: &mut Rng) -> Result<Bytes, String> {
    let health = ChainHealth::new(context.lab).await;
    let mut split_keys = split_keys(context.lab, rng).await.map_err(error_text)?;
    split_keys.retain(|key| health.chain_of(key).is_some_and(|chain| chain.start != key));
    let split_key = split_keys.get(rng.index(split_keys.len().max(1))).cloned();
    split_key.ok_or_else(|| "no workload has a key to split at".into())
}

/// Requests a split at `key`, unless a shard starts there.
pub(super) async fn request(context: &FaultContext<'_>, key: &Bytes) -> Result<(), String> {
    let health = ChainHealth::new(context.lab).await;
    let chain = health.chain_of(key).ok_or("no node reports any chain")?;
    if chain.start == key {
        return Ok(());
    }
    let request = wire::SplitShardRequest {
        shard_id: chain.shard,
        key: key.clone(),
        ..Default::default()
    };
    let masters = context.lab.masters(context.cluster);
    let split = masters.split_shard(request, MASTERS_TIMEOUT).await;
    split
        .map(drop)
        .map_err(|why| format!("at {}: {why}", printable(key)))
}

/// Returns a possible split key for each workload that has keys.
pub(super) async fn split_keys(testbed: &Testbed, rng: &mut Rng) -> Result<Vec<Bytes>, Error> {
    let nodes = testbed.members().filter(|m| matches!(m, Member::Node(_)));
    let endpoints = nodes.map(|node| testbed.address(node).grpc.to_string());
    let options = Options {
        timeout: SCAN_TIMEOUT,
        connect_timeout: SCAN_TIMEOUT,
        ..Options::default()
    };
    let builder = Client::builder(endpoints.collect::<Vec<_>>()).options(options);
    let client = builder.connector(testbed.connector()).connect().await?;
    let mut split_keys = Vec::new();
    for workload in Workload::named() {
        let range = ScanRange::prefix(workload.prefix()).keys_only().reversed();
        let mut scan = client.scan(range.limited(1 + rng.below(ROWS_MAX)));
        let mut used = None;
        while let Some(row) = scan.next().await? {
            used = Some(row.key);
        }
        split_keys.extend(used.and_then(|key| workload.split_key_near(&key)));
    }
    let revision = client.get(etcd::REVISION_ROW).await?;
    split_keys.extend(revision.map(|row| etcd::split_key_at(row.version.get(), rng)));
    Ok(split_keys)
}
