//! Locks and leader election, through the SDK and through `catena lock` and `catena elect`.

#![allow(
    clippy::unwrap_used,
    reason = "the scenarios are tests that share a cluster, so they lack `#[test]`"
)]

mod cli;
mod faults;
mod sdk;

use std::time::Duration;

use catena_client::{Client, Options, ScanRange};
use catena_testkit::eventually;

use crate::harness::Cluster;

/// A TTL with which nothing expires or is renewed during a test, so that only a watch can cause a
/// prompt reaction.
const HOUR: Duration = Duration::from_secs(3600);

fn one_node() -> Cluster {
    Cluster::start(&["--nodes", "1", "--replicas", "1"])
}

async fn connect(cluster: &Cluster, options: Options) -> Client {
    let endpoints = cluster.endpoints();
    let client = Client::connect(endpoints.split(','), options).await;
    client.expect("the cluster is up")
}

/// Waits until `count` keys begin with `prefix`.
async fn until_keys(client: &Client, prefix: &'static str, count: usize) {
    eventually(&format!("{prefix} has {count} keys"), async || {
        let page = client.scan(ScanRange::prefix(prefix)).next_page().await;
        page.is_ok_and(|rows| rows.unwrap_or_default().len() == count)
    })
    .await;
}
