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

use crate::harness::{Cluster, WAIT_TIMEOUT};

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

async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(WAIT_TIMEOUT, work).await;
    result.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    soon(what, poll).await;
}

/// Waits until `count` keys begin with `prefix`.
async fn until_keys(client: &Client, prefix: &'static str, count: usize) {
    until(&format!("{prefix} has {count} keys"), async || {
        let page = client.scan(ScanRange::prefix(prefix)).next_page().await;
        page.is_ok_and(|rows| rows.unwrap_or_default().len() == count)
    })
    .await;
}
