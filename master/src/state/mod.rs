//! The replicated state machine of the masters: commands in, config deltas and events out.
//!
//! [`MasterState::apply`] is the only way to change the state. It uses no clock and makes no
//! decisions: commands carry their evidence, so masters that apply the same log hold the same
//! state, even across releases. Nodes and clients see only the [`ClusterConfig`]. Sync status,
//! operator requests, the delta history and the event log are internal to the masters.
//!
//! - [`command`]: the commands and their results;
//! - `cluster`, [`bootstrap`]: cluster creation, node registration and controller switches;
//! - `shards`, which has these modules:
//!   - [`chains`]: the commands that change one shard and its [`ShardRecord`];
//!   - [`reconfigure`]: the rules for a chain's next config;
//!   - [`placement`]: drains, moves and chain orders;
//!   - `voluntary`: the rule that those keep a chain's floor;
//!   - `split`, [`keep_together`]: shard splits, and the key prefixes that they do not divide;
//!   - `floor`, `replicas`: the number of copies that a write needs, and that a chain should have;
//!   - `merge`, `retired`: shard merges, and the shards that they have ended;
//!   - `scaling`, `boundary`: the policy of automatic splits and merges, and what they remember;
//! - `settings`, [`rollout`]: settings versions and their rollout;
//! - `restore`: freezing and thawing a restored state;
//! - `backed_up`: the state that a restore of keys carries;
//! - `access`: users, roles and revoked certificates;
//! - `quotas`: the limits of prefixes and users;
//! - [`history`], [`event`]: the delta history and the event log;
//! - `ledger`: the past failures and removals that budgets and waits depend on;
//! - `stop_permits`: what planned stops depend on;
//! - `invariants`: the checks after each command.

mod access;
mod backed_up;
pub mod bootstrap;
mod cluster;
pub mod command;
pub mod event;
pub mod history;
mod invariants;
pub(crate) mod ledger;
mod mutant;
mod quotas;
mod restore;
pub mod rollout;
mod settings;
mod shards;
mod standby;
pub(crate) mod stop_permits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::access::Identity;
use catena_proto::config::{
    Acceptance, ChainConfig, ClusterConfig, ConfigPosition, Delta, DeltaItem,
};
use catena_proto::ids::{ClusterId, Generation, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits::CHAIN_MEMBERS_MAX;
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

pub use self::shards::ShardRecord;
pub use self::shards::boundary::ScalingStep;
pub(crate) use self::shards::boundary::{Boundary, Origin, ScalingMemory};
pub use self::shards::keep_together::KeepTogether;
pub(crate) use self::shards::merge::MergeRequest;
pub(crate) use self::shards::merge::first_key;
pub use self::shards::placement::{DesiredNodeState, next_to_rejoin};
pub use self::shards::reconfigure::{StepContext, next_chain_config};
pub use self::shards::replicas::ReplicasState;
pub use self::shards::scaling::{SCALING, SHARD_BYTES_AUTO, ScalingChange, ScalingPolicy};
pub use self::shards::split::PendingSplit;
pub(crate) use self::shards::voluntary::TooFewCopies;
pub use self::shards::{chains, keep_together, placement, reconfigure};
pub use command::{
    Applied, ChainStep, Change, Command, Controller, Evidence, Refused, Removal, WallMs,
};
pub use event::Event;
pub use mutant::Mutant;
pub use restore::{Frozen, NothingToRestore, SHARD_IDS_SKIPPED};
pub use settings::{SETTINGS_VERSIONS_MAX, SettingsEntry};

/// The names of the controllers that can be paused.
pub const CONTROLLERS: &[&str] = &["membership", "placement", "rollout", SCALING];

/// The state that the masters replicate. It starts without a cluster; the first command is
/// `CreateCluster`.
///
/// Readers hold immutable versions, and each change creates a new one. Collections that grow with
/// the cluster are shared between versions ([`SharedMap`]), so the cost of a change depends only on
/// what it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterState {
    /// The cluster config that nodes and clients see; `None` before the first command.
    #[serde(with = "shared")]
    config: Option<Arc<ClusterConfig>>,
    /// The first shard layout, and the number of replicas.
    plan: CreationPlan,
    /// One record for each chain of the config.
    shards: SharedMap<ShardId, ShardRecord>,
    /// The nodes that are being drained, decommissioned or returned to service.
    #[serde(default, rename = "wishes")]
    desired_states: BTreeMap<NodeId, DesiredNodeState>,
    /// The names of the paused controllers.
    paused: BTreeSet<String>,
    settings: settings::SettingsLog,
    #[serde(default)]
    rollouts: rollout::Rollouts,
    history: history::History,
    events: event::EventLog,
    /// The condition for thawing, while a restored state waits for the nodes' configs; otherwise
    /// `None`.
    #[serde(default)]
    frozen: Option<Frozen>,
    #[serde(default, skip_serializing_if = "access::SharedTable::is_unused")]
    access: access::SharedTable,
    #[serde(default, skip_serializing_if = "KeepTogether::is_default")]
    keep_together: KeepTogether,
    /// The highest shard ID that masters may have issued before the last restore, or have retired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard_ids_skipped_to: Option<ShardId>,
    #[serde(default, skip_serializing_if = "ScalingPolicy::is_default")]
    scaling: ScalingPolicy,
    #[serde(default, skip_serializing_if = "ScalingMemory::is_empty")]
    scaling_memory: ScalingMemory,
    /// The past failures and removals; `None` below level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ledger: Option<ledger::Ledger>,
    /// The processes that may stop. Unused below level 6.
    #[serde(default, skip_serializing_if = "stop_permits::StopPermits::is_unused")]
    stop_permits: stop_permits::StopPermits,
    /// The enabled mutant. Production builds do not have this field.
    #[cfg(feature = "mutants")]
    #[serde(skip)]
    mutant: Option<Mutant>,
}

