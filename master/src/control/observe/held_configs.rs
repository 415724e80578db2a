//! The configs that nodes return to restored masters, merged into the newest of each item.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::floor::Floors;
use catena_proto::ids::{DiskId, Epoch, Generation, NodeId, SettingsVersion, ShardId};
use catena_proto::merge::RetiredShard;
use catena_proto::quota::Quotas;
use catena_proto::standby::StandbyConfig;
use catena_proto::time::Mono;

/// The configs that nodes have returned to this leader, merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldConfigs {
    /// The nodes that have responded, each with its disk.
    pub(crate) by: BTreeMap<NodeId, DiskId>,
    pub(crate) requested: BTreeMap<NodeId, Mono>,
    /// The newest config of each chain.
    pub(crate) chains: BTreeMap<ShardId, ChainConfig>,
    /// The parent of each shard that a split created.
    pub(crate) parents: BTreeMap<ShardId, ShardId>,
    /// The shards that any of the configs lists as retired. A recovery may have undone that since.
    pub(crate) retired: BTreeMap<ShardId, RetiredShard>,
    /// The right shards of the merges that any of the configs lists as pending.
    pub(crate) planned: BTreeSet<ShardId>,
    /// Every node that any of the configs lists, with its entry from the newest one.
    pub(crate) nodes: BTreeMap<NodeId, NodeInfo>,
    pub(crate) newest: ConfigPosition,
    pub(crate) settings: SettingsVersion,
    pub(crate) forced_thaw: Epoch,
    /// The floors that were changed last.
    pub(crate) floors: Floors,
    /// The quotas that were changed last.
    pub(crate) quotas: Quotas,
    /// The mode that was changed last.
    pub(crate) standby: StandbyConfig,
    /// The generation that these masters announced to the nodes. They must thaw in a higher one.
    beyond: Option<Generation>,
}

impl HeldConfigs {
    pub(super) fn insert(&mut self, node: NodeId, disk: DiskId, config: &ClusterConfig) {
        self.by.insert(node, disk);
        for chain in config.chains.values() {
            let held = self.chains.get(&chain.shard);
            // Equal epochs have equal configs (C2). If not, the replicas have already fenced
            // themselves.
            if held.is_none_or(|held| held.epoch < chain.epoch) {
                self.chains.insert(chain.shard, chain.clone());
            }
        }
        let parents = config.parents.iter();
        self.parents
            .extend(parents.map(|(child, parent)| (*child, *parent)));
        let retired = config.retired.iter();
        self.retired
            .extend(retired.map(|(shard, entry)| (*shard, entry.clone())));
        self.planned.extend(config.merges.keys());
        let newer = config.position >= self.newest;
        for info in config.nodes.values() {
            if newer || !self.nodes.contains_key(&info.node) {
                self.nodes.insert(info.node, info.clone());
            }
        }
        self.newest = self.newest.max(config.position);
        self.forced_thaw = self.forced_thaw.max(config.forced_thaw);
        if config.floors.changed_at > self.floors.changed_at {
            self.floors.clone_from(&config.floors);
        }
        if config.quotas.changed_at > self.quotas.changed_at {
            self.quotas.clone_from(&config.quotas);
        }
        if config.standby.changed_at > self.standby.changed_at {
            self.standby = config.standby;
        }
        // A rollout has used up its version too, and the thaw must not issue that one again.
        let candidate = config
            .candidate
            .as_ref()
            .map(|candidate| candidate.settings.version);
        let newest = candidate.unwrap_or_default().max(config.settings.version);
        self.settings = self.settings.max(newest);
    }

    /// Returns the generation that these masters announced to the nodes, and must exceed when they
    /// thaw.
    pub(crate) const fn beyond(&self) -> Option<Generation> {
        self.beyond
    }

    pub(super) fn on_requested(
        &mut self,
        now: Mono,
        node: NodeId,
        beyond: Generation,
    ) -> Generation {
        self.requested.insert(node, now);
        *self.beyond.get_or_insert(beyond)
    }

    /// Discards a node's response when the node subscribes again, since its restore fence may have
    /// expired.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.by.remove(&node);
        self.requested.remove(&node);
    }
}
