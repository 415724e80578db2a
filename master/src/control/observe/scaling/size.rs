//! The size above which a shard is too large.
//!
//! Every active shard adds to the cost of a round of replication, so a node should have no more
//! shards than placement needs to balance it. Unless an operator has fixed the size, it therefore
//! follows the data.

use crate::control::observe::Observed;
use crate::state::MasterState;

/// The number of shards of the largest size that make up a node's data. One of them is then about
/// the difference between nodes that placement tolerates.
const SHARDS_PER_NODE: f64 = 8.0;

/// Returns the size above which a shard is too large now.
pub(crate) fn shard_bytes_max(desired: &MasterState, observed: &Observed) -> u64 {
    let (least, most) = desired.scaling().shard_bytes_bounds().into_inner();
    let Some(config) = desired.config().filter(|_| least < most) else {
        return least;
    };
    // A new leader learns the sizes one by one. Their sum would be too low, and split needlessly.
    let shard_bytes = observed.load_history().mean_bytes();
    let replicas = config.chains.len() * desired.replicas_wanted();
    let nodes = config.nodes.keys();
    let staying = nodes.filter(|node| !desired.is_draining(**node)).count();
    let node_bytes = shard_bytes * replicas as f64 / staying.max(1) as f64;
    ((node_bytes / SHARDS_PER_NODE) as u64).clamp(least, most)
}
