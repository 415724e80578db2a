//! The initial cluster config: the assignment of key ranges to nodes in a new cluster.
//!
//! This module is pure; the caller chooses IDs and addresses. The result is an ordinary
//! [`ClusterConfig`], so nodes accept it like any later change and need no special case for their
//! first start.
//!
//! A shard starts in a `creating` epoch, in which it serves no requests (rule C4). Only in that
//! epoch may a replica be both in sync and empty. [`serving_config`] leaves it, once every member
//! has reported in sync.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{
    ChainConfig, ChainPhase, ClusterConfig, ConfigError, ConfigPosition, KeyRange, Member,
    NodeInfo, Settings,
};
use catena_proto::ids::{ClusterId, ConfigVersion, Epoch, Generation, Seq, ShardId};
use catena_proto::limits;

/// The maximum number of shards for [`even_split_keys`], whose boundaries have four hex digits.
pub const EVEN_SHARDS_MAX: usize = 1 << 16;

/// The epoch in which every chain of a new cluster is created (rule C4).
const FIRST_EPOCH: Epoch = Epoch::ZERO.next();

/// The layout of a new cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The cluster ID, chosen at random by the caller.
    pub cluster: ClusterId,
    /// All nodes, with their disk IDs and addresses. Their order determines the head of each chain.
    pub nodes: Vec<NodeInfo>,
    /// The shard boundaries: ascending and non-empty. `n` keys make `n + 1` shards.
    pub split_keys: Vec<Bytes>,
    /// The number of members per chain; at most the number of nodes.
    pub replicas: usize,
    /// The initial settings.
    pub settings: Settings,
}

/// The reason why a [`Plan`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The number of replicas is zero, or exceeds the number of nodes or the chain length limit.
    #[error(
        "cannot place {replicas} replicas on {nodes} nodes: each replica needs its own node; \
         choose 1 to {most}"
    )]
    Replicas {
        /// The requested number of replicas.
        replicas: usize,
        /// The number of nodes.
        nodes: usize,
        /// The largest possible number of replicas.
        most: usize,
    },
    /// Two nodes have the same ID.
    #[error("node {0} is listed twice: give each node its own id")]
    NodeTwice(catena_proto::ids::NodeId),
    /// A split key is empty, or not greater than the previous one.
    #[error(
        "split key {at} is empty or not greater than the previous one: list the keys in \
         ascending order, without duplicates"
    )]
    SplitKeys {
        /// The position of the key in the list, starting at 1.
        at: usize,
    },
    /// The number of shards is zero or exceeds [`EVEN_SHARDS_MAX`].
    #[error("cannot split the key space evenly into {0} shards: choose 1 to {EVEN_SHARDS_MAX}")]
    EvenShards(usize),
    /// The resulting config exceeds a limit.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// Returns the split keys that divide hex-prefixed keys into `shards` equal ranges.
///
/// Each key has at most four lowercase hex digits: 2 shards give `8`, and 3 give `5555` and `aaaa`.
///
/// # Errors
/// [`BootstrapError::EvenShards`] if `shards` is 0 or exceeds [`EVEN_SHARDS_MAX`].
pub fn even_split_keys(shards: usize) -> Result<Vec<Bytes>, BootstrapError> {
    if shards == 0 || shards > EVEN_SHARDS_MAX {
        return Err(BootstrapError::EvenShards(shards));
    }
    Ok((1..shards)
        .map(|i| {
            let digits = format!("{:04x}", i * EVEN_SHARDS_MAX / shards);
            // For hex keys, trailing zeros do not change the boundary.
            Bytes::from(digits.trim_end_matches('0').to_owned())
        })
        .collect())
}

/// Returns the initial config of a new cluster: version 1, with every chain `creating` in epoch 1.
///
/// Nodes form a ring that alternates between zones. Chain `i` starts at node `i` of the ring and
/// takes the following nodes. A node whose zone is already in the chain is skipped while other
/// nodes remain. Old logs are replayed with this layout, and new clusters get [`grouped_config`].
///
/// # Errors
/// [`BootstrapError`] names the invalid part of the plan.
pub fn initial_config(plan: Plan) -> Result<ClusterConfig, BootstrapError> {
    config_with_stride(plan, 1)
}