/// The parameters for creating the chains once enough nodes have registered. The number of replicas
/// stays in use afterward.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CreationPlan {
    split_keys: Vec<bytes::Bytes>,
    replicas: usize,
    #[serde(default)]
    nodes: usize,
    /// The floor that the cluster gets when it reaches level 6. A cluster that an earlier release
    /// has created gets none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    min_copies: Option<usize>,
    /// The change of `replicas` that is still to come, or under way.
    #[serde(default, skip_serializing_if = "ReplicasState::is_settled")]
    replicas_state: ReplicasState,
    /// True until the chains are created, if they are grouped into few sets with one order each.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_grouped: bool,
}

impl MasterState {
    /// Returns a state without a cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`MasterState::new`], with a mutant enabled. Builds without the `mutants` feature
    /// ignore it.
    #[must_use]
    pub fn with_mutant(mutant: Option<Mutant>) -> Self {
        #[cfg(feature = "mutants")]
        let state = Self {
            mutant,
            ..Self::default()
        };
        #[cfg(not(feature = "mutants"))]
        let state = {
            let _ = mutant;
            Self::default()
        };
        state
    }

    /// Returns true if `mutant` is enabled. Always false without the `mutants` feature.
    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        #[cfg(feature = "mutants")]
        let has_mutant = self.mutant == Some(mutant);
        #[cfg(not(feature = "mutants"))]
        let has_mutant = {
            let _ = mutant;
            false
        };
        has_mutant
    }

    /// Applies one command from the log, deterministically.
    ///
    /// Proposing a command twice is harmless: the second one returns [`Applied::Kept`], or is
    /// refused because the epoch has changed.
    pub fn apply(&mut self, command: &Command) -> Applied {
        self.open_ledger();
        let before = self.position();
        let outcome = self.change(command);
        // The command may have raised the level.
        self.open_ledger();
        let applied = outcome.unwrap_or_else(Applied::Refused);
        let applied = self.settle_floors(command, applied);
        self.end_lowering();
        match &applied {
            Applied::Changed(delta) => {
                assert_eq!(
                    delta.base, before,
                    "a delta starts at the previous position"
                );
                assert_eq!(
                    delta.to,
                    self.position(),
                    "a delta ends at the new position"
                );
            }
            Applied::Kept | Applied::Refused(_) => {
                assert_eq!(
                    before,
                    self.position(),
                    "the config changes only with a delta"
                );
            }
        }
        if cfg!(debug_assertions) {
            self.check_after(&command.change);
        }
        applied
    }

    fn change(&mut self, command: &Command) -> Result<Applied, Refused> {
        self.check_frozen(&command.change)?;
        match &command.change {
            Change::CreateCluster {
                cluster,
                split_keys,
                replicas,
                nodes,
                settings,
            } => {
                let plan = CreationPlan {
                    split_keys: split_keys.clone(),
                    replicas: *replicas,
                    nodes: *nodes,
                    ..CreationPlan::default()
                };
                self.create_cluster(command, *cluster, plan, settings)
            }
            Change::CreateWithScaling(creation) => self.create_with_scaling(command, creation),
            Change::CreateWithFloor {
                creation,
                min_copies,
            } => self.create_with_floor(command, creation, *min_copies),
            Change::CreateGrowing(creation) => self.create_growing(command, creation),
            Change::CreateGrouped(creation) => self.create_grouped(command, creation),
            _ if self.config.is_none() => Err(Refused::Invalid(
                "there is no cluster yet: start a master with `--bootstrap`".into(),
            )),
            Change::RegisterNode {
                node,
                disk,
                addr,
                http,
                zone,
            } => self.register_node(
                command,
                catena_proto::config::NodeInfo {
                    node: *node,
                    disk: *disk,
                    addr: addr.clone(),
                    http: http.clone(),
                    zone: zone.clone(),
                },
            ),
            Change::BeginServing {
                shard,
                expected_epoch,
            } => self.begin_serving(command, *shard, *expected_epoch),
            Change::ConfirmInSync {
                shard,
                node,
                epoch,
                joined_epoch,
                disk,
            } => self.confirm_in_sync(command, *shard, *node, *epoch, (*disk, *joined_epoch)),
            Change::LoseSync {
                shard,
                node,
                joined_epoch,
                disk,
            } => self.lose_sync(command, *shard, *node, (*disk, *joined_epoch)),
            Change::ReconfigureChain {
                shard,
                expected_epoch,
                step,
            } => self.reconfigure_chain(command, *shard, *expected_epoch, step),
            Change::AddLearner { shard, node } => self.add_learner(command, *shard, *node),
            Change::DropLearner { shard, node } => self.drop_learner(command, *shard, *node),
            Change::WantMember { shard, node } => self.want_member(command, *shard, *node),
            Change::UnwantMember { shard, node } => self.unwant_member(command, *shard, *node),
            Change::WishNode { node, wish } => self.set_desired_state(command, *node, *wish),
            Change::MoveMember { shard, from, to } => self.move_member(command, *shard, *from, *to),
            Change::OrderChain { shard, order } => self.order_chain(command, *shard, order),
            Change::SplitShard { shard, epoch, key } => {
                self.split_shard(command, *shard, *epoch, key)
            }
            Change::MergeShards { left, right } => self.merge_shards(command, *left, *right),
            Change::WithdrawMerge { shard } => Ok(self.withdraw_merge(command, *shard)),
            Change::PlanMerge {
                left,
                left_epoch,
                right,
                right_epoch,
            } => self.plan_merge(command, (*left, *left_epoch), (*right, *right_epoch)),
            Change::CancelMerge { right, epoch } => self.cancel_merge(command, *right, *epoch),
            Change::CompleteMerge { right, reported } => {
                self.complete_merge(command, *right, *reported)
            }
            Change::AdoptMerges(retired) => self.adopt_merges(command, retired),
            Change::SetMinCopies { shard, min_copies } => {
                self.set_min_copies(command, *shard, *min_copies)
            }
            Change::SetReplicas { replicas } => self.set_replicas(command, *replicas),
            Change::AdoptFloors(floors) => self.adopt_floors(command, floors),
            Change::ChangeAccount(change) => self.change_account(command, change),
            Change::ChangeQuota(change) => self.change_quota(command, change),
            Change::AdoptQuotas(quotas) => self.adopt_quotas(command, quotas),
            Change::SetStandby(wanted) => self.set_standby(command, *wanted),
            Change::AdoptStandby(standby) => Ok(self.adopt_standby(command, *standby)),
            Change::OfFollower { follower, change } => {
                self.check_follower(*follower)?;
                self.change(&Command {
                    change: (**change).clone(),
                    ..command.clone()
                })
            }
            Change::AddKeepTogether { pattern } => self.add_keep_together(command, pattern),
            Change::RemoveKeepTogether { pattern } => self.remove_keep_together(command, pattern),
            Change::ForgetNode { node } => self.forget_node(command, *node),
            Change::PenalizeNode { node } => self.penalize_node(command, *node),
            &Change::PermitStop {
                no,
                process,
                incarnation,
            } => self.permit_stop(
                command,
                stop_permits::StopPermit {
                    no,
                    process,
                    incarnation,
                },
            ),
            Change::EndStopPermit { no } => Ok(self.end_stop_permit(command, *no)),
            Change::SetSettings { values } => self.set_settings(command, values),
            Change::SetMasters { masters } => self.set_masters(command, masters),
            Change::Rollout(step) => self.step_rollout(command, step),
            &Change::RaiseLevel {
                level,
                is_replicas_unknown,
            } => {
                self.agree_on_replicas(level, is_replicas_unknown);
                Ok(self.raise_level(command, level))
            }
            Change::SwitchController { name, paused } => {
                self.switch_controller(command, name, *paused)
            }
            Change::SetScaling(change) => self.set_scaling(command, change),
            Change::Scale(step) => self.step_scaling(command, step),
            Change::MarkSingleShardBatches { shard, at } => {
                self.record_mut(*shard)?.single_shard_batch_at = *at;
                Ok(Applied::Kept)
            }
            Change::Note { subject, what } => Ok(self.note(command, subject, what)),
            Change::SnapshotStored(position) => self.snapshot_stored(*position),
            Change::Adopt { chains, nodes } => self.adopt(command, chains, nodes, &[]),
            Change::AdoptSplits { chains, parents } => self.adopt(command, chains, &[], parents),
            Change::AdoptForcedThaw(epoch) => Ok(self.adopt_forced_thaw(command, *epoch)),
            Change::Freeze { expected } => Ok(self.freeze(command, *expected)),
            Change::StopWaiting => Ok(self.stop_waiting(command)),
            Change::Thaw {
                seen,
                settings_seen,
            } => self.thaw(command, *seen, *settings_seen),
            Change::ChangeAccess(change) => self.change_access(command, change),
            Change::AdoptAccess(table) => Ok(self.adopt_access(command, table)),
            Change::Audited { actor, change } => self.audited(command, actor, change),
        }
    }

    /// Returns the cluster ID, or `None` before the first command.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.config.as_ref().map(|config| config.cluster)
    }

    /// The cluster config that nodes and clients see; `None` before the first command.
    #[must_use]
    pub const fn config(&self) -> Option<&Arc<ClusterConfig>> {
        self.config.as_ref()
    }

    /// Returns the position of [`MasterState::config`], or zero before the first command.
    #[must_use]
    pub fn position(&self) -> ConfigPosition {
        let config = self.config.as_ref();
        config.map(|config| config.position).unwrap_or_default()
    }

    /// Returns one delta from `held` to the current position. It has no items if they are equal.
    ///
    /// Returns `None` if the history does not reach back to `held`, or if `held` belongs to another
    /// generation or is ahead. The zero position of a node without a config works while the history
    /// reaches back to the first command.
    #[must_use]
    pub fn delta_since(&self, held: ConfigPosition) -> Option<Delta> {
        let config = self.config.as_ref()?;
        if held == config.position {
            return Some(Delta {
                cluster: config.cluster,
                base: held,
                to: held,
                items: Vec::new(),
            });
        }
        self.history.since(held)
    }

    /// Returns the number of items in [`MasterState::delta_since`], without building the delta.
    #[must_use]
    pub fn items_since(&self, held: ConfigPosition) -> Option<usize> {
        if held == self.position() {
            self.config.as_ref().map(|_| 0)
        } else {
            self.history.items_since(held)
        }
    }

    /// Returns true if [`MasterState::delta_since`] has at least `count` items. It stops counting
    /// there.
    pub(crate) fn has_items_since(&self, held: ConfigPosition, count: usize) -> bool {
        self.history.has_items_since(held, count)
    }

    /// Returns the record of a shard, or `None` if its chain does not exist.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&ShardRecord> {
        self.shards.get(&shard)
    }

    /// Returns the records of all shards, ordered by ID.
    pub fn shards(&self) -> impl Iterator<Item = (&ShardId, &ShardRecord)> {
        self.shards.iter()
    }

    /// Returns each chain with its record, ordered by ID. It is cheaper than a lookup per chain.
    pub(crate) fn chains_with_records(&self) -> impl Iterator<Item = (&ChainConfig, &ShardRecord)> {
        let chains = self.config.iter().flat_map(|config| &config.chains);
        let mut records = self.shards.iter().peekable();
        chains.filter_map(move |(shard, chain)| {
            while records.next_if(|(other, _)| *other < shard).is_some() {}
            let (_, record) = records.next_if(|(other, _)| *other == shard)?;
            Some((chain, record))
        })
    }

    /// Returns the newest events, oldest first; at most [`event::EVENTS_MAX`].
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.lines()
    }

    /// Returns true if the controller is paused. See [`CONTROLLERS`] for the names.
    #[must_use]
    pub fn is_paused(&self, controller: &str) -> bool {
        self.paused.contains(controller)
    }

    /// Returns the desired number of members per chain, or 0 before the first command.
    #[must_use]
    pub const fn replicas_wanted(&self) -> usize {
        self.plan.replicas
    }

    /// Returns the newest position known to be in the snapshot store, or zero if there is none.
    #[must_use]
    pub const fn snapshot_position(&self) -> ConfigPosition {
        self.history.stored()
    }

    /// Returns the number of entries (chains, nodes, records, deltas and events) that this state
    /// does not share with `earlier`. The commands in between copied these.
    #[must_use]
    pub fn copied_since(&self, earlier: &Self) -> usize {
        let configs = self.config.as_ref().zip(earlier.config.as_ref());
        let seen = configs.map_or(0, |(now, then)| {
            now.chains.copied_since(&then.chains) + now.nodes.copied_since(&then.nodes)
        });
        seen + self.shards.copied_since(&earlier.shards)
            + self.history.copied_since(&earlier.history)
            + self.events.copied_since(&earlier.events)
    }

    /// Returns the cluster config. [`MasterState::change`] has checked that it exists.
    fn created_config(&self) -> &Arc<ClusterConfig> {
        self.config
            .as_ref()
            .expect("`change` refuses everything before there is a cluster")
    }

    fn chain(&self, shard: ShardId) -> Result<&ChainConfig, Refused> {
        let chain = self.created_config().chains.get(&shard);
        chain.ok_or_else(|| self.no_shard(shard))
    }

    /// Applies `items` to the cluster config as its next version, and returns the delta.
    ///
    /// The items pass through the same function that nodes apply them with, so the delta cannot
    /// differ from what happened here.
    fn publish(&mut self, items: Vec<DeltaItem>) -> Delta {
        self.publish_in(self.position().generation, items)
    }

    /// Like [`MasterState::publish`], and moves the config to `generation`.
    fn publish_in(&mut self, generation: Generation, mut items: Vec<DeltaItem>) -> Delta {
        items.extend(self.lost_member_items(&items));
        let config = self
            .config
            .as_mut()
            .expect("`change` refuses everything before there is a cluster");
        let base = config.position;
        let delta = Delta {
            cluster: config.cluster,
            base,
            to: ConfigPosition {
                generation,
                version: base.version.next(),
            },
            items,
        };
        let verdicts = Arc::make_mut(config).apply(&delta);
        let taken = verdicts
            .as_ref()
            .is_ok_and(|all| all.iter().all(|one| *one == Ok(Acceptance::Newer)));
        assert!(
            taken,
            "C1: every item of a delta is newer than what it replaces: {verdicts:?}"
        );
        self.history.push(delta.clone());
        if self.has_mutant(Mutant::HistoryForgotten) {
            self.history.forget();
        }
        delta
    }

    fn log(&mut self, command: &Command, action: &str, subject: &str) {
        let version = self.position().version;
        self.events.write(command, action, subject, version);
    }
}

