//! Request routing: cluster discovery, the cached topology, route refresh and load balancing.
//!
//! The rules for accepting a route are in [`crate::plan::routes`]. This module adds connections and
//! background tasks to them; it does not decide whether a request is retried.

pub(crate) mod balancer;
pub(crate) mod discovery;
mod late;
pub(crate) mod merge_timeout;
pub(crate) mod refresh;
pub(crate) mod topology;

/// Returns the number of splits and merges that `client` has noticed, or more. Versions from before
/// and after a merge are not ordered by time, even if one shard has returned both.
#[must_use]
pub fn range_changes(client: &crate::Client) -> u64 {
    client.shared().topology.range_changes()
}
