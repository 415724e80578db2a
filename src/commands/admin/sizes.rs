//! How many bytes a plan would copy: the nodes that have them are asked.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::commands::admin::status::Seen;

/// How long one node reads through what it has.
const MEASURE_FOR: Duration = Duration::from_secs(2);

/// Bytes of shards; less than they hold where a node had no time for all of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sizes {
    shards: BTreeMap<u64, (u64, bool)>,
}

impl Sizes {
    /// Asks, for each shard, the member that is named with it. Who does not answer leaves its shards unknown.
    pub(crate) async fn ask(seen: &Seen, sources: &[(u64, u64)]) -> Self {
        let mut by_node: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (shard, node) in sources {
            by_node.entry(*node).or_default().push(*shard);
        }
        let mut sizes = Self::default();
        for (node, shards) in by_node {
            let Some(node) = seen.nodes.get(&node) else {
                continue;
            };
            let asked = catena_client::replica_sizes_at(&node.info.addr, shards, MEASURE_FOR);
            for size in asked.await.unwrap_or_default() {
                sizes.shards.insert(size.shard_id, (size.bytes, size.whole));
            }
        }
        sizes
    }

    /// Bytes of one shard, at least; `None` when nobody told.
    pub(crate) fn of(&self, shard: u64) -> Option<u64> {
        self.shards.get(&shard).map(|(bytes, _)| *bytes)
    }

    /// Bytes of all shards that were asked about.
    pub(crate) fn all(&self) -> u64 {
        self.shards.values().map(|(bytes, _)| bytes).sum()
    }

    /// All of it for people.
    pub(crate) fn text(&self) -> String {
        let part = self.shards.values().any(|(_, whole)| !whole);
        let least = if part { "at least " } else { "" };
        format!("{least}{}", crate::cli::output::format_bytes(self.all()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_called_one() {
        let sizes = Sizes {
            shards: [(1, (10, true)), (2, (20, false))].into(),
        };
        assert_eq!(sizes.text(), "at least 30 B");
    }
}
