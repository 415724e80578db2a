//! Routing lookups over the cluster config, the local replicas and routes learned from peers.
//!
//! Any of the three may be the first to know of a split or a merge. A shard's start key never
//! changes, so a key belongs to the known chain with the nearest start that no other supersedes, or
//! else to a chain that is not known yet. Routes only choose where a request goes: each replica
//! checks keys against its own config.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::range::is_at_or_after;
use catena_proto::{limits, refusal_marks};

use super::topology::{Shard, Topology};
use crate::runtime::base::clock;

/// Time for which requests wait for a split, a merge or another new epoch. It takes up to about ten
/// log syncs, or one lease if a member has just failed.
pub(crate) const SPLIT_WAIT_MAX: Duration = limits::LEASE_MAX.saturating_mul(2);

/// The progress of a local replica into a recent epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EpochChange {
    /// The replica is a member of that epoch, and does not serve in it yet.
    Running,
    /// It serves, or has left the chain.
    Finished,
}

/// Chain configs that this node has received only from peers, as when all masters are down.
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
pub(super) type Start = (Bytes, ShardId);

/// The shards of a cluster config, sorted by start key.
#[derive(Debug)]
pub(super) struct StartIndex {
    config: Arc<ClusterConfig>,
    pub(super) starts: Vec<Start>,
    /// The shards that merges have ended.
    pub(super) retired: Vec<Start>,
}

fn sorted_starts<'a>(chains: impl Iterator<Item = &'a ChainConfig>) -> Vec<Start> {
    let mut starts: Vec<_> = chains
        .map(|chain| (chain.range.start.clone(), chain.shard))
        .collect();
    starts.sort_unstable();
    starts
}

/// Merges two sorted lists.
fn in_order<'a>(one: &'a [Start], other: &'a [Start]) -> impl Iterator<Item = &'a Start> {
    let (mut one, mut other) = (one.iter().peekable(), other.iter().peekable());
    std::iter::from_fn(move || {
        let first = one.next_if(|start| other.peek().is_none_or(|next| start <= next));
        first.or_else(|| other.next())
    })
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
    let accepted = replica
        .newest_config()
        .filter(|_| !replica.ownership().has_ended());
    replica.chain().or(accepted).cloned()
}

impl Topology {
    /// Returns the newest known config of a shard's chain. For a shard that has ended, returns that
    /// of the shard which holds its first key now.
    pub(crate) fn chain(&self, shard: ShardId) -> Option<ChainConfig> {
        let Some(own) = self.own_chain(shard) else {
            return self.chain_of(&self.first_key(shard)?);
        };
        let holder = self.chain_of(&own.range.start);
        Some(
            holder
                .filter(|holder| holder.supersedes(&own))
                .unwrap_or(own),
        )
    }

    /// Returns the first key of a shard, even if it has ended.
    pub(crate) fn first_key(&self, shard: ShardId) -> Option<Bytes> {
        let own = self.own_chain(shard).map(|chain| chain.range.start);
        own.or_else(|| Some(self.config().retired.get(&shard)?.start.clone()))
            .or_else(|| Some(self.shard(shard)?.replica.read().data_range()?.start))
    }

    /// Returns true if `shard` has ended too long ago for the cluster to remember it.
    pub(crate) fn is_forgotten(&self, shard: ShardId) -> bool {
        let config = self.config();
        let mut listed = config.chains.keys().chain(config.retired.keys());
        shard != ShardId::ZERO
            && self.first_key(shard).is_none()
            && listed.any(|listed| *listed > shard)
    }

    /// Returns the newest config with this shard's ID, which another may have superseded.
    pub(super) fn own_chain(&self, shard: ShardId) -> Option<ChainConfig> {
        let config = self.config();
        let local = self.shard(shard).and_then(|hosted| local_chain(&hosted));
        let peers = self.peer_routes.read();
        let of_peer = peers.beyond(&config).and_then(|all| all.get(&shard));
        let known = [of_peer, local.as_ref(), config.chains.get(&shard)];
        let newest = known.into_iter().flatten().max_by_key(|chain| chain.epoch);
        newest.cloned()
    }

    pub(super) fn start_index(&self) -> Arc<StartIndex> {
        let config = self.config();
        let index = self.start_index.read().clone();
        let index = index.filter(|index| Arc::ptr_eq(&index.config, &config));
        index.unwrap_or_else(|| {
            let starts = sorted_starts(config.chains.values());
            let retired = config.retired.iter();
            let mut retired =
                Vec::from_iter(retired.map(|(id, retired)| (retired.start.clone(), *id)));
            retired.sort_unstable();
            let index = Arc::new(StartIndex {
                config,
                starts,
                retired,
            });
            *self.start_index.write() = Some(Arc::clone(&index));
            index
        })
    }

