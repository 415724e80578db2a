//! The nodes whose push waits for the rate limit, and the config changes that concern each node.
//!
//! Every node gets every change, since any node routes requests. With thousands of nodes that takes
//! seconds. The nodes that a change concerns therefore go first, and a node that waits for its turn
//! is held only to the configs that it was sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::config::{ClusterConfig, ConfigPosition, DeltaItem};
use catena_proto::ids::{NodeId, ShardId};

use crate::state::MasterState;

/// The pushes that a leader owes. A position here is that of the step which noticed the change, so
/// it may be later than the change, but never earlier.
#[derive(Clone, Debug, Default)]
pub(crate) struct PushBacklog {
    /// The config of the last step.
    recorded: Option<Arc<ClusterConfig>>,
    /// The last change that concerns all nodes, and those since that concern single ones.
    all_nodes: ConfigPosition,
    nodes: BTreeMap<NodeId, ConfigPosition>,
    /// The position up to which any chain may have changed, and the changes of chains since.
    all_chains: ConfigPosition,
    chains: BTreeMap<ShardId, ConfigPosition>,
    /// The nodes whose push the rate limit held back in the last step.
    waiting: BTreeSet<NodeId>,
}

impl PushBacklog {
    /// Records the changes since the last call.
    pub(crate) fn record_changes(&mut self, state: &MasterState) {
        let Some(config) = state.config() else {
            return;
        };
        let at = config.position;
        let before = self.recorded.replace(Arc::clone(config));
        let delta = before
            .as_ref()
            .and_then(|before| state.delta_since(before.position));
        // A new leader cannot tell what has changed, so it assumes that everything has.
        let Some((before, delta)) = before.zip(delta) else {
            (self.all_nodes, self.all_chains) = (at, at);
            self.nodes.clear();
            self.chains.clear();
            return;
        };
        for item in &delta.items {
            let shard = match item {
                DeltaItem::Chain(chain) => {
                    self.chains.insert(chain.shard, at);
                    chain.shard
                }
                DeltaItem::Retired(shard, _) => {
                    self.chains.remove(shard);
                    *shard
                }
                DeltaItem::Learners(shard, _)
                | DeltaItem::LostMembers(shard, _)
                | DeltaItem::Merge(shard, _)
                | DeltaItem::Parent { child: shard, .. } => *shard,
                // No other node needs the address of a new one before they share a chain.
                DeltaItem::Node(info) if !before.nodes.contains_key(&info.node) => {
                    self.nodes.insert(info.node, at);
                    continue;
                }
                _ => {
                    self.all_nodes = at;
                    self.nodes.clear();
                    continue;
                }
            };
            // A member that was removed must learn of that as soon as those that stay.
            let concerned = replica_nodes(&before, shard).chain(replica_nodes(config, shard));
            self.nodes.extend(concerned.map(|node| (node, at)));
        }
    }

    /// Returns true if a change after `held` matters to `node` for more than routing.
    pub(crate) fn concerns(&self, node: NodeId, held: ConfigPosition) -> bool {
        held < *self.nodes.get(&node).unwrap_or(&self.all_nodes)
    }

    /// Returns true if the chain of `shard` may have changed after `held`.
    pub(crate) fn has_changed(&self, shard: ShardId, held: ConfigPosition) -> bool {
        held < *self.chains.get(&shard).unwrap_or(&self.all_chains)
    }

    pub(crate) fn set_waiting(&mut self, nodes: BTreeSet<NodeId>) {
        self.waiting = nodes;
    }

    pub(crate) const fn waiting(&self) -> &BTreeSet<NodeId> {
        &self.waiting
    }
}

/// Returns the members and learners of a shard.
fn replica_nodes(config: &ClusterConfig, shard: ShardId) -> impl Iterator<Item = NodeId> {
    let chain = config.chains.get(&shard).into_iter();
    let members = chain.flat_map(|chain| &chain.members);
    let learners = config.learners_of(shard).iter();
    members
        .map(|member| member.node)
        .chain(learners.map(|learner| learner.node))
}
