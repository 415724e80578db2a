//! Routing lookups over the cluster config, the local replicas and routes learned from peers.
//!
//! Any of the three may be the first to know of a split. A shard's start key never changes, so a
//! key belongs to the known chain with the nearest start, or else to a chain that is not known yet.
//! Routes only choose where a request goes: each replica checks keys against its own config.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::limits;

use super::topology::{Shard, Topology};
use crate::runtime::base::clock;

/// Time for which requests wait for a split. It takes a few commits, or one lease if a member has
/// just failed.
pub(crate) const SPLIT_WAIT_MAX: Duration = limits::LEASE_MAX;

/// Chain configs that this node has heard of only from peers, as when all masters are down.
#[derive(Debug, Default)]
pub(super) struct PeerRoutes {
    /// The cluster config that lacks these chains. They are ignored once it is replaced.
    position: ConfigPosition,
    chains: BTreeMap<ShardId, ChainConfig>,
}

impl PeerRoutes {
    fn beyond(&self, config: &ClusterConfig) -> Option<&BTreeMap<ShardId, ChainConfig>> {
        (self.position == config.position && !self.chains.is_empty()).then_some(&self.chains)
    }
}

/// The start key of a shard.
type Start = (Bytes, ShardId);

/// The shards of a cluster config, sorted by start key.
#[derive(Debug)]
pub(super) struct StartIndex {
    config: Arc<ClusterConfig>,
    starts: Vec<Start>,
}

fn sorted_starts<'a>(chains: impl Iterator<Item = &'a ChainConfig>) -> Vec<Start> {
    let mut starts: Vec<_> = chains
        .map(|it| (it.range.start.clone(), it.shard))
        .collect();
    starts.sort_unstable();
    starts
}

/// Returns the nearest of the sorted `starts` at or before `range`, and those in it.
fn starts_in<'a>(starts: &'a [Start], range: &KeyRange) -> &'a [Start] {
    let after = starts.partition_point(|(start, _)| *start <= range.start);
    let inside = starts[after..].partition_point(|(start, _)| range.contains(start));
    &starts[after.saturating_sub(1)..after + inside]
}

/// The keys of a range that one chain holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subrange {
    pub(crate) chain: ChainConfig,
    pub(crate) range: KeyRange,
}

/// Returns the range that contains only `key`.
pub(crate) fn only(key: &[u8]) -> KeyRange {
    KeyRange {
        start: key.to_vec().into(),
        end: Some(key_after(key)),
    }
}

fn local_chain(shard: &Shard) -> Option<ChainConfig> {
    let replica = shard.replica.read();
    let accepted = replica.newest_config().filter(|_| !replica.is_orphan());
    replica.chain().or(accepted).cloned()
}

impl Topology {
    /// Returns the newest known config of a shard's chain.
    pub(crate) fn chain(&self, shard: ShardId) -> Option<ChainConfig> {
        let config = self.config();
        let local = self.shard(shard).and_then(|it| local_chain(&it));
        let peers = self.peer_routes.read();
        let of_peer = peers.beyond(&config).and_then(|all| all.get(&shard));
        let known = [of_peer, local.as_ref(), config.chains.get(&shard)];
        let newest = known.into_iter().flatten().max_by_key(|chain| chain.epoch);
        newest.cloned()
    }

    fn start_index(&self) -> Arc<StartIndex> {
        let config = self.config();
        let index = self.start_index.read().clone();
        let index = index.filter(|it| Arc::ptr_eq(&it.config, &config));
        index.unwrap_or_else(|| {
            let starts = sorted_starts(config.chains.values());
            let index = Arc::new(StartIndex { config, starts });
            *self.start_index.write() = Some(Arc::clone(&index));
            index
        })
    }

    /// Returns the shard that holds `key` according to the cluster config alone.
    pub(crate) fn listed_shard(&self, key: &[u8]) -> Option<ShardId> {
        let index = self.start_index();
        let after = index.starts.partition_point(|(start, _)| &start[..] <= key);
        let (_, shard) = index.starts[..after].last()?;
        let chain = index.config.chains.get(shard)?;
        chain.range.contains(key).then_some(*shard)
    }

