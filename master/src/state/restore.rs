//! Restoring the state from a backup. It stays frozen until the nodes have returned their configs.
//!
//! Nodes may hold configs that are newer than the backup. The newest config of each chain is
//! adopted, and the thaw then moves past it. Epochs are skipped, so that an epoch known only to an
//! absent node is never issued twice (C2). The generation rises above any that a node has seen, so
//! that every node accepts the restored state as newer. The backup's settings become a new settings
//! version. Shard IDs are skipped like epochs, because an absent node may know of a split.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::{
    ChainConfig, ClusterConfig, ConfigPosition, DeltaItem, NodeInfo, Settings,
};
use catena_proto::ids::{Epoch, Generation, SettingsVersion, ShardId};
use catena_proto::level::Level;
use catena_proto::range::printable;
use serde::{Deserialize, Serialize};

use super::command::{Applied, Command, Controller, Refused, WallMs};
use super::history::History;
use super::{
    ChainStep, Change, CreationPlan, MasterState, Mutant, PendingSplit, ReplicasState, ShardRecord,
    first_key,
};

/// The number of epochs that each chain skips at a thaw. It exceeds what the old masters could have
/// issued after the last config that the chain's members received.
const EPOCHS_SKIPPED: u64 = 1_000;
/// The number of shard IDs that a thaw skips. It exceeds the splits that the old masters could have
/// committed without any responding node learning of them.
pub const SHARD_IDS_SKIPPED: u64 = 1_000;

/// The condition on which a restored state thaws.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Frozen {
    /// Every member of every chain must return its config first.
    UntilAllHaveTold,
    /// An operator has given up on the missing nodes; the configs received so far suffice.
    UntilNow,
}

/// The error for restoring a backup that contains no chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the backup contains no chain, so there is nothing to restore: create a new cluster with --bootstrap"
)]
pub struct NothingToRestore;

impl MasterState {
    /// Returns a frozen copy of this state, from which new masters take over the cluster.
    ///
    /// # Errors
    /// [`NothingToRestore`] if the state has no chain.
    pub fn restored(&self, at: WallMs) -> Result<Self, NothingToRestore> {
        if self.config.as_ref().is_none_or(|c| c.chains.is_empty()) {
            return Err(NothingToRestore);
        }
        let command = Command {
            at,
            by: Controller::Operator,
            cause: "the masters were restored from a backup".to_owned(),
            change: Change::StopWaiting,
        };
        let mut state = self.clone();
        state.begin_restore(&command);
        Ok(state)
    }

    /// Freezes a state that is older than a node's config, if it is still at position `expected`.
    pub(super) fn freeze(&mut self, command: &Command, expected: ConfigPosition) -> Applied {
        // The leader compared the nodes with an earlier state. They may only have been ahead of
        // that one.
        if self.position() != expected {
            return Applied::Kept;
        }
        let before = Arc::clone(self.created_config());
        self.begin_restore(command);
        Applied::Changed(before.delta_to(self.created_config()))
    }

    /// Freezes the state, moves it to a new generation, and drops what may be outdated: learners,
    /// sync status, moves, merge requests, the delta history and a rollout in progress.
    fn begin_restore(&mut self, command: &Command) {
        let Some(config) = self.config.as_mut().map(Arc::make_mut) else {
            return;
        };
        config.position = ConfigPosition {
            generation: config.position.generation.next(),
            version: config.position.version.next(),
        };
        // A learner may be a member by now, or gone.
        config.learners.clear();
        // M2: a member that was in sync at the backup may have been removed since, so each must be
        // confirmed again.
        let afresh = |record: &ShardRecord| ShardRecord {
            unwanted: record.unwanted.clone(),
            wanted: record.wanted.clone(),
            split: record.split,
            ceded: record.ceded.clone(),
            // Moves and orders name members that may have changed.
            ..ShardRecord::default()
        };
        let records = self.shards.iter();
        self.shards = records.map(|(s, record)| (*s, afresh(record))).collect();
        // The nodes may hold other configs under the same versions, to which these deltas do not
        // apply.
        self.history = History::default();
        self.frozen = Some(Frozen::UntilAllHaveTold);
        // Settings that were being rolled out are not known to be good.
        if config.candidate.take().is_some() {
            self.rollouts.present = None;
            config.settings = self.settings.write(command, &config.settings);
        }
        self.log(command, "restore", "cluster");
    }

