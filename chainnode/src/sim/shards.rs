//! Several shards on one stage: a node has a replica of each, on one disk, in one process, behind one wire a fellow.
//!
//! The stage looks at one shard at a time. Replicas, configs and the oracle that
//! its other parts speak of are those of that shard; the others' are put away
//! here. So whatever knows one shard only works for each of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange, Member};
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

use super::disk::Disk;
use super::oracle::Oracle;
use super::reads::Admitted;
use super::world::{Node, World};
use crate::replica::{Input, Replica, Timer};

/// The first shard, and the only one unless a script says otherwise.
pub(super) const FIRST: ShardId = ShardId::new(1);

/// What a shard has to itself, while the stage looks at another one.
#[derive(Debug, Default)]
pub(super) struct InactiveShard {
    range: Option<KeyRange>,
    oracle: Oracle,
    chain: Option<ChainConfig>,
    configs: Vec<ChainConfig>,
    synced_members: BTreeSet<Member>,
    invalid_step: Option<&'static str>,
    nodes: BTreeMap<u64, NodeShard>,
}

/// What a node has to itself of a shard.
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
        std::mem::swap(&mut self.timers, &mut node.timers);
        std::mem::swap(&mut self.admitted, &mut node.admitted);
    }
}

impl InactiveShard {
    fn swap_with(&mut self, world: &mut World) {
        std::mem::swap(&mut self.range, &mut world.range);
        std::mem::swap(&mut self.oracle, &mut world.oracle);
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
    /// Splits the key space at these keys, before anything else is played.
    pub(super) fn split(&mut self, keys: &[&str]) {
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

    /// The keys of the shard that the stage looks at.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        self.range.clone().unwrap_or_else(KeyRange::all)
    }

    /// Where each shard but the first one begins.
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

    /// The shard that the stage looks at.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.selected.unwrap_or(FIRST)
    }

    /// Every shard.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = self.inactive.keys().copied().collect();
        shards.push(self.shard());
        shards.sort_unstable();
        shards
    }

    /// The shard that holds a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        let range = |shard: &ShardId| self.range_of(*shard);
        let holds = |shard: &ShardId| range(shard).is_none_or(|range| range.contains(key));
        let shards = self.shards();
        shards.into_iter().find(holds).unwrap_or(FIRST)
    }

    /// The newest config of a shard.
    #[must_use]
    pub fn chain_of(&self, shard: ShardId) -> Option<&ChainConfig> {
        match self.inactive.get(&shard) {
            Some(inactive) => inactive.chain.as_ref(),
            None => self.chain.as_ref().filter(|chain| chain.shard == shard),
        }
    }

    /// A node's replicas, by shard; none while it is down.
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

    /// How many configs were made, of all chains.
    #[must_use]
    pub fn config_count(&self) -> u64 {
        let inactive = self
            .inactive
            .values()
            .map(|inactive| inactive.configs.len());
        (self.configs.len() + inactive.sum::<usize>()) as u64
    }

    /// The shards of which a node has a read between its halves.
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

    /// What a node's disk holds of each shard.
    pub(super) fn disks(&self, n: u64) -> impl Iterator<Item = &Disk> {
        let here = self.nodes.get(&n).map(|node| &node.disk);
        let inactive = self.inactive.values();
        let inactive = inactive.filter_map(move |inactive| Some(&inactive.nodes.get(&n)?.disk));
        here.into_iter().chain(inactive)
    }

    /// How many writes of a node wait for a sync.
    #[must_use]
    pub fn unsynced(&self, n: u64) -> usize {
        self.disks(n).map(Disk::unsynced).sum()
    }

    /// Does something while the stage looks at a shard.
    pub fn within<T>(&mut self, shard: ShardId, act: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.select_shard(shard);
        let done = act(self);
        self.select_shard(before);
        done
    }

    /// Does something for one shard after the other.
    pub(super) fn each(&mut self, mut act: impl FnMut(&mut Self)) {
        if self.inactive.is_empty() {
            return act(self);
        }
        for shard in self.shards() {
            self.within(shard, &mut act);
        }
    }

    /// One input to one node's replica of a shard.
    pub(super) fn step_in(&mut self, shard: ShardId, n: u64, input: Input) {
        self.within(shard, |world| world.step(n, input));
    }

    /// Looks at another shard from now on; the one that it looked at before.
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

    /// Who looks at the first shard hears of a rule that is broken in any.
    pub fn collect_violations(&mut self) {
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

    /// The next timer of any shard: its moment in true time, whose it is, and which.
    pub(super) fn next_timer(&self) -> Option<(Mono, u64, ShardId, Timer)> {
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
                    // Rounded up: the node's clock must have reached the moment.
                    let nanos = (i128::from(at.as_nanos()) * 1_000_000 + fast - 1) / fast;
                    let at = u64::try_from(nanos).unwrap_or(u64::MAX);
                    (Mono::from_nanos(at), *n, shard, *timer)
                })
            })
        });
        timers.min()
    }
}
