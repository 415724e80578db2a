//! Tests of the lookups across splits and merges.

use catena_proto::config::ChainPhase;
use catena_proto::ids::{ClusterId, ConfigVersion, Epoch};
use catena_proto::merge::RetiredShard;

use super::*;

pub(in crate::runtime::state) fn chain(
    shard: u64,
    epoch: u64,
    start: &'static str,
    end: &'static str,
) -> ChainConfig {
    ChainConfig {
        shard: ShardId::new(shard),
        epoch: Epoch::new(epoch),
        range: KeyRange {
            start: start.into(),
            end: (!end.is_empty()).then(|| end.into()),
        },
        phase: ChainPhase::Serving,
        recovered: Epoch::ZERO,
        version_target: Default::default(),
        members: Vec::new(),
    }
}

/// Returns the topology of a node whose config has two original shards, divided at `c`.
pub(in crate::runtime::state) fn topology() -> Topology {
    let mut config = ClusterConfig::empty(ClusterId::new(1));
    for chain in [chain(1, 1, "", "c"), chain(2, 1, "c", "")] {
        config.chains.insert(chain.shard, chain);
    }
    Topology::new(config, "disk")
}

fn shard_of(topology: &Topology, key: &str) -> Option<u64> {
    topology
        .chain_of(key.as_bytes())
        .map(|chain| chain.shard.get())
}

#[test]
fn a_child_takes_its_keys_from_an_old_config_of_its_parent() {
    let topology = topology();
    assert!(!topology.learn(&chain(2, 5, "c", "")), "this is no split");
    assert!(topology.learn(&chain(4, 3, "m", "t")));
    assert!(!topology.learn(&chain(4, 3, "m", "t")));
    let shards = ["d", "m", "t"].map(|key| shard_of(&topology, key));
    assert_eq!(shards, [Some(2), Some(4), None]);
    assert!(topology.subranges(&KeyRange::all()).is_err());

    assert!(topology.learn(&chain(3, 2, "t", "")));
    let parts = topology.subranges(&chain(0, 0, "b", "x").range);
    let parts = parts.expect("there is no gap");
    let ranges: Vec<_> = parts.into_iter().map(|part| part.range).collect();
    let expected = [("b", "c"), ("c", "m"), ("m", "t"), ("t", "x")];
    assert_eq!(ranges, expected.map(|(a, z)| chain(0, 0, a, z).range));
}

#[test]
fn the_parent_of_an_unlisted_shard_is_the_nearest_older_one_before_it() {
    let topology = topology();
    for child in [(3, "t", "w"), (4, "m", "t"), (5, "w", "")] {
        topology.learn(&chain(child.0, 2, child.1, child.2));
    }
    let lineage = |shard| {
        let shards = topology.lineage(ShardId::new(shard));
        shards.map(ShardId::get).collect::<Vec<_>>()
    };
    assert_eq!(lineage(5), [5, 3, 2]);
    assert_eq!(lineage(4), [4, 2]);
    assert_eq!(lineage(2), [2]);
}

/// Returns a topology with these chains, and with retired shards that have these first keys.
pub(in crate::runtime::state) fn after_merges(
    chains: &[ChainConfig],
    retired: &[(u64, &'static str)],
) -> Topology {
    let mut config = ClusterConfig::empty(ClusterId::new(1));
    for chain in chains {
        config.chains.insert(chain.shard, chain.clone());
    }
    for (shard, start) in retired {
        let retired = RetiredShard {
            start: (*start).into(),
            into: chains[0].shard,
            recovered: Epoch::ZERO,
            version: ConfigVersion::ZERO,
        };
        config.retired.insert(ShardId::new(*shard), retired);
    }
    Topology::new(config, "disk")
}

fn shards_in(topology: &Topology, start: &'static str, count_max: usize) -> Vec<u64> {
    let chains = topology.chains_in(&chain(0, 0, start, "").range, count_max);
    chains.iter().map(|chain| chain.shard.get()).collect()
}

#[test]
fn a_merged_config_from_a_peer_replaces_the_listed_shards_that_it_supersedes() {
    let listed = [(5, "", "c"), (2, "c", "f"), (3, "f", "m"), (4, "m", "")];
    let topology = after_merges(&listed.map(|(id, a, z)| chain(id, 1, a, z)), &[]);
    let merged = chain(5, 20, "", "m");
    assert!(topology.learn(&merged));
    assert_eq!(shard_of(&topology, "g"), Some(5));
    assert_eq!(topology.chain(ShardId::new(3)), Some(merged));
    assert_eq!(shards_in(&topology, "g", 9), [5, 4]);
    assert_eq!(shards_in(&topology, "", 2), [5, 4]);
    assert!(
        !topology.learn_newer(&chain(3, 2, "f", "m")),
        "it has ended"
    );

    // The next split begins at the key of a shard that has ended.
    assert!(topology.learn(&chain(6, 21, "c", "m")));
    assert_eq!(shards_in(&topology, "", 9), [5, 6, 4]);
    assert_eq!(shards_in(&topology, "g", 1), [6]);
    assert_eq!(topology.parent(ShardId::new(6)), Some(ShardId::new(5)));
}

#[test]
fn a_retired_shard_leads_to_the_holder_of_its_first_key_until_it_is_forgotten() {
    let chains = [chain(1, 30, "", "g"), chain(6, 30, "g", "")];
    let topology = after_merges(&chains, &[(3, "m")]);
    assert_eq!(topology.chain(ShardId::new(3)).as_ref(), Some(&chains[1]));
    assert!(!topology.learn(&chain(3, 4, "m", "")), "from an old record");
    let is_forgotten = [2, 3, 6, 7].map(|shard| topology.is_forgotten(ShardId::new(shard)));
    assert_eq!(is_forgotten, [true, false, false, false]);
}