    /// Returns the newest known config of the chain that holds `key`.
    pub(crate) fn chain_of(&self, key: &[u8]) -> Option<ChainConfig> {
        let holds = |chain: &ChainConfig| chain.range.contains(key);
        let is_current = self.peer_routes.read().beyond(&self.config()).is_none();
        let listed = self.listed_shard(key).filter(|_| is_current);
        let listed = listed.and_then(|shard| self.chain(shard));
        listed
            .filter(holds)
            .or_else(|| self.chains_in(&only(key), 1).pop().filter(holds))
    }

    /// Returns at most `count_max` chains in key order: the one with the nearest start at or before
    /// `range`, and those that start in it.
    pub(crate) fn chains_in(&self, range: &KeyRange, count_max: usize) -> Vec<ChainConfig> {
        let index = self.start_index();
        let mut starts = sorted_starts(self.unlisted(&index.config).values());
        let listed = starts_in(&index.starts, range).iter();
        // An unlisted shard may displace the first one.
        starts.extend(listed.take(count_max.saturating_add(1)).cloned());
        starts.sort();
        let shards = starts_in(&starts, range).iter().take(count_max);
        shards.filter_map(|(_, shard)| self.chain(*shard)).collect()
    }

    /// Returns the known chains that `config` does not list.
    fn unlisted(&self, config: &ClusterConfig) -> BTreeMap<ShardId, ChainConfig> {
        let of_peers = self.peer_routes.read().beyond(config).cloned();
        let mut chains = of_peers.unwrap_or_default();
        chains.retain(|shard, _| !config.chains.contains_key(shard));
        let local: Vec<_> = (self.shards.read().values())
            .filter(|shard| !config.chains.contains_key(&shard.id))
            .cloned()
            .collect();
        chains.extend((local.iter()).filter_map(|it| Some((it.id, local_chain(it)?))));
        chains
    }

    /// Divides a range among the chains that hold it, in key order.
    ///
    /// Fails if the known chains leave a gap, as on a new or emptied node: keys that the node knows
    /// nothing about must not be reported as absent.
    pub(crate) fn subranges(&self, range: &KeyRange) -> Result<Vec<Subrange>, Refusal> {
        divide(self.chains_in(range, usize::MAX), range).ok_or_else(|| {
            let why =
                "this node does not know the chains for the whole range yet; try another node";
            Refusal::new(Reason::NotReady, why)
        })
    }

    /// Returns the shard from which `shard` was split off, if any.
    pub(crate) fn parent(&self, shard: ShardId) -> Option<ShardId> {
        let config = self.config();
        if config.chains.contains_key(&shard) {
            return config.ancestors(shard).next();
        }
        // The shards between a parent and its child are younger than the child.
        let start = self.chain(shard)?.range.start;
        let unlisted = self.unlisted(&config);
        let older = (config.chains.values().chain(unlisted.values()))
            .filter(|chain| chain.shard < shard && chain.range.start < start);
        let parent = older.max_by_key(|chain| &chain.range.start);
        parent.map(|chain| chain.shard)
    }

    /// Returns `shard` and then its ancestors, the nearest first.
    pub(crate) fn lineage(&self, shard: ShardId) -> impl Iterator<Item = ShardId> {
        std::iter::successors(Some(shard), |shard| self.parent(*shard))
    }

    /// Records a peer's route if it shows a split that the cluster config lacks. Returns true if
    /// the route is new.
    pub(crate) fn learn(&self, chain: &ChainConfig) -> bool {
        let config = self.config();
        let is_split = match config.chains.get(&chain.shard) {
            Some(listed) => listed.range != chain.range,
            None => self.listed_shard(&chain.range.start).is_some(),
        };
        is_split && self.learn_newer(chain)
    }