    /// Builds a state from a cluster config, to restore from the snapshot store when no backup
    /// exists.
    #[must_use]
    pub fn from_config(config: ClusterConfig) -> Self {
        // Below level 7, the config does not have the desired length, and all chains may be short.
        let longest = config.chains.values().map(|c| c.members.len()).max();
        let shards = config.chains.keys();
        let mut state = Self {
            plan: CreationPlan {
                replicas: longest.unwrap_or_default(),
                replicas_state: ReplicasState::Unknown,
                ..CreationPlan::default()
            },
            shards: shards
                .map(|shard| (*shard, ShardRecord::default()))
                .collect(),
            ..Self::default()
        };
        let command = Command {
            at: WallMs::default(),
            by: Controller::Operator,
            cause: "restored from a config snapshot".to_owned(),
            change: Change::StopWaiting,
        };
        let mut config = config;
        config.candidate = None;
        config.settings = state.settings.write(&command, &config.settings);
        if let Some(policy) = &config.split_policy {
            state.adopt_split_policy(policy);
        }
        let parents = config.parents.clone();
        state.config = Some(Arc::new(config));
        state.adopt_replicas();
        for (&child, &parent) in &parents {
            state.presume_pending(PendingSplit { parent, child });
        }
        state
    }

    /// Publishes an item that a node holds and that exists only from `level`. A lower level of the
    /// backup is therefore outdated.
    pub(super) fn adopt_at(&mut self, command: &Command, level: Level, item: DeltaItem) -> Applied {
        let held = self.created_config().level;
        let level = held.max(level);
        let mut items = vec![item];
        items.extend((level > held).then_some(DeltaItem::Level(level)));
        items.extend(self.split_policy_item(level));
        let delta = self.publish(items);
        self.log(command, "adopt", "cluster");
        Applied::Changed(delta)
    }

    /// Returns the condition for thawing, or `None` if the state is not frozen.
    #[must_use]
    pub const fn frozen(&self) -> Option<Frozen> {
        self.frozen
    }

    /// Refuses every change to a frozen state, except those that record facts or end the freeze.
    pub(super) fn check_frozen(&self, change: &Change) -> Result<(), Refused> {
        let takes_in = matches!(
            change,
            Change::RegisterNode { .. }
                | Change::SetMasters { .. }
                | Change::SwitchController { .. }
                | Change::SetScaling(_)
                | Change::Note { .. }
                | Change::Adopt { .. }
                | Change::AdoptSplits { .. }
                | Change::AdoptForcedThaw(_)
                | Change::AdoptMerges(_)
                | Change::AdoptFloors(_)
                | Change::AdoptQuotas(_)
                | Change::AdoptStandby(_)
                | Change::Thaw { .. }
                | Change::StopWaiting
                | Change::AdoptAccess(_)
                // The change inside is checked when it is applied.
                | Change::Audited { .. }
                | Change::OfFollower { .. }
        );
        // An older cluster is raised first, also after a restore. No release before 0.7 has logged
        // such a command, so old logs replay as they ran.
        let is_old = self
            .config()
            .is_some_and(|it| it.level < Level::RELEASE_0_6);
        let upgrades = is_old
            && matches!(change, Change::RaiseLevel { level, .. } if *level >= Level::RELEASE_0_7);
        if takes_in || upgrades {
            Ok(())
        } else {
            self.check_not_frozen()
        }
    }

