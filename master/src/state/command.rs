//! The commands that change the master state, and their results.
//!
//! Raft replicates commands. Each carries the evidence that it relies on, so applying it is pure
//! and gives the same result on every master. Commands are stored as JSON: a new field needs a
//! serde default, and a renamed one needs `#[serde(rename)]`.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::access::{AccessChange, AccessTable, AccountChange};
use catena_proto::config::{ChainConfig, ConfigPosition, Delta, MasterInfo, NodeInfo, Settings};
use catena_proto::floor::Floors;
use catena_proto::ids::{
    ClusterId, DiskId, Epoch, Incarnation, NodeId, Seq, SettingsVersion, ShardId,
};
use catena_proto::level::Level;
use catena_proto::merge::RetiredShard;
use catena_proto::quota::{QuotaChange, Quotas};
use catena_proto::standby::StandbyConfig;
use catena_proto::stop::Process;
use serde::{Deserialize, Serialize};

use super::rollout::RolloutStep;
use super::shards::boundary::ScalingStep;
use super::shards::placement::DesiredNodeState;
use super::shards::scaling::ScalingChange;

/// Wall-clock time in milliseconds since the Unix epoch. Used for display and budgets, never for
/// safety.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WallMs(pub u64);

/// The originator of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Controller {
    /// The membership controller.
    Membership,
    /// The placement controller.
    Placement,
    /// The rollout controller.
    Rollout,
    /// An operator, through the admin API.
    Operator,
    /// The system itself: node registration, cluster creation, graceful shutdown of a node, the
    /// steps of a merge, and the leader's bookkeeping.
    System,
    /// The scaling controller. It acts only at level 3.
    Scaling,
}

impl Controller {
    /// Returns the name used in JSON output and tables.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Membership => "membership",
            Self::Placement => "placement",
            Self::Rollout => "rollout",
            Self::Operator => "operator",
            Self::System => "system",
            Self::Scaling => "scaling",
        }
    }
}

/// A change with its originator and cause, which go into the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The time at which the leader proposed the command.
    pub at: WallMs,
    /// The controller or operator that issued the command.
    pub by: Controller,
    /// The reason for the change, as text for operators.
    pub cause: String,
    /// The change to apply.
    pub change: Change,
}

impl Command {
    /// Returns a copy of the command with another cause.
    ///
    /// The result is stored in the event log, which is replicated state. Masters of all releases
    /// must produce the same text from the same command, so callers must not reword it.
    pub(super) fn with_cause(&self, cause: &str) -> Self {
        Self {
            cause: cause.to_owned(),
            ..self.clone()
        }
    }
}

