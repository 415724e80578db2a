//! Several shards in one simulation. A node's replicas share its disk, its process and its link to
//! each peer.
//!
//! One shard is *selected* at a time. The replicas, configs and oracle in [`World`] are those of
//! that shard, and the state of the others is stored here. Code that handles one shard therefore
//! works for each of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange, Member};
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

use super::reads::Admitted;
use super::world::{Node, World};
use crate::replica::{Input, Replica, Timer};
use crate::sim::checks::oracle::Oracle;
use crate::sim::disk::replica::Disk;

/// The first shard, and the only one unless a script splits the key space.
pub(in crate::sim) const FIRST: ShardId = ShardId::new(1);

/// The state of a shard that is not selected.
#[derive(Debug, Default)]
pub(in crate::sim) struct InactiveShard {
    range: Option<KeyRange>,
    oracle: Oracle,
    chain: Option<ChainConfig>,
    configs: Vec<ChainConfig>,
    synced_members: BTreeSet<Member>,
    invalid_step: Option<&'static str>,
    nodes: BTreeMap<u64, NodeShard>,
}

/// A node's state for one shard.
#[derive(Debug, Default)]
struct NodeShard {
    replica: Option<Replica>,
    disk: Disk,
    timers: BTreeMap<Timer, Mono>,
    admitted: Option<Admitted>,
}

impl NodeShard {
    const fn swap_with(&mut self, node: &mut Node) {
        std::mem::swap(&mut self.replica, &mut node.replica);
        std::mem::swap(&mut self.disk, &mut node.disk);
        // The rows belong to the node, so they stay with the selected shard.
        self.disk.swap_rows(&mut node.disk);
        std::mem::swap(&mut self.timers, &mut node.timers);
        std::mem::swap(&mut self.admitted, &mut node.admitted);
    }
}

impl InactiveShard {
    fn swap_with(&mut self, world: &mut World) {
        std::mem::swap(&mut self.range, &mut world.range);
        std::mem::swap(&mut self.oracle, &mut world.oracle);
        // What clients have seen of a key holds in whichever shard serves it.
        std::mem::swap(
            &mut self.oracle.acknowledged,
            &mut world.oracle.acknowledged,
        );
        std::mem::swap(&mut self.chain, &mut world.chain);
        std::mem::swap(&mut self.configs, &mut world.configs);
        std::mem::swap(&mut self.synced_members, &mut world.synced_members);
        std::mem::swap(&mut self.invalid_step, &mut world.invalid_step);
        for (n, node) in &mut world.nodes {
            self.nodes.entry(*n).or_default().swap_with(node);
        }
    }
}

impl World {
    /// Splits the key space at these keys. Must be the first command.
    pub(in crate::sim) fn split(&mut self, keys: &[&str]) {
        let mut start = Bytes::new();
        let ends = keys.iter().map(|key| Some(Bytes::from((*key).to_owned())));
        for (shard, end) in (FIRST.get()..).zip(ends.chain([None])) {
            let next = end.clone().unwrap_or_default();
            let range = KeyRange {
                start: std::mem::replace(&mut start, next),
                end,
            };
            self.within(ShardId::new(shard), |world| world.range = Some(range));
        }
    }