    pub(super) fn check_not_frozen(&self) -> Result<(), Refused> {
        if self.frozen.is_none() {
            return Ok(());
        }
        Err(Refused::Invalid(
            "the masters were restored from a backup and are waiting for every chain member \
             to return its config: `catena status` lists the missing nodes; to continue \
             without them, run `catena master thaw`"
                .to_owned(),
        ))
    }

    pub(super) fn adopt(
        &mut self,
        command: &Command,
        chains: &[ChainConfig],
        nodes: &[NodeInfo],
        parents: &[(ShardId, ShardId)],
    ) -> Result<Applied, Refused> {
        // P9: an operator's recovery adopts the splits that a forced thaw has lost, and undoes the
        // merges that its node has missed. The right shard of a merge need not have a parent.
        let level = self.created_config().level;
        let is_recovery = command.by == Controller::Operator
            && ((!parents.is_empty() && level >= Level::RELEASE_0_4)
                || (chains.len() > 1 && level >= Level::RELEASE_0_5));
        if self.frozen.is_none() && !is_recovery {
            return Err(Refused::Invalid(
                "only a restored state can adopt configs from nodes".to_owned(),
            ));
        }
        let held = self.created_config();
        let newer = |chain: &&ChainConfig| {
            let held = held.chains.get(&chain.shard);
            held.is_none_or(|held| chain.epoch > held.epoch)
        };
        let chains: Vec<ChainConfig> = chains.iter().filter(newer).cloned().collect();
        // A node's own registration takes precedence.
        let unknown = |info: &&NodeInfo| !held.nodes.contains_key(&info.node);
        let nodes: Vec<NodeInfo> = nodes.iter().filter(unknown).cloned().collect();
        let splits = parents.iter();
        let splits = splits.filter(|(child, _)| !held.parents.contains_key(child));
        let splits: BTreeMap<ShardId, ShardId> = splits.copied().collect();
        if chains.is_empty() && nodes.is_empty() && splits.is_empty() {
            return Ok(Applied::Kept);
        }
        for chain in &chains {
            self.check_adoption_voids_merge(chain)?;
        }
        let annotated = command.with_cause(&format!(
            "{} ({} chains, {} nodes)",
            command.cause,
            chains.len(),
            nodes.len()
        ));
        let new_shards: Vec<_> = chains.iter().map(|chain| chain.shard).collect();
        // A split proves that the cluster has reached level 3 since the backup.
        let level =
            Some(Level::RELEASE_0_3).filter(|level| *level > held.level && !splits.is_empty());
        let mut items: Vec<DeltaItem> = nodes
            .into_iter()
            .map(DeltaItem::Node)
            .chain(chains.into_iter().map(DeltaItem::Chain))
            .chain(
                splits
                    .iter()
                    .map(|(&child, &parent)| DeltaItem::Parent { child, parent }),
            )
            .chain(level.map(DeltaItem::Level))
            .collect();
        // These configs come from nodes, and `publish` asserts that its items are valid. An invalid
        // one would stop every master, so they are tried on a copy first.
        let mut trial = (**held).clone();
        for item in &items {
            let taken = trial.apply_item(item);
            taken.map_err(|error| Refused::Invalid(error.to_string()))?;
        }
        let checked = trial.check();
        checked.map_err(|error| Refused::Invalid(error.to_string()))?;
        let start = |shard: &ShardId| first_key(&trial, *shard);
        let fits = |(child, parent)| {
            parent < child && start(parent).is_some() && start(parent) < start(child)
        };
        if !splits.iter().all(fits) {
            return Err(Refused::Invalid(
                "a child must have a higher ID and start key than its parent".to_owned(),
            ));
        }
        for shard in &new_shards {
            items.extend(self.void_merge(command, *shard));
        }
        let delta = self.publish(items);
        for shard in new_shards {
            // A node that was to join may have done so since the backup.
            let mut record = self.shards.get(&shard).cloned().unwrap_or_default();
            if let Some(chain) = trial.chains.get(&shard) {
                record.wanted.retain(|node| chain.position(*node).is_none());
            }
            self.shards.insert(shard, record);
        }
        for (child, parent) in splits {
            self.presume_pending(PendingSplit { parent, child });
        }
        self.log(&annotated, "adopt", "cluster");
        Ok(Applied::Changed(delta))
    }

