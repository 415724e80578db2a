//! The configs that nodes return to restored masters, merged into the newest of each item.

use std::collections::BTreeMap;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::ids::{DiskId, Generation, NodeId, SettingsVersion, ShardId};
use catena_proto::time::Mono;

/// What nodes hold, by their own words since this leader asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldConfigs {
    /// Who has told, with the disk that it has.
    pub(crate) by: BTreeMap<NodeId, DiskId>,
    pub(crate) requested: BTreeMap<NodeId, Mono>,
    /// The newest config of each chain.
    pub(crate) chains: BTreeMap<ShardId, ChainConfig>,
    /// Everybody that any of them knows, as the newest config has it.
    pub(crate) nodes: BTreeMap<NodeId, NodeInfo>,
    pub(crate) newest: ConfigPosition,
    pub(crate) settings: SettingsVersion,
    /// Nodes were promised that these masters go on beyond this generation.
    beyond: Option<Generation>,
}

impl HeldConfigs {
    pub(super) fn insert(&mut self, node: NodeId, disk: DiskId, config: &ClusterConfig) {
        self.by.insert(node, disk);
        for chain in config.chains.values() {
            let held = self.chains.get(&chain.shard);
            // Equal epochs are equal configs (C2); if two are not, their replicas have stopped by themselves.
            if held.is_none_or(|held| held.epoch < chain.epoch) {
                self.chains.insert(chain.shard, chain.clone());
            }
        }
        let newer = config.position >= self.newest;
        for info in config.nodes.values() {
            if newer || !self.nodes.contains_key(&info.node) {
                self.nodes.insert(info.node, info.clone());
            }
        }
        self.newest = self.newest.max(config.position);
        let candidate = config.candidate.as_ref().map(|it| it.settings.version);
        let newest = candidate.unwrap_or_default().max(config.settings.version);
        self.settings = self.settings.max(newest);
    }

    /// Returns the generation that the nodes were promised these masters would exceed.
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

    /// The node subscribes anew: its word may have run out meanwhile.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.by.remove(&node);
        self.requested.remove(&node);
    }
}