/// A change to the master state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates the cluster; the first command. It is refused if a cluster with another ID exists,
    /// and does nothing if the ID is the same.
    CreateCluster {
        /// The cluster ID.
        cluster: ClusterId,
        /// The shard boundaries: ascending and non-empty.
        split_keys: Vec<bytes::Bytes>,
        /// The desired number of members per chain.
        replicas: usize,
        /// The number of nodes to wait for. The chains are created (C4) and spread over all nodes
        /// once this many, and at least `replicas`, have registered.
        #[serde(default)]
        nodes: usize,
        /// The initial settings.
        settings: Settings,
    },
    /// Applies a [`Change::CreateCluster`]. If that creates the cluster, it starts at level 4 with
    /// automatic splitting on. It is proposed only if all masters were started with that option.
    CreateWithScaling(Box<Change>),
    /// Registers a node, or updates its addresses. With a new disk ID, the node is no longer the
    /// member that chains list with the old one (C4).
    RegisterNode {
        /// The node.
        node: NodeId,
        /// The disk ID of the node's data directory.
        disk: DiskId,
        /// The gRPC address.
        addr: String,
        /// The HTTP address.
        http: String,
        /// The node's failure domain.
        zone: String,
    },
    /// Moves a `creating` chain to its first serving epoch (C4). Refused unless every member is
    /// confirmed in sync.
    BeginServing {
        /// The shard.
        shard: ShardId,
        /// The chain's expected epoch. The command is refused if the chain is in another.
        expected_epoch: Epoch,
    },
    /// Records that a member is in sync (S2). Refused unless the epoch, membership period and disk
    /// are all current (M2).
    ConfirmInSync {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
        /// The epoch in which the member is in sync.
        epoch: Epoch,
        /// The epoch in which the member joined, which identifies its membership period.
        joined_epoch: Epoch,
        /// The node's disk ID.
        disk: DiskId,
    },
    /// Records that a confirmed member is no longer synced, because its replica was corrupt (S1).
    /// It does not count as in sync until it is confirmed again.
    ///
    /// Does nothing if the membership period or disk is not current. The proposer must keep this
    /// and `ConfirmInSync` in the order of the node's reports.
    LoseSync {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
        /// The epoch in which the member joined, which identifies its membership period.
        joined_epoch: Epoch,
        /// The node's disk ID.
        disk: DiskId,
    },
    /// Moves a chain to its next epoch, subject to rules M1 to M3.
    ReconfigureChain {
        /// The shard.
        shard: ShardId,
        /// The chain's expected epoch. The command is refused if the chain is in another when it is
        /// applied.
        expected_epoch: Epoch,
        /// The reconfiguration to apply.
        step: ChainStep,
    },
    /// Adds a learner, which follows the chain without being a member (M4).
    AddLearner {
        /// The shard.
        shard: ShardId,
        /// The node. The learner entry gets its registered disk.
        node: NodeId,
    },
    /// Removes a learner.
    DropLearner {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
    /// Records that an operator wants this node as a member. The membership controller appends it
    /// once it has caught up.
    WantMember {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
    /// Records that an operator removed this node from the chain, so that no controller adds it
    /// again.
    UnwantMember {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
    /// Sets the desired state of a node: drain, decommission, or return to service.
    WishNode {
        /// The node.
        node: NodeId,
        /// The desired state; `None` clears it.
        wish: Option<DesiredNodeState>,
    },
    /// Requests that a member be replaced by another node, which joins before the member leaves.
    MoveMember {
        /// The shard.
        shard: ShardId,
        /// The member to replace.
        from: NodeId,
        /// The replacement; `None` cancels the move.
        to: Option<NodeId>,
    },
    /// Sets the desired order of a chain's members.
    OrderChain {
        /// The shard.
        shard: ShardId,
        /// Every member once, head first. An empty list cancels the reordering.
        order: Vec<NodeId>,
    },
    /// Splits a shard in two (P1). The upper part gets the ID
    /// [`super::MasterState::next_shard_id`]. Refused below level 3.
    SplitShard {
        /// The shard, which keeps the keys below `key`.
        shard: ShardId,
        /// The chain's expected epoch. The command is refused if the chain is in another.
        epoch: Epoch,
        /// The first key of the new shard.
        key: bytes::Bytes,
    },
    /// Declares groups of keys that no automatic split divides. Refused below level 3.
    AddKeepTogether {
        /// A key prefix, in which `*` stands for one path segment.
        pattern: bytes::Bytes,
    },
    /// Removes a pattern that `AddKeepTogether` added, or the default one. Refused below level 3.
    RemoveKeepTogether {
        /// The pattern.
        pattern: bytes::Bytes,
    },
    /// Unregisters a node that is in no chain. If it comes back, it registers again.
    ForgetNode {
        /// The node.
        node: NodeId,
    },
    /// Changes settings on every node at once, and aborts a rollout in progress. The new values are
    /// validated together with the unchanged ones at the time of apply.
    SetSettings {
        /// The new values, by setting name.
        values: BTreeMap<String, u64>,
    },
    /// Starts, advances or ends a staged rollout of settings.
    Rollout(RolloutStep),
    /// Publishes the voting masters, as agreed in Raft, to nodes and clients.
    SetMasters {
        /// All voters, ordered by ID.
        masters: Vec<MasterInfo>,
    },
    /// Pauses or resumes a controller.
    SwitchController {
        /// The controller's name, one of [`super::CONTROLLERS`].
        name: String,
        /// True to pause, false to resume.
        paused: bool,
    },
    /// Turns automatic splitting on or off, or changes its thresholds. Refused below level 3.
    SetScaling(ScalingChange),
    /// Records when a shard last served a batch that a split could make fail. Needs level 4.
    MarkSingleShardBatches {
        /// The shard.
        shard: ShardId,
        /// The time of the batch; `None` removes the mark.
        at: Option<WallMs>,
    },
    /// Logs the start or end of a hold or alarm. Changes nothing else.
    Note {
        /// The subject of the event, such as `node 3`.
        subject: String,
        /// The action of the event, such as `hold`, `hold-over`, `alarm` or `alarm-over`.
        what: String,
    },
    /// Records that the snapshot store has this position, so the delta history may be trimmed up to
    /// it.
    SnapshotStored(ConfigPosition),
    /// Merges into a restored state what nodes hold and the state lacks: newer chain configs and
    /// unknown nodes.
    Adopt {
        /// The chain configs. Those that are not newer than the state's are ignored.
        chains: Vec<ChainConfig>,
        /// The nodes. Those that are already registered are ignored.
        nodes: Vec<NodeInfo>,
    },
    /// Like `Adopt`, for chains among which are the children of splits. It is proposed only if a
    /// node knows of a split, so only in a cluster that has reached level 3, and raises the state
    /// to that level.
    AdoptSplits {
        /// The chain configs. Those that are not newer than the state's are ignored.
        chains: Vec<ChainConfig>,
        /// The splits, each as the child and its parent. Those that the state has are ignored.
        parents: Vec<(ShardId, ShardId)>,
    },
    /// Adopts the epoch of a forced thaw that a node knows and the restored state does not. Only a
    /// cluster that has reached level 4 has one, so this raises the state to that level.
    AdoptForcedThaw(Epoch),
    /// Records an operator's decision that a restored state stops waiting for missing nodes.
    StopWaiting,
    /// Raises the cluster's protocol level, which enables the features of that level. Masters of
    /// the first release cannot read this command, so it is proposed only once every process
    /// supports the level.
    RaiseLevel {
        /// The new level.
        level: Level,
        /// For level 7: true if the leader does not know the number of replicas. Release 0.6 drops
        /// that mark from its state, so after a rollback the masters may differ in it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_replicas_unknown: bool,
    },
    /// Unfreezes a restored state, with a generation, epochs and a settings version above all that
    /// nodes have seen.
    Thaw {
        /// The newest config position that any node holds.
        seen: ConfigPosition,
        /// The newest settings version that any node holds.
        settings_seen: SettingsVersion,
    },
    /// Freezes the state as after a restore, because a node holds a newer config: the masters were
    /// started from old data. It is proposed only when every master supports level 3.
    Freeze {
        /// The config position of the outdated state. At any other position the command does
        /// nothing.
        expected: ConfigPosition,
    },
    /// Changes the access table. Refused below level 3.
    ChangeAccess(AccessChange),
    /// Replaces the access table with a node's, if that has a greater version. It is proposed only
    /// when every master supports level 3.
    AdoptAccess(Box<AccessTable>),
    /// Applies an authenticated operator's change, and records the operator with its events. It is
    /// proposed only at level 3.
    Audited {
        /// The operator's identity, such as `admin/root`.
        actor: String,
        /// The change to apply.
        change: Box<Change>,
    },
    /// Treats a node like one that keeps failing: it waits before it joins a chain, and is then on
    /// probation. Refused below level 5.
    PenalizeNode {
        /// The node, which was too slow as a member, or made no progress as a learner.
        node: NodeId,
    },
    /// Stores a permit to stop a process, or renews it. Refused below level 6.
    PermitStop {
        /// The number of permits that were ever issued when this one was decided. The command is
        /// refused if there is a later one, which the decision has not counted.
        no: u64,
        /// The node or master.
        process: Process,
        /// The run of the process that may stop; `None` if the leader knows of none.
        incarnation: Option<Incarnation>,
    },
    /// Ends a permit to stop a process, if it still exists. It is proposed only at level 6.
    EndStopPermit {
        /// The permit's number.
        no: u64,
    },
    /// Requests that a shard take over the keys of its right neighbor. The control loop then aligns
    /// their members and plans the merge. Refused below level 5.
    MergeShards {
        /// The shard that continues.
        left: ShardId,
        /// The shard that ends.
        right: ShardId,
    },
    /// Withdraws the request to merge a shard. A pending plan still ends by J7 or J8.
    WithdrawMerge {
        /// Either shard of the merge.
        shard: ShardId,
    },
    /// Publishes the plan of a requested merge (J1). Every member must have reported that it is in
    /// sync in both epochs, with no unfinished split or merge.
    PlanMerge {
        /// The shard that continues.
        left: ShardId,
        /// The left shard's expected epoch.
        left_epoch: Epoch,
        /// The shard that ends.
        right: ShardId,
        /// The right shard's expected epoch.
        right_epoch: Epoch,
    },
    /// Ends a plan without a merge, and moves the right chain above its epochs (J7). The request
    /// stays unless it was withdrawn.
    CancelMerge {
        /// The shard that would have ended.
        right: ShardId,
        /// Its epoch, in which every member has reported that it is in sync and has no seal.
        epoch: Epoch,
    },
    /// Publishes the merged config of a plan, and retires the right shard (J8).
    CompleteMerge {
        /// The shard that ends.
        right: ShardId,
        /// The epoch of the merged config that a node has reported.
        reported: Epoch,
    },
    /// Retires the shards of merges that nodes know of and a restored state does not. Only a
    /// cluster that has reached level 5 has any, so this raises the state to that level.
    AdoptMerges(Vec<(ShardId, RetiredShard)>),
    /// A split, a merge or a verdict of the scaling controller. Refused below level 5.
    Scale(ScalingStep),
    /// Creates the cluster, which gets a floor as soon as it reaches level 6.
    CreateWithFloor {
        /// A [`Change::CreateCluster`] or a [`Change::CreateWithScaling`].
        creation: Box<Change>,
        /// The number of members that must have a write on disk.
        min_copies: usize,
    },
    /// Sets the number of members that must have a write on disk (F1). Refused below level 6.
    SetMinCopies {
        /// The chain; `None` for the cluster and all its chains.
        shard: Option<ShardId>,
        /// From 1 to the desired number of members.
        min_copies: usize,
    },
    /// Adopts newer floors that a node holds into a restored state. Only a cluster that has reached
    /// level 6 has any, so this raises the state to that level.
    AdoptFloors(Floors),
    /// Changes the quota of a prefix or the limits of a user. Refused below level 6.
    ChangeQuota(QuotaChange),
    /// Like [`Change::AdoptFloors`], for quotas.
    AdoptQuotas(Quotas),
    /// Changes passwords, or the users of an etcd namespace. Refused below level 6.
    ChangeAccount(AccountChange),
    /// Sets the desired number of members of every chain. Refused below level 7.
    SetReplicas {
        /// From 1 to the number of nodes.
        replicas: usize,
    },
    /// Applies a [`Change::CreateCluster`] or a [`Change::CreateWithScaling`] with too few replicas,
    /// whose number rises once there are enough nodes. It is proposed only if no master is known to
    /// lack level 7.
    CreateGrowing(Box<Change>),
    /// Applies any other change that creates a cluster. Its first chains are grouped into few sets
    /// of members with one order each, and the largest size of its shards is automatic. Only
    /// masters that support level 7 create a cluster together.
    CreateGrouped(Box<Change>),
    /// Makes the cluster a standby, read-only or open. Refused below level 7, and unless
    /// `changed_at` is the cluster's.
    SetStandby(StandbyConfig),
    /// Like [`Change::AdoptFloors`], for the cluster's mode and level 7.
    AdoptStandby(StandbyConfig),
    /// Applies a change of a standby's follower, unless that has been replaced (V6).
    OfFollower {
        /// The number of the follower.
        follower: u64,
        /// The change to apply.
        change: Box<Change>,
    },
}

/// One reconfiguration of a chain (M1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainStep {
    /// Removes any number of members, provided that M2 holds for each.
    Remove(Vec<Removal>),
    /// Appends a learner as the tail, which starts a new membership period. The previous joiner
    /// must be in sync.
    Append {
        /// The node.
        node: NodeId,
        /// The disk that caught up. The step is refused if the node has registered another since.
        disk: DiskId,
    },
    /// Keeps the members and raises the epoch, to prompt a stale last in-sync member to catch up.
    Reissue,
    /// Recovers a chain that has lost every in-sync member (M3). Only an operator may do this. The
    /// chosen node becomes the only member and is declared in sync; data that only other nodes had
    /// is lost.
    ///
    /// The chain config records the epoch in `recovered`, from which the chosen node learns that it
    /// is in sync. Every other node must discard its log and state and receive a state transfer.
    /// The node starts a new membership period, so that no earlier confirmation, and no earlier
    /// epoch of a former member, can be mistaken for one of the recovered chain.
    Recover {
        /// The node whose data becomes authoritative.
        node: NodeId,
        /// The version that all later writes exceed (V3). It is ignored below level 7.
        #[serde(default, skip_serializing_if = "Seq::is_zero")]
        version_target: Seq,
    },
}

/// A member to remove, with the evidence that its removal is safe (M2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The member.
    pub node: NodeId,
    /// The evidence that allows the removal.
    pub evidence: Evidence,
}