    /// J7: checks that a chain which a recovery adopts would end the shard's pending merge.
    fn check_adoption_voids_merge(&self, chain: &ChainConfig) -> Result<(), Refused> {
        let node = chain.head().map(|head| head.node);
        let pending = self.pending_merge(chain.shard);
        let voids = pending.is_some_and(|(_, plan)| chain.epoch >= plan.epoch_after());
        let step = node.filter(|_| voids).map(|node| ChainStep::Recover {
            node,
            version_target: chain.version_target,
        });
        self.check_merge_allows(chain.shard, step.as_ref())
    }

    pub(super) fn adopt_forced_thaw(&mut self, command: &Command, epoch: Epoch) -> Applied {
        let held = self.created_config();
        if self.frozen.is_none() || epoch <= held.forced_thaw {
            return Applied::Kept;
        }
        // Only a cluster at level 4 records a forced thaw, so the backup's level is outdated.
        let level = held.level.max(Level::RELEASE_0_4);
        let mut items = vec![DeltaItem::ForcedThaw(epoch)];
        items.extend((level > held.level).then_some(DeltaItem::Level(level)));
        items.extend(self.split_policy_item(level));
        let delta = self.publish(items);
        self.log(command, "adopt", "cluster");
        Applied::Changed(delta)
    }

    pub(super) fn stop_waiting(&mut self, command: &Command) -> Applied {
        if self.frozen == Some(Frozen::UntilAllHaveTold) {
            self.frozen = Some(Frozen::UntilNow);
            self.log(command, "stop-waiting", "cluster");
        }
        Applied::Kept
    }

    /// Unfreezes the state, above every generation, epoch and settings version that nodes have
    /// seen.
    pub(super) fn thaw(
        &mut self,
        command: &Command,
        seen: ConfigPosition,
        settings_seen: SettingsVersion,
    ) -> Result<Applied, Refused> {
        if self.frozen.is_none() {
            return Ok(Applied::Kept);
        }
        let held = Arc::clone(self.created_config());
        // No chain would ever serve those keys again.
        if let Some(key) = first_gap(&held) {
            return Err(Refused::Invalid(format!(
                "no shard has the keys from `{}`: the other half of a split must be adopted first",
                printable(key)
            )));
        }
        let is_forced = self.frozen.take() == Some(Frozen::UntilNow);
        self.drop_outgrown_splits();
        if held.level >= Level::RELEASE_0_3 {
            // An absent node may have a shard under the next IDs, from a split that nobody has
            // reported.
            let highest = self.next_shard_id().get() - 1;
            let skipped = highest.saturating_add(SHARD_IDS_SKIPPED);
            self.shard_ids_skipped_to = Some(ShardId::new(skipped));
        }
        // Masters of the first release do not use the time, and all masters must reach the same
        // state.
        let thawed_at = if held.level >= Level::RELEASE_0_2 {
            command.at
        } else {
            WallMs::default()
        };
        let reuses = self.has_mutant(Mutant::EpochsReused);
        // J7: a merged config, which only an absent node may hold, continues from the higher epoch
        // of two chains. Both must skip past it.
        let highest = held.chains.values().map(|chain| chain.epoch).max();
        let floor = highest.filter(|_| held.level >= Level::RELEASE_0_5);
        let beyond = |chain: &ChainConfig| ChainConfig {
            epoch: if reuses {
                chain.epoch.next()
            } else {
                epoch_after_restore(floor.unwrap_or(chain.epoch), thawed_at)
            },
            ..chain.clone()
        };
        let settings: Settings = self
            .settings
            .write_after(command, &held.settings, settings_seen);
        let chains: Vec<ChainConfig> = held.chains.values().map(beyond).collect();
        let forced = chains.iter().map(|chain| chain.epoch).min();
        let forced = forced.filter(|_| is_forced && held.level >= Level::RELEASE_0_4);
        let items = chains
            .into_iter()
            .map(DeltaItem::Chain)
            .chain(
                held.merges
                    .keys()
                    .map(|shard| DeltaItem::Merge(*shard, None)),
            )
            .chain([DeltaItem::Settings(settings)])
            .chain(forced.map(DeltaItem::ForcedThaw))
            .collect();
        let generation =
            generation_after_restore(held.position.generation, seen.generation, thawed_at);
        let delta = self.publish_in(generation, items);
        self.log(command, "thaw", "cluster");
        Ok(Applied::Changed(delta))
    }
}