    /// Returns the shard that holds `key` according to the cluster config alone.
    pub(crate) fn listed_shard(&self, key: &[u8]) -> Option<ShardId> {
        let index = self.start_index();
        let after = index
            .starts
            .partition_point(|(start, _)| is_at_or_after(key, start));
        let (_, shard) = index.starts[..after].last()?;
        let chain = index.config.chains.get(shard)?;
        chain.range.contains(key).then_some(*shard)
    }

    /// Returns the newest known config of the chain that holds `key`.
    pub(crate) fn chain_of(&self, key: &[u8]) -> Option<ChainConfig> {
        let holds = |chain: &ChainConfig| chain.range.contains(key);
        let is_current = self.peer_routes.read().beyond(&self.config()).is_none();
        // A local replica that runs has not been superseded here, which spares the search.
        let runs = |shard: &ShardId| {
            let local = self.shard(*shard);
            local.is_some_and(|hosted| !hosted.replica.read().ownership().has_ended())
        };
        let listed = self.listed_shard(key).filter(|_| is_current);
        let listed = listed.filter(|shard| runs(shard) || !self.may_be_merged(*shard, key));
        let listed = listed.and_then(|shard| self.own_chain(shard));
        listed
            .filter(holds)
            .or_else(|| self.chains_in(&only(key), 1).pop().filter(holds))
    }

    /// Returns true if a local replica may have taken over the listed `shard`, which has `key`.
    fn may_be_merged(&self, shard: ShardId, key: &[u8]) -> bool {
        let index = self.start_index();
        let after = index
            .starts
            .partition_point(|(start, _)| is_at_or_after(key, start));
        let left = after.checked_sub(2).map(|at| index.starts[at].1);
        let left = left.and_then(|left| local_chain(&*self.shard(left)?));
        self.shard(shard).is_some() || left.is_some_and(|chain| chain.range.contains(key))
    }

    /// Returns at most `count_max` chains in key order: the one with the nearest start at or before
    /// `range`, and those that start in it.
    pub(crate) fn chains_in(&self, range: &KeyRange, count_max: usize) -> Vec<ChainConfig> {
        let index = self.start_index();
        let mut others = sorted_starts(self.unlisted(&index.config).values());
        if let Some(of_peers) = self.peer_routes.read().beyond(&index.config) {
            others.extend(sorted_starts(of_peers.values()));
            others.sort_unstable();
        }
        // The chains before the nearest one may have taken it over.
        let listed = &index.starts;
        let after = listed.partition_point(|(start, _)| *start <= range.start);
        let has_ended = |shard| {
            self.shard(shard)
                .is_some_and(|hosted| hosted.replica.read().ownership().has_ended())
        };
        let mut before = listed[..after.saturating_sub(1)].iter();
        let first = before.rposition(|(_, shard)| !has_ended(*shard));
        let starts = in_order(&listed[first.unwrap_or(0)..], &others);
        let starts = starts.take_while(|(start, _)| *start <= range.start || range.contains(start));
        let mut chains = Vec::<ChainConfig>::new();
        for chain in starts.filter_map(|(_, shard)| self.own_chain(*shard)) {
            let hides = |last: &ChainConfig| last.shard == chain.shard || last.supersedes(&chain);
            if chains.last().is_some_and(hides) {
                continue;
            }
            let start = &chain.range.start;
            chains.pop_if(|last| *start <= range.start || *start == last.range.start);
            if chains.len() == count_max {
                break;
            }
            chains.push(chain);
        }
        chains
    }

    /// Returns the known chains that `config` does not list.
    fn unlisted(&self, config: &ClusterConfig) -> BTreeMap<ShardId, ChainConfig> {
        let of_peers = self.peer_routes.read().beyond(config).cloned();
        let mut chains = of_peers.unwrap_or_default();
        chains.retain(|shard, _| !config.chains.contains_key(shard));
        let local: Vec<_> = self
            .shards
            .read()
            .values()
            .filter(|shard| !config.chains.contains_key(&shard.id))
            .cloned()
            .collect();
        chains.extend(
            local
                .iter()
                .filter_map(|hosted| Some((hosted.id, local_chain(hosted)?))),
        );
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
        if config.chains.contains_key(&shard) || config.retired.contains_key(&shard) {
            return config.ancestors(shard).next();
        }
        // The shards between a parent and its child are younger than the child, or were merged into
        // the parent before it split.
        let start = self.own_chain(shard)?.range.start;
        let unlisted = self.unlisted(&config);
        let known = config.chains.values().chain(unlisted.values());
        let older = known.filter(|chain| chain.shard < shard && chain.range.start < start);
        let nearest = older.max_by_key(|chain| &chain.range.start)?.shard;
        let holder = self.chain(nearest).map(|chain| chain.shard);
        Some(holder.filter(|holder| *holder < shard).unwrap_or(nearest))
    }

