//! A node's part of a split: it carries the requests that its replicas make of each other (rules P3
//! to P5), and starts a child that the cluster config does not list yet.
//!
//! The driver and the simulation both implement [`Host`], so they make the same decisions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{NodeId, ShardId};

use super::{Handover, Input, Recovered, Replica};

/// The replicas of one node.
pub(crate) trait Host {
    /// Returns the results of `query` that are not `None`, in the order of the shards.
    fn query<T>(&self, query: impl Fn(ShardId, &Replica) -> Option<T>) -> Vec<T>;

    /// Returns the result of `query` for the replica of `shard`, if the node has one.
    fn query_one<T>(&self, shard: ShardId, query: impl FnOnce(&Replica) -> T) -> Option<T>;

    /// Starts a replica, and returns its first requests to other replicas.
    fn start_replica(&mut self, shard: ShardId, found: Recovered) -> Vec<Handover>;

    /// Gives a new replica the inputs that a change of the cluster config would bring.
    fn configure_replica(&mut self, shard: ShardId);

    /// Delivers an input, and passes the replica's requests to [`Host::hand_over`].
    fn step_replica(&mut self, shard: ShardId, input: Input);

    /// Returns the chain of the cluster config whose range starts at `start`.
    fn listed_chain(&self, start: &Bytes) -> Option<ChainConfig>;

    /// Returns true if the restore fence lets `replica` take a config from this peer.
    fn admits_peer_config(&self, from: NodeId, replica: &Replica) -> bool;

    /// Returns true if the node has a replica of `shard`.
    fn has_replica(&self, shard: ShardId) -> bool {
        self.query_one(shard, |_| ()).is_some()
    }

    /// Starts the replicas that the disk holds, in the order of their keys, so that a parent's fork
    /// is ready when its child starts.
    fn start_recovered(&mut self, mut recovered: BTreeMap<ShardId, Recovered>) {
        let first_key =
            |(shard, found): (&ShardId, &Recovered)| Some((found.first_key()?.clone(), *shard));
        let mut order: BTreeSet<_> = recovered.iter().filter_map(first_key).collect();
        // A replica that does not cover one start covers no later one, so this list stays short.
        let mut covering: Vec<ShardId> = Vec::new();
        while let Some((start, shard)) = order.pop_first() {
            let Some(mut found) = recovered.remove(&shard) else {
                continue;
            };
            if found.fork.is_none() && found.has_data() {
                covering.retain(|it| covers(self, *it, &start));
                ask_to_cede(self, &covering, &start, true);
            }
            covering.retain(|it| covers(self, *it, &start));
            found.is_covered = !covering.is_empty();
            covering.push(shard);
            for handover in self.start_replica(shard, found) {
                // The replicas repeat their other requests.
                if let Handover::Fork(fork) = handover {
                    order.insert((fork.child.range.start.clone(), fork.child.shard));
                    recovered.entry(fork.child.shard).or_default().inherit(fork);
                }
            }
        }
        // These have no config.
        for (shard, found) in recovered {
            self.start_replica(shard, found);
        }
    }

    /// Starts an empty replica of `chain`, without giving it that config.
    fn start_empty(&mut self, chain: &ChainConfig) {
        // A cluster's first chains, of which there can be thousands, have no parent.
        let may_be_child = chain.phase != ChainPhase::Creating;
        let found = Recovered {
            is_covered: may_be_child && !covering(self, &chain.range.start).is_empty(),
            ..Recovered::default()
        };
        self.start_replica(chain.shard, found);
    }

    /// Starts the replica of a chain that a peer has named, if that chain lists this node and was
    /// split off a local replica.
    fn start_announced(&mut self, from: NodeId, chain: &ChainConfig) {
        let is_parent = |shard: ShardId, replica: &Replica| {
            shard < chain.shard
                && chain.member(replica.id.node, replica.id.disk).is_some()
                && replica.covers(&chain.range.start)
                && self.admits_peer_config(from, replica)
        };
        let parents = self.query(|shard, replica| is_parent(shard, replica).then_some(shard));
        if !parents.is_empty() && !self.has_replica(chain.shard) {
            self.start_empty(chain);
            self.configure_replica(chain.shard);
            self.step_replica(chain.shard, Input::Config(chain.clone()));
        }
    }

    /// Handles a request of the replica of `shard`.
    fn hand_over(&mut self, shard: ShardId, handover: Handover) {
        match handover {
            Handover::FindChild(start) => {
                let mut local = self.query(|_, replica| {
                    let chain = replica.newest_config();
                    chain.filter(|chain| chain.range.start == start).cloned()
                });
                if let Some(child) = local.pop().or_else(|| self.listed_chain(&start)) {
                    self.step_replica(shard, Input::Child(child));
                }
            }
            Handover::Fork(fork) => {
                if !self.has_replica(fork.child.shard) {
                    self.start_empty(&fork.child);
                    self.configure_replica(fork.child.shard);
                }
                self.step_replica(fork.child.shard, Input::Inherit(fork));
            }
            Handover::Claim(start) => {
                let shards = covering(self, &start);
                ask_to_cede(self, &shards, &start, false);
                self.hand_over(shard, Handover::Probe(start));
            }
            Handover::Probe(start) => {
                if covering(self, &start).is_empty() {
                    self.step_replica(shard, Input::Uncovered);
                }
            }
        }
    }
}

fn ask_to_cede(
    host: &mut (impl Host + ?Sized),
    shards: &[ShardId],
    start: &Bytes,
    is_forced: bool,
) {
    for &shard in shards {
        let start = start.clone();
        host.step_replica(shard, Input::Cede { start, is_forced });
    }
}

fn covers(host: &(impl Host + ?Sized), shard: ShardId, start: &[u8]) -> bool {
    host.query_one(shard, |replica| replica.covers(start)) == Some(true)
}

/// Returns the replicas that may still write rows from `start` on.
fn covering(host: &(impl Host + ?Sized), start: &[u8]) -> Vec<ShardId> {
    host.query(|shard, replica| replica.covers(start).then_some(shard))
}