/// Returns the end of a shard's range at which no other shard starts.
pub(super) fn first_gap(config: &ClusterConfig) -> Option<&Bytes> {
    let ranges = || config.chains.values().map(|chain| &chain.range);
    let starts: BTreeSet<&Bytes> = ranges().map(|range| &range.start).collect();
    let mut ends = ranges().filter_map(|range| range.end.as_ref());
    ends.find(|end| !starts.contains(end))
}

/// Returns an epoch that no node has seen, including an absent node that accepted an earlier
/// restore of the same backup. It is at least the Unix time in milliseconds; masters issue far
/// fewer than one epoch per millisecond.
fn epoch_after_restore(reported: Epoch, at: WallMs) -> Epoch {
    Epoch::new(reported.get().saturating_add(EPOCHS_SKIPPED).max(at.0))
}

/// Returns a generation that no node has seen. An absent node may hold the generation of an earlier
/// restore and cannot be queried, so the generation is at least the Unix time in milliseconds. Only
/// if the clock went backward does it depend on the reported generations alone.
fn generation_after_restore(ours: Generation, seen: Generation, at: WallMs) -> Generation {
    ours.max(seen.next()).max(Generation::new(at.0))
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainPhase, KeyRange, Member};
    use catena_proto::ids::{ClusterId, DiskId, NodeId, ShardId};

    use super::*;

    /// Returns the chain's epoch after restoring `backup` at the time `ms`.
    fn restored_at(backup: &MasterState, ms: u64) -> Epoch {
        let at = WallMs(ms);
        let mut state = backup.restored(at).expect("it holds a chain");
        state.apply(&Command {
            at,
            by: Controller::System,
            cause: "a test".to_owned(),
            change: Change::Thaw {
                seen: ConfigPosition::default(),
                settings_seen: SettingsVersion::default(),
            },
        });
        let config = state.config().expect("there is a cluster");
        config.chains[&ShardId::new(1)].epoch
    }

    #[test]
    fn a_second_restore_of_a_backup_reuses_no_epoch() {
        let mut config = ClusterConfig::empty(ClusterId::new(7));
        let member = Member {
            node: NodeId::new(1),
            disk: DiskId::new(1),
            joined_epoch: Epoch::new(1),
        };
        let chain = ChainConfig {
            shard: ShardId::new(1),
            epoch: Epoch::new(5),
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: vec![member],
        };
        config.chains.insert(chain.shard, chain);
        let of_first_release = MasterState::from_config(config.clone());
        assert_eq!(restored_at(&of_first_release, 1_800_000), Epoch::new(1005));
        config.level = Level::RELEASE_0_2;
        let backup = MasterState::from_config(config);
        let epochs = [1_800_000, 1_801_000].map(|ms| restored_at(&backup, ms));
        assert!(epochs[0] < epochs[1], "{epochs:?}");
        // With a clock that went backward, only the skipped epochs remain.
        assert_eq!(restored_at(&backup, 0), Epoch::new(1005));
    }
}