/// Serializes the config as a plain value, without its `Arc`.
mod shared {
    use std::sync::Arc;

    use catena_proto::config::ClusterConfig;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(
        config: &Option<Arc<ClusterConfig>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        config.as_deref().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Arc<ClusterConfig>>, D::Error> {
        Ok(Option::<ClusterConfig>::deserialize(from)?.map(Arc::new))
    }
}

/// Attribution of events to the authenticated operator who caused them.
impl MasterState {
    /// Returns the identity that requested the event with this number, such as `admin/root`.
    /// Returns `None` if a controller or an anonymous operator did.
    #[must_use]
    pub fn actor_of(&self, event_no: u64) -> Option<&str> {
        self.events.actor_of(event_no)
    }

    /// Returns `command` with its actor, or unchanged if the cluster's level does not allow that.
    #[must_use]
    pub fn attributed(&self, command: Command, actor: &Identity) -> Command {
        if !self.supports_access() {
            return command;
        }
        let change = Change::Audited {
            actor: actor.to_string(),
            change: Box::new(command.change),
        };
        Command { change, ..command }
    }

    /// Applies `change`, and records `actor` for each event that it logs.
    fn audited(
        &mut self,
        command: &Command,
        actor: &str,
        change: &Change,
    ) -> Result<Applied, Refused> {
        let before = self.events.newest();
        let applied = match change {
            Change::Audited { .. } => {
                return Err(Refused::Invalid("a command has only one actor".to_owned()));
            }
            // Unlike a repeated alarm, a repeated action is news, unless it was proposed twice.
            Change::Note { subject, what } => {
                let is_duplicate = self.events().next_back().is_some_and(|last| {
                    (last.at, &last.action, &last.subject) == (command.at, what, subject)
                        && self.actor_of(last.no) == Some(actor)
                });
                if !is_duplicate {
                    self.log(command, what, subject);
                }
                Applied::Kept
            }
            change => self.change(&Command {
                at: command.at,
                by: command.by.clone(),
                cause: command.cause.clone(),
                change: change.clone(),
            })?,
        };
        self.events.attribute_after(before, actor);
        Ok(applied)
    }
}

/// The members that short chains have lost, which the config lists from level 6.
///
/// A node is not ready while a chain that lost it is short. It cannot know that by itself: it may
/// have been down, or have a new disk. No controller may depend on these lists.
impl MasterState {
    /// Returns the items that keep the lists up to date with the chains among `items`.
    fn lost_member_items(&self, items: &[DeltaItem]) -> Vec<DeltaItem> {
        let config = self.created_config();
        if config.level < Level::RELEASE_0_6 {
            return Vec::new();
        }
        let changed = items.iter().filter_map(|item| {
            let DeltaItem::Chain(next) = item else {
                return None;
            };
            let lost = self.lost_members(next, items);
            let is_changed = lost != config.lost_members_of(next.shard);
            is_changed.then_some(DeltaItem::LostMembers(next.shard, lost))
        });
        changed.collect()
    }