/// Returns an [`initial_config`] whose chains have few sets of members, and one order for each set,
/// so that they share their frames and fsyncs.
///
/// # Errors
/// [`BootstrapError`] names the invalid part of the plan.
pub fn grouped_config(plan: Plan) -> Result<ClusterConfig, BootstrapError> {
    let stride = widest_stride(&ring(&plan.nodes), plan.replicas);
    let mut config = config_with_stride(plan, stride)?;
    let mut orders = BTreeMap::new();
    for mut chain in Vec::from_iter(config.chains.values().cloned()) {
        let set = BTreeSet::from_iter(chain.members.iter().map(|member| member.node));
        chain.members = orders.entry(set).or_insert(chain.members).clone();
        config.chains.insert(chain.shard, chain);
    }
    Ok(config)
}

/// Returns the largest distance on the ring between the heads of consecutive chains at which all
/// nodes are in equally many chains, or else 1. Six nodes thus form two sets of three instead of six.
fn widest_stride(ring: &[&NodeInfo], replicas: usize) -> usize {
    let is_even = |stride: &usize| {
        let mut counts: BTreeMap<_, usize> = ring.iter().map(|info| (info.node, 0)).collect();
        let heads = (0..ring.len()).step_by(*stride);
        for info in heads.flat_map(|at| spread_over_zones(ring, at, replicas)) {
            *counts.entry(info.node).or_default() += 1;
        }
        ring.len().is_multiple_of(*stride) && counts.values().min() == counts.values().max()
    };
    (2..=replicas.min(ring.len())).rfind(is_even).unwrap_or(1)
}

/// Returns the initial config in which chain `i` starts at node `i * stride` of the ring.
fn config_with_stride(plan: Plan, stride: usize) -> Result<ClusterConfig, BootstrapError> {
    let most = plan.nodes.len().min(limits::CHAIN_MEMBERS_MAX);
    if plan.replicas == 0 || plan.replicas > most {
        return Err(BootstrapError::Replicas {
            replicas: plan.replicas,
            nodes: plan.nodes.len(),
            most,
        });
    }
    let mut config = ClusterConfig::empty(plan.cluster);
    config.position = ConfigPosition {
        generation: Generation::ZERO.next(),
        version: ConfigVersion::ZERO.next(),
    };
    config.settings = plan.settings;

    let ring = ring(&plan.nodes);
    let mut shard = ShardId::ZERO;
    for (at, range) in ranges(&plan.split_keys)?.into_iter().enumerate() {
        shard = shard.next();
        let members = spread_over_zones(&ring, at * stride, plan.replicas)
            .into_iter()
            .map(|info| Member {
                node: info.node,
                disk: info.disk,
                joined_epoch: FIRST_EPOCH,
            })
            .collect();
        let chain = ChainConfig {
            shard,
            epoch: FIRST_EPOCH,
            range,
            phase: ChainPhase::Creating,
            recovered: Epoch::ZERO,
            version_target: Seq::ZERO,
            members,
        };
        config.chains.insert(shard, chain);
    }
    for info in plan.nodes {
        if let Some(twice) = config.nodes.insert(info.node, info) {
            return Err(BootstrapError::NodeTwice(twice.node));
        }
    }
    config.check()?;
    Ok(config)
}

/// Orders the nodes so that neighbors are in different zones where possible: the first node of each
/// zone, then the second of each, and so on. A node without a zone counts as its own zone.
fn ring(nodes: &[NodeInfo]) -> Vec<&NodeInfo> {
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    let ranked = nodes.iter().map(|info| {
        let rank = match info.zone.as_str() {
            "" => 0,
            zone => {
                let rank = seen.entry(zone).or_default();
                *rank += 1;
                *rank - 1
            }
        };
        (rank, info)
    });
    let mut ranked: Vec<(usize, &NodeInfo)> = ranked.collect();
    // The sort is stable, so nodes of equal rank keep the order of the plan.
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, info)| info).collect()
}

/// Picks `count` nodes from the ring, head first, starting at `at` and preferring distinct zones.
fn spread_over_zones<'a>(ring: &[&'a NodeInfo], at: usize, count: usize) -> Vec<&'a NodeInfo> {
    let round = || (0..ring.len()).map(|offset| ring[(at + offset) % ring.len()]);
    let mut chosen: Vec<&NodeInfo> = Vec::with_capacity(count);
    for info in round() {
        if chosen.len() == count {
            return chosen;
        }
        let shared = |other: &&NodeInfo| !info.zone.is_empty() && other.zone == info.zone;
        if !chosen.iter().any(shared) {
            chosen.push(info);
        }
    }
    for info in round() {
        // With fewer zones than replicas, a shared zone is better than a missing copy.
        if chosen.len() < count && !chosen.iter().any(|other| other.node == info.node) {
            chosen.push(info);
        }
    }
    chosen
}

