//! A storage node as the masters see it, for their tests and for the harness's scale test.
//!
//! The model has no data, clock or I/O, and always reports a healthy node. A test makes it fail by
//! changing the report before it sends it.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ConfigPosition, Learner};
use catena_proto::ids::{ClusterId, DiskId, Epoch, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::quota::QuotaUse;
use catena_proto::report::{
    LinkReport, NodeOpen, PeerLatency, ReplicaReport, ReplicaRole, Report, SettingsReport,
};
use catena_proto::shared_map::SharedMap;

/// The identity of a node, and the config that it has.
#[derive(Clone, Debug)]
pub struct NodeModel {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node.
    pub id: NodeId,
    /// The ID of the node's data directory.
    pub disk: DiskId,
    /// The number of its current process.
    pub incarnation: u64,
    /// The address that the node registers.
    pub addr: String,
    /// The node's zone, or empty.
    pub zone: String,
    /// The protocol levels that the node supports.
    pub levels: ProtocolRange,
    /// The newest config that the node has accepted.
    pub acked: ConfigPosition,
    /// The newest config that the node has in effect.
    pub effective: ConfigPosition,
    /// The chains that the node knows.
    pub chains: SharedMap<ShardId, ChainConfig>,
    /// The learners that the node knows.
    pub learners: Vec<Learner>,
    /// The settings that the node uses.
    pub settings: SettingsReport,
    /// The number of its last report.
    pub reports: u64,
}

impl NodeModel {
    /// Creates a node in its first incarnation, without a config.
    #[must_use]
    pub fn new(cluster: ClusterId, id: NodeId, disk: DiskId, addr: String) -> Self {
        Self {
            cluster,
            id,
            disk,
            incarnation: 1,
            addr,
            zone: String::new(),
            levels: ProtocolRange::of_this_build("test"),
            acked: ConfigPosition::default(),
            effective: ConfigPosition::default(),
            chains: SharedMap::new(),
            learners: Vec::new(),
            settings: SettingsReport::default(),
            reports: 0,
        }
    }

    /// Returns the first frame of a subscription.
    #[must_use]
    pub fn open(&self) -> NodeOpen {
        NodeOpen {
            cluster: self.cluster,
            node: self.id,
            disk: self.disk,
            incarnation: Incarnation::new(self.incarnation),
            addr: self.addr.clone(),
            http: String::new(),
            zone: self.zone.clone(),
            position: self.acked,
            speaks: self.levels.clone(),
        }
    }

    /// Records that the config at `position` is accepted and in effect.
    pub const fn advance_to(&mut self, position: ConfigPosition) {
        self.acked = position;
        self.effective = position;
    }

    /// Returns the other members and learners of the chains in which this node is either.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::new();
        for chain in self.chains.values() {
            let members = chain.members.iter().map(|member| member.node);
            let nodes = members.chain(self.learners_of(chain.shard));
            if nodes.clone().any(|node| node == self.id) {
                peers.extend(nodes);
            }
        }
        peers.remove(&self.id);
        peers
    }

    fn learners_of(&self, shard: ShardId) -> impl Iterator<Item = NodeId> + Clone {
        let learners = self.learners.iter();
        learners
            .filter(move |learner| learner.shard == shard)
            .map(|learner| learner.node)
    }

    /// Returns the report of its replica in `chain`, which is in sync, serves reads, and has
    /// applied its log up to `end`.
    #[must_use]
    pub fn replica(&self, chain: &ChainConfig, end: Seq) -> ReplicaReport {
        // A node that has a new disk is not the member that the chain lists.
        let member = chain.member(self.id, self.disk);
        let is_learner = || self.learners_of(chain.shard).any(|node| node == self.id);
        let standing = match member.and_then(|_| chain.role(self.id)) {
            Some(role) => ReplicaRole::Member(role),
            None if is_learner() => ReplicaRole::Learner,
            None => ReplicaRole::Outside,
        };
        ReplicaReport {
            shard: chain.shard,
            epoch: chain.epoch,
            joined_epoch: member.map_or(Epoch::ZERO, |member| member.joined_epoch),
            standing,
            synced: true,
            in_sync: true,
            last: end,
            durable: end,
            commit: end,
            applied: end,
            fenced: false,
            serving_reads: true,
            data_range: None,
            copying: false,
            is_merging: false,
            is_handing_over: false,
            last_epoch: Default::default(),
            data: Default::default(),
            detached_at: None,
            copied_bytes: None,
            why: String::new(),
        }
    }

    /// Returns the report of a link whose last frame arrived `silent` ago, if one ever has. The
    /// link is down after `silence_max`.
    #[must_use]
    pub fn link(peer: NodeId, silent: Option<Duration>, silence_max: Duration) -> LinkReport {
        LinkReport {
            fellow: peer,
            alive: silent.is_some_and(|silent| silent <= silence_max),
            silent,
            pace: PeerLatency::default(),
        }
    }

    /// Returns the next report, without replicas, links, load or health.
    pub fn next_report(&mut self, uptime: Duration) -> Report {
        self.reports += 1;
        Report {
            no: self.reports,
            acked: self.acked,
            effective: self.effective,
            config_source: "push".into(),
            replicas: Vec::new(),
            links: Vec::new(),
            forwarded: Vec::new(),
            history_sources: Vec::new(),
            etcd_listener: None,
            quota_use: QuotaUse::default(),
            read_only: false,
            uptime,
            alarms: Vec::new(),
            figures: Default::default(),
            settings: self.settings.clone(),
            leaving: false,
            health: None,
            load: Default::default(),
        }
    }
}