    /// Returns the nodes that `next` has lost since the chain last had its desired length.
    fn lost_members(&self, next: &ChainConfig, items: &[DeltaItem]) -> Vec<NodeId> {
        if next.members.len() >= self.replicas_wanted() {
            return Vec::new();
        }
        let config = self.created_config();
        // The child of a short chain lacks the same members.
        let parent = || config.chains.get(&parent_in(items, next.shard)?);
        let Some(held) = config.chains.get(&next.shard).or_else(parent) else {
            return Vec::new();
        };
        // A member that leaves for a reordering is nearly current, and rejoins at once.
        let order = self.shard(held.shard).map_or(&[][..], |r| r.order());
        let members = held.members.iter().map(|member| member.node);
        let mut lost = config.lost_members_of(held.shard).to_vec();
        lost.retain(|node| held.position(*node).is_none());
        lost.extend(members.filter(|node| !order.contains(node)));
        lost.retain(|node| next.position(*node).is_none());
        lost.drain(..lost.len().saturating_sub(CHAIN_MEMBERS_MAX));
        lost
    }
}

/// Returns the shard from which `items` split off `shard`.
fn parent_in(items: &[DeltaItem], shard: ShardId) -> Option<ShardId> {
    items.iter().find_map(|item| match item {
        DeltaItem::Parent { child, parent } if *child == shard => Some(*parent),
        _ => None,
    })
}