/// The evidence for a removal (M2). Times are offsets from the start of the proposing leader's
/// term, and are only compared with each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Evidence {
    /// The member seems dead, and an in-sync member that stays has reported since its last contact.
    SeemsDead {
        /// The in-sync member that stays.
        survivor: NodeId,
        /// The time of the survivor's latest report.
        survivor_reported: Duration,
        /// The time of the last contact with the member that seems dead.
        last_sign: Duration,
        /// The confirming peer: a node that reports a broken link to that member.
        witness: NodeId,
    },
    /// The member may be alive (stale, drained or removed by an operator), and an in-sync peer that
    /// stays has reported the current epoch.
    Lives {
        /// The in-sync peer that stays.
        fellow: NodeId,
        /// The epoch that the peer reported, which must be the current one.
        epoch: Epoch,
        /// The incarnation of the peer that sent the report.
        incarnation: Incarnation,
    },
    /// The member is not in sync, so it may always be removed.
    Unsynced,
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The cluster config changed by this delta.
    Changed(Delta),
    /// The cluster config is unchanged: the command changed only master-internal state, or had
    /// already been applied.
    Kept,
    /// The command was refused, and the state is unchanged.
    Refused(Refused),
}

/// The reason why a command was refused. Its message names the rule and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    /// The chain's epoch changed after the command was built.
    #[error(
        "shard {shard} is at epoch {held}, but the command expected epoch {expected}: check the \
     chain and retry"
    )]
    EpochMoved {
        /// The shard.
        shard: ShardId,
        /// The chain's current epoch.
        held: Epoch,
        /// The epoch that the command expected.
        expected: Epoch,
    },
    /// The shard does not exist.
    #[error("there is no shard {0}: see `catena chain list`")]
    NoShard(ShardId),
    /// The node is not registered.
    #[error("node {0} is not registered: see `catena node list`")]
    NoNode(NodeId),
    /// A protocol rule forbids the command.
    #[error("{rule} forbids it: {why}")]
    Rule {
        /// The rule, such as `M2`.
        rule: String,
        /// The violation and its remedy.
        why: String,
    },
    /// The command is invalid in the current state.
    #[error("{0}")]
    Invalid(String),
}
