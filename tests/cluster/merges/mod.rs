//! Merges: the operator's command, failures, and the clients, watches and backups that span one.

#![allow(
    clippy::unwrap_used,
    reason = "the scenarios are parts of tests, so they lack `#[test]`"
)]

mod backups;
mod cli;
mod clients;
mod faults;
mod released;
mod watches;

use crate::harness::Cluster;

/// Merges `shard` with its right neighbor, or the last shard with its left one, and waits until the
/// merged shard serves and can change again.
#[track_caller]
fn merge(cluster: &Cluster, shard: u64) {
    let shard = shard.to_string();
    let done = cluster.run(&["chain", "merge", &shard, "--yes", "--wait-timeout", "60s"]);
    assert_eq!(done.status, 0, "{done:?}\n{}", cluster.diagnostics());
}