/// Returns the config in which every `creating` chain serves, one epoch later. Use it once all
/// members have reported in sync. Returns `None` if no chain is being created.
#[must_use]
pub fn serving_config(config: &ClusterConfig) -> Option<ClusterConfig> {
    let mut next = config.clone();
    let mut changed = false;
    for next_serving_epoch in config.chains.values().filter_map(next_serving_epoch) {
        next.chains
            .insert(next_serving_epoch.shard, next_serving_epoch);
        changed = true;
    }
    next.position.version = next.position.version.next();
    changed.then_some(next)
}

/// Returns the serving epoch that follows a `creating` one (rule C4), or `None` if the chain
/// already serves.
pub(crate) fn next_serving_epoch(chain: &ChainConfig) -> Option<ChainConfig> {
    (chain.phase == ChainPhase::Creating).then(|| ChainConfig {
        epoch: chain.epoch.next(),
        phase: ChainPhase::Serving,
        ..chain.clone()
    })
}

/// Returns the key ranges between the split keys, in order.
pub(crate) fn ranges(split_keys: &[Bytes]) -> Result<Vec<KeyRange>, BootstrapError> {
    let mut ranges = Vec::with_capacity(split_keys.len() + 1);
    let mut start = Bytes::new();
    for (at, key) in split_keys.iter().enumerate() {
        if *key <= start {
            return Err(BootstrapError::SplitKeys { at: at + 1 });
        }
        ranges.push(KeyRange {
            start: start.clone(),
            end: Some(key.clone()),
        });
        start = key.clone();
    }
    ranges.push(KeyRange { start, end: None });
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{DiskId, NodeId};
    use proptest::prelude::*;

    use super::*;

    fn node(id: u64) -> NodeInfo {
        NodeInfo {
            node: NodeId::new(id),
            disk: DiskId::new(u128::from(id) + 1_000),
            addr: format!("127.0.0.1:{}", 7_000 + id),
            http: String::new(),
            zone: String::new(),
        }
    }

    fn plan(nodes: u64, shards: usize, replicas: usize) -> Plan {
        Plan {
            cluster: ClusterId::new(7),
            nodes: (1..=nodes).map(node).collect(),
            split_keys: even_split_keys(shards).expect("a valid count"),
            replicas,
            settings: Settings::default(),
        }
    }

    #[test]
    fn heads_rotate_over_the_nodes() {
        let config = initial_config(plan(3, 3, 3)).expect("a valid plan");
        let heads: Vec<u64> = config
            .chains
            .values()
            .filter_map(|c| c.head().map(|m| m.node.get()))
            .collect();
        assert_eq!(heads, [1, 2, 3]);
        let orders: Vec<u64> = config.chains[&ShardId::new(2)]
            .members
            .iter()
            .map(|m| m.node.get())
            .collect();
        assert_eq!(orders, [2, 3, 1]);
    }

    #[test]
    fn grouped_chains_have_few_sets_with_one_order_each_and_leave_no_node_out() {
        for (zones, replicas, wanted) in [
            ("---", 3, "123"),
            ("----", 3, "123 234 341 412"),
            ("----", 2, "12 34"),
            ("------", 3, "123 456"),
            ("------", 4, "1234 3456 5612"),
            ("aabbcc", 3, "135 246"),
            // Two sets would have only two of the nodes in zone a.
            ("aaaabc", 3, "156 356 456 562"),
        ] {
            let mut plan = plan(zones.len() as u64, 12, replicas);
            for (info, zone) in plan.nodes.iter_mut().zip(zones.chars()) {
                info.zone = zone.to_string().replace('-', "");
            }
            let config = grouped_config(plan).expect("a valid plan");
            let order = |c: &ChainConfig| c.members.iter().map(|m| m.node.to_string()).collect();
            let orders: BTreeSet<String> = config.chains.values().map(order).collect();
            assert_eq!(Vec::from_iter(orders).join(" "), wanted, "{zones}");
        }
    }

    /// Returns the members of each chain, for nodes 1, 2, ... in the given zones.
    fn chains(zones: &[&str], shards: usize, replicas: usize) -> Vec<Vec<u64>> {
        let mut plan = plan(zones.len() as u64, shards, replicas);
        for (info, zone) in plan.nodes.iter_mut().zip(zones) {
            info.zone = (*zone).to_owned();
        }
        let config = initial_config(plan).expect("a valid plan");
        let members = |c: &ChainConfig| c.members.iter().map(|m| m.node.get()).collect();
        config.chains.values().map(members).collect()
    }

    #[test]
    fn members_are_in_different_zones_while_there_are_enough() {
        let even = chains(&["a", "a", "b", "b", "c", "c"], 6, 3);
        assert_eq!(even[..2], [[1, 3, 5], [3, 5, 2]]);
        for node in 1..=6 {
            let carried = even.iter().filter(|chain| chain.contains(&node)).count();
            assert_eq!(carried, 3, "every node is in as many chains: {even:?}");
        }
        // A node that is alone in its zone is in every chain. With two zones for three members, one
        // zone is shared.
        for chain in chains(&["a", "a", "a", "b", "c"], 5, 3) {
            assert!(chain.contains(&4) && chain.contains(&5), "{chain:?}");
        }
        for chain in chains(&["a", "a", "b"], 3, 3) {
            assert_eq!(chain.len(), 3);
        }
    }

    #[test]
    fn a_new_cluster_serves_nothing_until_the_next_epoch() {
        let first = initial_config(plan(3, 2, 2)).expect("a valid plan");
        assert_eq!(first.position.version, ConfigVersion::new(1));
        for chain in first.chains.values() {
            assert_eq!(
                (chain.epoch, chain.phase),
                (Epoch::new(1), ChainPhase::Creating)
            );
        }
        let second = serving_config(&first).expect("chains are being created");
        assert_eq!(second.position.version, ConfigVersion::new(2));
        for (shard, chain) in &second.chains {
            assert_eq!(
                (chain.epoch, chain.phase),
                (Epoch::new(2), ChainPhase::Serving)
            );
            // The membership periods are unchanged, so `synced_for` (rule S1) still applies.
            assert_eq!(chain.members, first.chains[shard].members);
        }
        assert_eq!(serving_config(&second), None);
    }

    #[test]
    fn even_boundaries_are_short_hex_prefixes() {
        let text = |shards| -> Vec<String> {
            even_split_keys(shards)
                .expect("a valid count")
                .iter()
                .map(|k| String::from_utf8_lossy(k).into_owned())
                .collect()
        };
        assert_eq!(text(1), Vec::<String>::new());
        assert_eq!(text(2), ["8"]);
        assert_eq!(text(3), ["5555", "aaaa"]);
        assert_eq!(text(16)[14], "f");
        assert_eq!(even_split_keys(0), Err(BootstrapError::EvenShards(0)));
    }

    #[test]
    fn an_invalid_plan_is_refused() {
        assert!(matches!(
            initial_config(plan(2, 1, 3)),
            Err(BootstrapError::Replicas { most: 2, .. })
        ));
        assert!(matches!(
            initial_config(plan(2, 1, 0)),
            Err(BootstrapError::Replicas { .. })
        ));
        let mut twice = plan(2, 1, 2);
        twice.nodes[1].node = NodeId::new(1);
        assert_eq!(
            initial_config(twice),
            Err(BootstrapError::NodeTwice(NodeId::new(1)))
        );
        let mut falling = plan(2, 1, 2);
        falling.split_keys = vec![Bytes::from("b"), Bytes::from("a")];
        assert_eq!(
            initial_config(falling),
            Err(BootstrapError::SplitKeys { at: 2 })
        );
        let mut empty = plan(2, 1, 2);
        empty.split_keys = vec![Bytes::new()];
        assert_eq!(
            initial_config(empty),
            Err(BootstrapError::SplitKeys { at: 1 })
        );
    }

    proptest! {
        #[test]
        fn every_key_has_exactly_one_chain(
            nodes in 1u64..6,
            shards in 1usize..40,
            replicas in 1usize..6,
            key in proptest::collection::vec(any::<u8>(), 0..6),
        ) {
            let replicas = replicas.min(usize::try_from(nodes).expect("small"));
            let config = initial_config(plan(nodes, shards, replicas)).expect("a valid plan");
            let holders = config.chains.values().filter(|c| c.range.contains(&key)).count();
            prop_assert_eq!(holders, 1);
            prop_assert_eq!(config.chains.len(), shards);
            for chain in config.chains.values() {
                prop_assert_eq!(chain.members.len(), replicas);
            }
        }
    }
}
