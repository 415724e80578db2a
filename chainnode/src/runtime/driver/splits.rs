//! The driver's part of a split: it carries the requests that replicas of one node make of each
//! other (rules P3 to P5), and starts a child that the cluster config does not list yet.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};

use super::Driver;
use crate::replica::{Handover, Input, MemoryBudget, Recovered};
use crate::runtime::base::clock;
use crate::runtime::storage::disk_space::SpaceLevel;

impl Driver {
    /// Starts the replicas that the disk holds. A parent has a lower ID than its child, so its
    /// fork is ready when the child starts.
    pub(super) fn start_recovered(&mut self, mut recovered: BTreeMap<ShardId, Recovered>) {
        while let Some((shard, mut found)) = recovered.pop_first() {
            if let Some(start) = found.first_key().cloned() {
                if found.fork.is_none() && found.has_history() {
                    self.ask_to_cede(&start, true);
                }
                found.is_covered = !self.covering(&start).is_empty();
            }
            for handover in self.start(shard, found) {
                // The replicas repeat their other requests.
                if let Handover::Fork(fork) = handover {
                    recovered.entry(fork.child.shard).or_default().inherit(fork);
                }
            }
        }
    }

    /// Starts an empty replica of `chain`, without giving it that config.
    pub(super) fn start_empty(&mut self, chain: &ChainConfig) {
        let found = Recovered {
            is_covered: !self.covering(&chain.range.start).is_empty(),
            ..Recovered::default()
        };
        self.start(chain.shard, found);
    }

    /// Starts a child outside a change of the cluster config, with the inputs that one would bring.
    fn start_child(&mut self, chain: &ChainConfig) {
        self.start_empty(chain);
        let (level, space) = (self.ctx.topology.config().level, self.ctx.space.plan());
        for input in [
            Input::Room(MemoryBudget::per_replica(self.shards.len())),
            Input::Level(level),
            Input::ReadOnly(space.level == SpaceLevel::Full),
            Input::LogFull(space.log_full),
        ] {
            self.step(chain.shard, input);
        }
    }

    /// Starts the replica of a chain that a peer has named, if that chain lists this node and was
    /// split off a local replica.
    pub(super) fn start_announced(&mut self, from: NodeId, chain: &ChainConfig) {
        let me = self.ctx.identity;
        let fence = *self.ctx.restore_fence.lock();
        let admits = |parent: &ShardId| {
            let replica = self.shards[parent].replica.read();
            *parent < chain.shard
                && fence.admits_peer_config(clock::now(), from, replica.newest_config())
        };
        let is_child = !self.shards.contains_key(&chain.shard)
            && chain.member(me.node, me.disk).is_some()
            && self.covering(&chain.range.start).iter().any(admits);
        if is_child {
            self.start_child(chain);
            self.step(chain.shard, Input::Config(chain.clone()));
        }
    }

    /// Handles a request of the replica of `shard`.
    pub(super) fn hand_over(&mut self, shard: ShardId, handover: Handover) {
        match handover {
            Handover::FindChild(start) => {
                if let Some(child) = self.chain_starting_at(&start) {
                    self.step(shard, Input::Child(child));
                }
            }
            Handover::Fork(fork) => {
                if !self.shards.contains_key(&fork.child.shard) {
                    self.start_child(&fork.child);
                }
                self.step(fork.child.shard, Input::Inherit(fork));
            }
            Handover::Claim(start) => {
                self.ask_to_cede(&start, false);
                self.hand_over(shard, Handover::Probe(start));
            }
            Handover::Probe(start) => {
                if self.covering(&start).is_empty() {
                    self.step(shard, Input::Uncovered);
                }
            }
        }
    }

    fn ask_to_cede(&mut self, start: &Bytes, is_forced: bool) {
        for shard in self.covering(start) {
            let start = start.clone();
            self.step(shard, Input::Cede { start, is_forced });
        }
    }

    /// Returns the local replicas that may still write rows from `start` on.
    fn covering(&self, start: &[u8]) -> Vec<ShardId> {
        let shards = self.shards.values();
        let covering = shards.filter(|shard| shard.replica.read().covers(start));
        covering.map(|shard| shard.id).collect()
    }

    /// Returns the newest known config of the chain whose range starts at `start`.
    fn chain_starting_at(&self, start: &Bytes) -> Option<ChainConfig> {
        let starts_here = |chain: &&ChainConfig| chain.range.start == *start;
        let local = self.shards.values().find_map(|shard| {
            let replica = shard.replica.read();
            replica.newest_config().filter(starts_here).cloned()
        });
        let config = self.ctx.topology.config();
        local.or_else(|| config.chains.values().find(starts_here).cloned())
    }
}
