//! Shard sizes, used to estimate how much data a membership change copies.

use std::collections::BTreeMap;
use std::time::Duration;

use super::ClusterView;

/// Maximum time that one node may spend measuring the size of its replicas.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(2);

/// The measured sizes of some shards. Returned by [`ClusterView::measure_shards`].
#[derive(Clone, Debug, Default)]
pub struct ShardSizes {
    bytes: BTreeMap<u64, u64>,
    partial: bool,
}

impl ClusterView {
    /// Measures shards, given as pairs of a shard ID and the ID of a node that has a replica of it.
    ///
    /// Each node measures for at most two seconds. Shards of a node that does not respond are
    /// missing from the result.
    pub async fn measure_shards(&self, replicas: &[(u64, u64)]) -> ShardSizes {
        let mut by_node: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (shard, node) in replicas {
            by_node.entry(*node).or_default().push(*shard);
        }
        let mut sizes = ShardSizes::default();
        for (node, shards) in by_node {
            let Some(node) = self.nodes.get(&node) else {
                continue;
            };
            let response = self
                .connector
                .replica_sizes_at(&node.info.addr, shards, MEASURE_TIME_MAX)
                .await;
            for size in response.unwrap_or_default() {
                sizes.insert(size.shard_id, size.bytes, size.whole);
            }
        }
        sizes
    }
}

impl ShardSizes {
    fn insert(&mut self, shard: u64, bytes: u64, complete: bool) {
        self.bytes.insert(shard, bytes);
        self.partial |= !complete;
    }

    /// Returns the size of `shard` in bytes, or `None` if it was not measured.
    #[must_use]
    pub fn get(&self, shard: u64) -> Option<u64> {
        self.bytes.get(&shard).copied()
    }

    /// Returns the total size of the measured shards in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.bytes.values().sum()
    }

    /// Returns true if a node ran out of time, so that the sizes are only lower bounds.
    #[must_use]
    pub const fn is_lower_bound(&self) -> bool {
        self.partial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_measurement_makes_the_total_a_lower_bound() {
        let mut sizes = ShardSizes::default();
        sizes.insert(1, 10, true);
        assert!(!sizes.is_lower_bound());
        sizes.insert(2, 20, false);
        assert_eq!((sizes.total_bytes(), sizes.is_lower_bound()), (30, true));
        assert_eq!((sizes.get(2), sizes.get(3)), (Some(20), None));
    }
}
