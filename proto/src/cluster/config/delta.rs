//! The changes between two versions of the cluster configuration.

use serde::{Deserialize, Serialize};

use super::{
    Acceptance, Candidate, ChainConfig, ClusterConfig, ConfigError, ConfigPosition, Learner,
    MasterInfo, NodeInfo, Settings, accept_chain,
};
use crate::floor::Floors;
use crate::ids::{ClusterId, Epoch, NodeId, ShardId};
use crate::level::Level;
use crate::merge::{MergePlan, RetiredShard};
use crate::quota::Quotas;
use crate::split_policy::SplitPolicy;
use crate::standby::StandbyConfig;

/// One change within a [`Delta`]. Each item is accepted or rejected independently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaItem {
    /// A chain's new configuration; applied only if its epoch is higher (C1).
    Chain(ChainConfig),
    /// A node registered, or changed its address or disk.
    Node(NodeInfo),
    /// A node was removed permanently.
    NodeForgotten(NodeId),
    /// The complete list of one shard's learners.
    Learners(ShardId, Vec<Learner>),
    /// A new version of the cluster settings.
    Settings(Settings),
    /// The complete list of masters.
    Masters(Vec<MasterInfo>),
    /// The settings being rolled out and the nodes that use them; `None` when the rollout ends.
    Candidate(Option<Candidate>),
    /// Every process in the cluster supports this protocol level.
    Level(Level),
    /// A split created a shard.
    Parent {
        /// The new shard, which took the upper part of the range.
        child: ShardId,
        /// The shard that was split.
        parent: ShardId,
    },
    /// New rules for splitting shards.
    SplitPolicy(SplitPolicy),
    /// A new value of [`ClusterConfig::forced_thaw`].
    ForcedThaw(Epoch),
    /// The pending merge that would end a shard; `None` if it is canceled.
    #[doc(hidden)]
    Merge(ShardId, Option<MergePlan>),
    /// A shard has ended: removes its chain, its learners and its pending merge. With `None`, the
    /// config forgets the shard altogether.
    #[doc(hidden)]
    Retired(ShardId, Option<RetiredShard>),
    /// The floors of all chains.
    #[doc(hidden)]
    Floors(Floors),
    /// The complete list of the members that a short chain has lost.
    #[doc(hidden)]
    LostMembers(ShardId, Vec<NodeId>),
    /// All quotas.
    #[doc(hidden)]
    Quotas(Quotas),
    /// A new value of [`ClusterConfig::standby`].
    #[doc(hidden)]
    Standby(StandbyConfig),
}

/// The changes from one version of the cluster configuration to a later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The version that the delta applies to.
    pub base: ConfigPosition,
    /// The resulting version.
    pub to: ConfigPosition,
    /// The changes, with chains before settings.
    pub items: Vec<DeltaItem>,
}

impl ClusterConfig {
    /// Applies one item.
    ///
    /// # Errors
    /// The item is rejected and the configuration is unchanged.
    pub fn apply_item(&mut self, item: &DeltaItem) -> Result<Acceptance, ConfigError> {
        match item {
            DeltaItem::Chain(chain) => {
                let found = accept_chain(self.chains.get(&chain.shard), chain)?;
                if found == Acceptance::Newer {
                    self.chains.insert(chain.shard, chain.clone());
                    // A recovery can undo a merge.
                    self.retired.remove(&chain.shard);
                }
                return Ok(found);
            }
            DeltaItem::Node(info) => {
                if self.nodes.get(&info.node) == Some(info) {
                    return Ok(Acceptance::Same);
                }
                self.nodes.insert(info.node, info.clone());
            }
            DeltaItem::NodeForgotten(node) => {
                if self.nodes.remove(node).is_none() {
                    return Ok(Acceptance::Same);
                }
            }
            DeltaItem::Learners(shard, learners) => {
                self.learners.retain(|l| l.shard != *shard);
                self.learners
                    .extend(learners.iter().filter(|l| l.shard == *shard));
                self.learners.sort();
            }
            DeltaItem::Settings(settings) => {
                settings.check()?;
                self.settings = settings.clone();
            }
            DeltaItem::Masters(masters) => self.masters.clone_from(masters),
            DeltaItem::Candidate(candidate) => {
                if let Some(candidate) = candidate {
                    candidate.settings.check()?;
                }
                self.candidate.clone_from(candidate);
            }
            DeltaItem::Level(level) if *level <= self.level => return Ok(Acceptance::Same),
            DeltaItem::Level(level) => self.level = *level,
            DeltaItem::SplitPolicy(policy) => self.split_policy = Some(policy.clone()),
            DeltaItem::ForcedThaw(epoch) => self.forced_thaw = *epoch,
            DeltaItem::Standby(standby) => self.standby = *standby,
            DeltaItem::Floors(floors) => {
                floors.check()?;
                self.floors.clone_from(floors);
            }
            DeltaItem::Quotas(quotas) => {
                quotas.check()?;
                self.quotas.clone_from(quotas);
            }
            DeltaItem::LostMembers(shard, nodes) if nodes.is_empty() => {
                self.lost_members.remove(shard);
            }
            DeltaItem::LostMembers(shard, nodes) => {
                self.lost_members.insert(*shard, nodes.clone());
            }
            DeltaItem::Merge(right, Some(plan)) => {
                plan.check()?;
                self.merges.insert(*right, plan.clone());
            }
            DeltaItem::Merge(right, None) => drop(self.merges.remove(right)),
            DeltaItem::Retired(shard, retired) => self.retire(*shard, retired.as_ref()),
            DeltaItem::Parent { child, parent } => {
                if self.parents.insert(*child, *parent) == Some(*parent) {
                    return Ok(Acceptance::Same);
                }
            }
        }
        Ok(Acceptance::Newer)
    }