    /// Returns the key range of the selected shard.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        self.range.clone().unwrap_or_else(KeyRange::all)
    }

    /// Returns the first key of each shard except the first.
    #[must_use]
    pub fn split_keys(&self) -> Vec<Bytes> {
        let shards = self.shards().into_iter().skip(1);
        let starts = shards.filter_map(|shard| Some(self.range_of(shard)?.start.clone()));
        starts.collect()
    }

    fn range_of(&self, shard: ShardId) -> Option<&KeyRange> {
        match self.inactive.get(&shard) {
            Some(inactive) => inactive.range.as_ref(),
            None => self.range.as_ref(),
        }
    }

    /// Returns the selected shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.selected.unwrap_or(FIRST)
    }

    /// Returns all shards, in order.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = self.inactive.keys().copied().collect();
        shards.push(self.shard());
        shards.sort_unstable();
        shards
    }

    /// Returns the shard that holds a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        let range = |shard: &ShardId| self.range_of(*shard);
        let holds = |shard: &ShardId| range(shard).is_none_or(|range| range.contains(key));
        let shards = self.shards();
        shards.into_iter().find(holds).unwrap_or(FIRST)
    }

    /// Returns the newest config of a shard.
    #[must_use]
    pub fn chain_of(&self, shard: ShardId) -> Option<&ChainConfig> {
        match self.inactive.get(&shard) {
            Some(inactive) => inactive.chain.as_ref(),
            None => self.chain.as_ref().filter(|chain| chain.shard == shard),
        }
    }

    /// Returns a node's replicas by shard; none while the node is down.
    #[must_use]
    pub fn replicas(&self, n: u64) -> BTreeMap<ShardId, &Replica> {
        let here = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        let inactive = self.inactive.iter().filter_map(|(shard, inactive)| {
            let replica = inactive.nodes.get(&n)?.replica.as_ref();
            Some((*shard, replica?))
        });
        let here = here.map(|replica| (self.shard(), replica));
        inactive.chain(here).collect()
    }

    /// Returns the number of configs created for all shards.
    #[must_use]
    pub fn config_count(&self) -> u64 {
        let inactive = self
            .inactive
            .values()
            .map(|inactive| inactive.configs.len());
        (self.configs.len() + inactive.sum::<usize>()) as u64
    }

    /// Returns the shards in which a node has an admitted read that has not responded.
    #[must_use]
    pub fn shards_with_pending_read(&self, n: u64) -> Vec<ShardId> {
        let here = self.nodes.get(&n).is_some_and(|n| n.admitted.is_some());
        let inactive = self.inactive.iter().filter(|(_, inactive)| {
            let node_shard = inactive.nodes.get(&n);
            node_shard.is_some_and(|node_shard| node_shard.admitted.is_some())
        });
        let inactive = inactive.map(|(shard, _)| *shard);
        here.then(|| self.shard())
            .into_iter()
            .chain(inactive)
            .collect()
    }

    /// Iterates over a node's disk contents for each shard.
    pub(in crate::sim) fn disks(&self, n: u64) -> impl Iterator<Item = &Disk> {
        let here = self.nodes.get(&n).map(|node| &node.disk);
        let inactive = self.inactive.values();
        let inactive = inactive.filter_map(move |inactive| Some(&inactive.nodes.get(&n)?.disk));
        here.into_iter().chain(inactive)
    }

    /// Returns a node's disk contents for a shard. Only those of the selected one have the rows.
    pub(in crate::sim) fn disk_in(&self, shard: ShardId, n: u64) -> Option<&Disk> {
        if shard == self.shard() {
            Some(&self.nodes.get(&n)?.disk)
        } else {
            Some(&self.inactive.get(&shard)?.nodes.get(&n)?.disk)
        }
    }

    /// Returns a node's replica of a shard.
    pub(in crate::sim) fn replica_in(&self, shard: ShardId, n: u64) -> Option<&Replica> {
        if shard == self.shard() {
            self.nodes.get(&n)?.replica.as_ref()
        } else {
            self.inactive.get(&shard)?.nodes.get(&n)?.replica.as_ref()
        }
    }

    /// Returns all configs that were created for a shard, in order.
    pub(in crate::sim) fn configs_of(&self, shard: ShardId) -> &[ChainConfig] {
        (self.inactive.get(&shard)).map_or(&self.configs, |inactive| &inactive.configs)
    }

    /// Returns the number of a node's writes that wait for a sync.
    #[must_use]
    pub fn unsynced(&self, n: u64) -> usize {
        self.disks(n).map(Disk::unsynced).sum()
    }

    /// Runs `act` with `shard` selected, then restores the selection.
    pub fn within<T>(&mut self, shard: ShardId, act: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.select_shard(shard);
        let done = act(self);
        self.select_shard(before);
        done
    }

    /// Runs `act` once with each shard selected.
    pub(in crate::sim) fn each(&mut self, mut act: impl FnMut(&mut Self)) {
        if self.inactive.is_empty() {
            return act(self);
        }
        for shard in self.shards() {
            self.within(shard, &mut act);
        }
    }

    /// Delivers one input to a node's replica of `shard`.
    pub(in crate::sim) fn step_in(&mut self, shard: ShardId, n: u64, input: Input) {
        self.within(shard, |world| world.step(n, input));
    }

    /// Selects a shard, and returns the one that was selected before.
    pub fn select_shard(&mut self, shard: ShardId) -> ShardId {
        let before = self.shard();
        if shard != before {
            let mut inactive = self.inactive.remove(&shard).unwrap_or_default();
            inactive.swap_with(self);
            self.inactive.insert(before, inactive);
            self.selected = Some(shard);
        }
        before
    }

    /// Copies the other shards' violations and invalid steps to the selected shard, so that one
    /// check covers all.
    pub fn collect_violations(&mut self) {
        self.update_merges();
        self.update_splits();
        self.update_floors();
        let violations: Vec<_> = self
            .inactive
            .iter()
            .filter_map(|(shard, inactive)| Some((*shard, inactive.oracle.violation()?.clone())))
            .collect();
        for (shard, violation) in violations {
            let what = format!("shard {shard}: {}", violation.what);
            self.oracle.report_violation(violation.rule, what);
        }
        let invalid = self
            .inactive
            .values()
            .find_map(|inactive| inactive.invalid_step);
        self.invalid_step = self.invalid_step.or(invalid);
    }

    /// Returns the next timer of any shard: its deadline in true time, its node, its shard and its
    /// kind.
    pub(in crate::sim) fn next_timer(&self) -> Option<(Mono, u64, ShardId, Timer)> {
        let here = self.shard();
        let running = self.nodes.iter().filter(|(_, node)| node.paused.is_none());
        let timers = running.flat_map(|(n, node)| {
            let fast = i128::from(1_000_000 + node.clock_ppm);
            let inactive = self.inactive.iter().filter_map(move |(shard, inactive)| {
                let node_shard = inactive.nodes.get(n)?;
                Some((*shard, &node_shard.timers))
            });
            let all = inactive.chain([(here, &node.timers)]);
            all.flat_map(move |(shard, timers)| {
                timers.iter().map(move |(timer, at)| {
                    // Round up, so that the node's clock has reached the deadline.
                    let nanos = (i128::from(at.as_nanos()) * 1_000_000 + fast - 1) / fast;
                    let at = u64::try_from(nanos).unwrap_or(u64::MAX);
                    (Mono::from_nanos(at), *n, shard, *timer)
                })
            })
        });
        timers.min()
    }
}
