//! A scripted node: its state, and the replicas and links that it reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ConfigPosition, Learner};
use catena_proto::ids::{DiskId, Epoch, NodeId, Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::report::{LinkReport, PeerLatency, ReplicaReport, ReplicaRole};
use catena_proto::shared_map::SharedMap;

use crate::world::{Manners, Space};

const LINK_SILENCE_MS: u64 = 400;

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) zone: String,
    pub(super) disk: DiskId,
    pub(super) incarnation: u64,
    pub(super) up: bool,
    pub(super) stopped: bool,
    pub(super) started: u64,
    /// When it subscribes; `None` while it is subscribed or cannot be.
    pub(super) opens_at: Option<u64>,
    pub(super) connected: bool,
    pub(super) master_cut: bool,
    pub(super) manners: Manners,
    pub(super) space: Space,
    /// Shards of which it stores a replica, also after its removal.
    pub(super) stored: BTreeSet<ShardId>,
    /// It was asked to stop.
    pub(super) leaving: bool,
    /// The newest level that its program speaks.
    pub(super) newest: Level,
    pub(super) lag: u64,
    /// Its initial copy from the source is still in progress.
    pub(super) copying: bool,
    pub(super) acked: ConfigPosition,
    pub(super) effective: ConfigPosition,
    pub(super) chains: SharedMap<ShardId, ChainConfig>,
    pub(super) learners: Vec<Learner>,
    /// Stints that it is synced for, and since when it would be.
    pub(super) synced: BTreeSet<(ShardId, Epoch)>,
    pub(super) stint_began: BTreeMap<(ShardId, Epoch), u64>,
    pub(super) heard: BTreeMap<NodeId, u64>,
    pub(super) reports: u64,
    pub(super) said: Option<(u64, Vec<String>)>,
}

impl Node {
    pub(super) fn replicas(&self, commit: Seq) -> Vec<ReplicaReport> {
        let mine = self.chains.values().filter_map(|chain| {
            let member = chain.member(self.id, self.disk);
            let follows = |l: &Learner| l.shard == chain.shard && l.node == self.id;
            let standing = match chain.role(self.id).filter(|_| member.is_some()) {
                Some(role) => ReplicaRole::Member(role),
                None if self.learners.iter().any(follows) => ReplicaRole::Learner,
                None if self.stored.contains(&chain.shard) => ReplicaRole::Outside,
                None => return None,
            };
            let joined_epoch = member.map_or(Epoch::ZERO, |m| m.joined_epoch);
            let synced = self.synced.contains(&(chain.shard, joined_epoch));
            let end = Seq::new(commit.get().saturating_sub(self.lag));
            Some(ReplicaReport {
                shard: chain.shard,
                epoch: chain.epoch,
                joined_epoch,
                standing,
                synced,
                in_sync: synced,
                last: end,
                durable: end,
                commit: end,
                applied: end,
                fenced: false,
                serving_reads: synced,
                copying: self.copying,
                why: String::new(),
            })
        });
        mine.collect()
    }

    /// S2, roughly: 0.3 s after a stint began, if the predecessor talks.
    pub(super) fn come_in_sync(&mut self, now: u64) {
        for chain in self.chains.values() {
            let Some(member) = chain.member(self.id, self.disk) else {
                continue;
            };
            let stint = (chain.shard, member.joined_epoch);
            let ripe = self
                .stint_began
                .get(&stint)
                .is_some_and(|at| now >= at + 300);
            let before = chain.predecessor(self.id).map(|m| m.node);
            if ripe && before.is_none_or(|n| self.heard.get(&n) == Some(&now)) {
                self.synced.insert(stint);
            }
        }
    }

    pub(super) fn links(
        &self,
        now: u64,
        logs: &BTreeMap<NodeId, u64>,
        ways: &BTreeMap<NodeId, u64>,
    ) -> Vec<LinkReport> {
        let mut peers = BTreeSet::new();
        for chain in self.chains.values() {
            let learners = self.learners.iter().filter(|l| l.shard == chain.shard);
            let all: BTreeSet<NodeId> = chain
                .members
                .iter()
                .map(|m| m.node)
                .chain(learners.map(|l| l.node))
                .collect();
            if all.contains(&self.id) {
                peers.extend(all);
            }
        }
        peers.remove(&self.id);
        // A slow link is as slow from either end.
        let way = |node: NodeId| Duration::from_millis(ways.get(&node).copied().unwrap_or(1));
        let link = |peer: NodeId| {
            let silent = self.heard.get(&peer).map(|at| now - at);
            LinkReport {
                fellow: peer,
                alive: silent.is_some_and(|ms| ms <= LINK_SILENCE_MS),
                silent: silent.map(Duration::from_millis),
                pace: PeerLatency {
                    link: Some(way(self.id).max(way(peer))),
                    log: Some(Duration::from_millis(logs.get(&peer).copied().unwrap_or(1))),
                },
            }
        };
        peers.into_iter().map(link).collect()
    }
}