    fn retire(&mut self, shard: ShardId, retired: Option<&RetiredShard>) {
        self.chains.remove(&shard);
        self.merges.remove(&shard);
        self.lost_members.remove(&shard);
        self.learners.retain(|learner| learner.shard != shard);
        if let Some(retired) = retired {
            self.retired.insert(shard, retired.clone());
            return;
        }
        self.retired.remove(&shard);
        // Its children still count as split off, unless it was one of the cluster's first shards.
        let grandparent = self.parents.remove(&shard);
        let children = self.parents.iter().filter(|(_, parent)| **parent == shard);
        for child in Vec::from_iter(children.map(|(child, _)| *child)) {
            match grandparent {
                Some(grandparent) => self.parents.insert(child, grandparent),
                None => self.parents.remove(&child),
            };
        }
    }

    /// Returns the items that end the shards which `later` has retired or forgotten.
    fn retirements_in(&self, later: &Self) -> Vec<DeltaItem> {
        let is_gone = |shard: &&ShardId| {
            !later.chains.contains_key(shard) && !later.retired.contains_key(shard)
        };
        let gone = self
            .chains
            .keys()
            .chain(self.retired.keys())
            .filter(is_gone);
        let new = later
            .retired
            .iter()
            .filter(|(shard, entry)| self.retired.get(shard) != Some(entry));
        gone.map(|shard| DeltaItem::Retired(*shard, None))
            .chain(new.map(|(shard, entry)| DeltaItem::Retired(*shard, Some(entry.clone()))))
            .collect()
    }

    /// Applies a delta and returns a result for each item. A rejected item does not affect the
    /// others.
    ///
    /// # Errors
    /// The whole delta is rejected if it belongs to another cluster or its base is not this
    /// version.
    pub fn apply(
        &mut self,
        delta: &Delta,
    ) -> Result<Vec<Result<Acceptance, ConfigError>>, ConfigError> {
        self.check_cluster(delta.cluster)?;
        if delta.base != self.position || delta.to < delta.base {
            return Err(ConfigError::WrongBase {
                base: delta.base.version,
                ours: self.position.version,
            });
        }
        let verdicts = delta
            .items
            .iter()
            .map(|item| self.apply_item(item))
            .collect();
        self.position = delta.to;
        Ok(verdicts)
    }

    /// Returns the delta from `self` to `later`, with chains before settings.
    #[must_use]
    pub fn delta_to(&self, later: &Self) -> Delta {
        // These come first, so that no two ranges overlap between two items.
        let mut items = self.retirements_in(later);
        for (node, info) in &later.nodes {
            if self.nodes.get(node) != Some(info) {
                items.push(DeltaItem::Node(info.clone()));
            }
        }
        for (shard, chain) in &later.chains {
            if self.chains.get(shard) != Some(chain) {
                items.push(DeltaItem::Chain(chain.clone()));
            }
        }
        for (&child, &parent) in &later.parents {
            if self.parents.get(&child) != Some(&parent) {
                items.push(DeltaItem::Parent { child, parent });
            }
        }
        for (right, plan) in &later.merges {
            if self.merges.get(right) != Some(plan) {
                items.push(DeltaItem::Merge(*right, Some(plan.clone())));
            }
        }
        let ended = self
            .merges
            .keys()
            .filter(|shard| !later.merges.contains_key(shard));
        items.extend(ended.map(|right| DeltaItem::Merge(*right, None)));
        for shard in later.chains.keys().chain(self.chains.keys()) {
            let (before, after) = (self.learners_of(*shard), later.learners_of(*shard));
            let item = || DeltaItem::Learners(*shard, after.to_vec());
            if before != after && !items.contains(&item()) {
                items.push(item());
            }
        }
        for (shard, nodes) in &later.lost_members {
            if self.lost_members_of(*shard) != nodes {
                items.push(DeltaItem::LostMembers(*shard, nodes.clone()));
            }
        }
        let refilled = self.lost_members.keys();
        let refilled = refilled.filter(|shard| !later.lost_members.contains_key(shard));
        items.extend(refilled.map(|shard| DeltaItem::LostMembers(*shard, Vec::new())));
        for node in self.nodes.keys().filter(|n| !later.nodes.contains_key(n)) {
            items.push(DeltaItem::NodeForgotten(*node));
        }
        if self.settings != later.settings {
            items.push(DeltaItem::Settings(later.settings.clone()));
        }
        if self.masters != later.masters {
            items.push(DeltaItem::Masters(later.masters.clone()));
        }
        if self.candidate != later.candidate {
            items.push(DeltaItem::Candidate(later.candidate.clone()));
        }
        if self.level != later.level {
            items.push(DeltaItem::Level(later.level));
        }
        if self.split_policy != later.split_policy {
            items.extend(later.split_policy.clone().map(DeltaItem::SplitPolicy));
        }
        if self.forced_thaw != later.forced_thaw {
            items.push(DeltaItem::ForcedThaw(later.forced_thaw));
        }
        if self.floors != later.floors {
            items.push(DeltaItem::Floors(later.floors.clone()));
        }
        if self.quotas != later.quotas {
            items.push(DeltaItem::Quotas(later.quotas.clone()));
        }
        if self.standby != later.standby {
            items.push(DeltaItem::Standby(later.standby));
        }
        Delta {
            cluster: self.cluster,
            base: self.position,
            to: later.position,
            items,
        }
    }
}