    /// Records a peer's route if it is newer than the known one. Returns true if it is.
    pub(crate) fn learn_newer(&self, chain: &ChainConfig) -> bool {
        let config = self.config();
        let is_known = |known: ChainConfig| known.epoch >= chain.epoch;
        if self.chain(chain.shard).is_some_and(is_known) {
            return false;
        }
        let mut peers = self.peer_routes.write();
        if peers.position != config.position || peers.chains.len() >= limits::SHARDS_MAX {
            peers.position = config.position;
            peers.chains.clear();
        }
        peers.chains.insert(chain.shard, chain.clone());
        true
    }

    /// Returns true if the shard of `key` may be refusing requests because node `me` is in the
    /// middle of splitting it.
    pub(crate) fn is_splitting(&self, key: &[u8], me: NodeId) -> bool {
        let is_recent = |shard: &Shard| {
            let age = shard.created.map(|at| clock::now().since(at));
            age.is_some_and(|age| age < SPLIT_WAIT_MAX)
        };
        let is_new = |key: &[u8]| match self.chain_of(key) {
            // The parent has given the key up, and its child is not known yet.
            None => self.listed_shard(key).is_some(),
            Some(chain) => {
                chain.position(me).is_some()
                    && self.shard(chain.shard).is_none_or(|it| is_recent(&it))
                    && self.parent(chain.shard).is_some()
            }
        };
        let end = || self.chain_of(key).and_then(|chain| chain.range.end);
        is_new(key) || end().is_some_and(|end| is_new(&end))
    }

    /// Attaches a chain and its members' addresses to a refusal.
    pub(crate) fn with_chain(&self, chain: Option<ChainConfig>, refusal: Refusal) -> Refusal {
        match chain {
            Some(chain) => {
                let nodes = self.nodes_of(&chain);
                refusal.route(chain, nodes)
            }
            None => refusal,
        }
    }

    /// Attaches the newest config of a shard's chain to a refusal.
    pub(crate) fn with_route(&self, shard: ShardId, refusal: Refusal) -> Refusal {
        self.with_chain(self.chain(shard), refusal)
    }

    /// Returns the chain that was last split off from `shard`, if it is known.
    pub(crate) fn last_child(&self, shard: ShardId) -> Option<ChainConfig> {
        let next = self.chain_of(&self.chain(shard)?.range.end?)?;
        (self.parent(next.shard) == Some(shard)).then_some(next)
    }
}

/// Divides `range` among `chains`, which are sorted by start. Returns `None` if they leave a gap.
fn divide(chains: Vec<ChainConfig>, range: &KeyRange) -> Option<Vec<Subrange>> {
    let mut parts = Vec::new();
    let mut rest = Some(range.clone()).filter(|range| !range.is_empty());
    let mut chains = chains.into_iter().peekable();
    while let Some(keys) = rest {
        let chain = chains.next().filter(|it| it.range.contains(&keys.start))?;
        // An old config of a parent still includes the keys of its child.
        let before_next = KeyRange {
            start: keys.start.clone(),
            end: chains.peek().map(|next| next.range.start.clone()),
        };
        let range = keys.overlap(&chain.range)?.overlap(&before_next)?;
        let start = range.end.clone().filter(|end| keys.contains(end));
        rest = start.map(|start| KeyRange { start, ..keys });
        parts.push(Subrange { chain, range });
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use catena_proto::config::ChainPhase;
    use catena_proto::ids::{ClusterId, Epoch};

    use super::*;

    fn chain(shard: u64, epoch: u64, start: &'static str, end: &'static str) -> ChainConfig {
        ChainConfig {
            shard: ShardId::new(shard),
            epoch: Epoch::new(epoch),
            range: KeyRange {
                start: start.into(),
                end: (!end.is_empty()).then(|| end.into()),
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            members: Vec::new(),
        }
    }

    /// Returns the topology of a node whose config has two original shards, divided at `c`.
    fn topology() -> Topology {
        let mut config = ClusterConfig::empty(ClusterId::new(1));
        for chain in [chain(1, 1, "", "c"), chain(2, 1, "c", "")] {
            config.chains.insert(chain.shard, chain);
        }
        Topology::new(config, "disk")
    }

    fn shard_of(topology: &Topology, key: &str) -> Option<u64> {
        topology.chain_of(key.as_bytes()).map(|it| it.shard.get())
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
}