    /// Returns `shard` and then its ancestors, the nearest first.
    pub(crate) fn lineage(&self, shard: ShardId) -> impl Iterator<Item = ShardId> {
        std::iter::successors(Some(shard), |shard| self.parent(*shard))
    }

    /// Records a peer's route if it shows a split or a merge that the cluster config lacks. Returns
    /// true if the route is new.
    pub(crate) fn learn(&self, chain: &ChainConfig) -> bool {
        let config = self.config();
        let is_reshaped = match config.chains.get(&chain.shard) {
            Some(listed) => listed.range != chain.range,
            None => self.listed_shard(&chain.range.start).is_some(),
        };
        is_reshaped && self.learn_newer(chain)
    }

    /// Records a peer's route if it is newer than the known one. Returns true if it is.
    pub(crate) fn learn_newer(&self, chain: &ChainConfig) -> bool {
        let config = self.config();
        let is_known = |known: ChainConfig| known.epoch >= chain.epoch;
        if self.own_chain(chain.shard).is_some_and(is_known) || self.is_superseded(chain) {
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

    /// Returns true if `chain` is the route of a shard that this node knows to have ended.
    pub(crate) fn is_superseded(&self, chain: &ChainConfig) -> bool {
        let holder = self.chain_of(&chain.range.start);
        holder.is_some_and(|holder| holder.supersedes(chain))
    }

    /// Returns true if the local replica of `shard` may be refusing requests because of a merge.
    pub(crate) fn is_merging(&self, shard: ShardId) -> bool {
        let Some(local) = self.shard(shard) else {
            return false;
        };
        // The cluster config can bring the merged config before the replica has paused for it.
        let lacks_keys = || {
            let end = local
                .replica
                .read()
                .chain()
                .and_then(|chain| chain.range.end.clone());
            let both = self.own_chain(shard).zip(end);
            both.is_some_and(|(newest, end)| newest.range.contains(&end))
        };
        let changed = *local.pause_changed.lock();
        changed.is_some_and(|at| clock::now().since(at) < SPLIT_WAIT_MAX) || lacks_keys()
    }

    /// Returns the progress of node `me` into the newest epoch of `shard`, if that is recent.
    pub(crate) fn epoch_change(&self, shard: ShardId, me: NodeId) -> Option<EpochChange> {
        let (local, newest) = self.shard(shard).zip(self.own_chain(shard))?;
        let (replica, now) = (local.replica.read(), clock::now());
        let is_behind = replica.chain()?.epoch < newest.epoch;
        let changed = *local.epoch_changed.lock();
        if !is_behind && now.since(changed?) >= SPLIT_WAIT_MAX {
            return None;
        }
        let serves = !is_behind && replica.read_view().admit(now).is_ok();
        Some(if serves || newest.position(me).is_none() {
            EpochChange::Finished
        } else {
            EpochChange::Running
        })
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
                    && self
                        .shard(chain.shard)
                        .is_none_or(|hosted| is_recent(&hosted))
                    && self.parent(chain.shard).is_some()
            }
        };
        let end = || self.chain_of(key).and_then(|chain| chain.range.end);
        is_new(key) || end().is_some_and(|end| is_new(&end))
    }

    /// Attaches a chain and its members' addresses to a refusal, and marks one that a merge of that
    /// chain may have caused.
    pub(crate) fn with_chain(&self, chain: Option<ChainConfig>, mut refusal: Refusal) -> Refusal {
        let Some(chain) = chain else {
            return refusal;
        };
        if matches!(refusal.reason, Reason::WrongChain | Reason::NotReady)
            && self.is_merging(chain.shard)
        {
            refusal = refusal_marks::mark_merging(refusal);
        }
        let nodes = self.nodes_of(&chain);
        refusal.route(chain, nodes)
    }

    /// Attaches the newest config of a shard's chain to a refusal.
    pub(crate) fn with_route(&self, shard: ShardId, refusal: Refusal) -> Refusal {
        self.with_chain(self.chain(shard), refusal)
    }

    /// Returns the chain after `shard`, if that was split off from it or from a shard that it has
    /// taken over.
    pub(crate) fn last_child(&self, shard: ShardId) -> Option<ChainConfig> {
        let next = self.chain_of(&self.chain(shard)?.range.end?)?;
        let parent = self.chain(self.parent(next.shard)?);
        parent
            .is_none_or(|parent| parent.shard == shard)
            .then_some(next)
    }
}

/// Divides `range` among `chains`, which are sorted by start. Returns `None` if they leave a gap.
fn divide(chains: Vec<ChainConfig>, range: &KeyRange) -> Option<Vec<Subrange>> {
    let mut parts = Vec::new();
    let mut rest = Some(range.clone()).filter(|range| !range.is_empty());
    let mut chains = chains.into_iter().peekable();
    while let Some(keys) = rest {
        let chain = chains
            .next()
            .filter(|chain| chain.range.contains(&keys.start))?;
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
pub(super) mod tests;
