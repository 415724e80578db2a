//! The names that catena 0.2 exported and that have since been renamed or moved.
//!
//! Each module here is re-exported, hidden, at its old path. Nothing in this crate may use them.
#![allow(missing_docs, reason = "each item is documented under its new name")]

use std::path::Path;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition};
use catena_proto::ids::{DiskId, Generation, NodeId, ShardId};
use catena_proto::time::Mono;
use catena_wal::{Disk, LogOptions};

use crate::control::{Discrepancy, DiscrepancyAges, Explanation, HeldConfigs, Observed};
use crate::leader::push_tracker::PushTracker;
use crate::raft::{
    ChangePreview, FatalSignal, LogStore, MembershipChange, MembershipError, RaftHandle,
    StartError, StorageError,
};
use crate::rollout::RolloutController;
use crate::state::{Command, DesiredNodeState, MasterState, ShardRecord, WallMs};

pub mod bootstrap {
    pub use crate::state::bootstrap::{
        BootstrapError, EVEN_SHARDS_MAX, Plan, even_split_keys, initial_config as creating,
        serving_config as serving,
    };
}

pub mod push {
    pub use crate::leader::push_tracker::DuePush as Due;
    pub use crate::leader::push_tracker::{
        catch_up_delta as way, full_delta as everything, is_large_config as is_bulk,
    };
    #[deprecated(note = "renamed to `PushTracker`")]
    pub type Pushes = crate::leader::push_tracker::PushTracker;
}

pub mod weight {
    pub use crate::size::measure as weigh;
    #[deprecated(note = "renamed to `StateSize`")]
    pub type Weight = crate::size::StateSize;
}

pub(crate) mod control {
    pub use crate::control::ParseTargetError as NoThing;
    pub use crate::control::RebalanceStep as Better;
    pub use crate::control::{explain as why, nodes_to_query as to_ask};
    #[deprecated(note = "renamed to `ObservedNode`")]
    pub type NodeSeen = crate::control::ObservedNode;
    pub use crate::control::SlowComponent as Part;
    #[deprecated(note = "renamed to `PushRefusal`")]
    pub type Refusal = crate::control::PushRefusal;
    #[deprecated(note = "renamed to `ReceivedReport`")]
    pub type Reported = crate::control::ReceivedReport;
    pub use crate::control::AbsenceReason as SignGone;
    #[deprecated(note = "renamed to `DiscrepancyAges`")]
    pub type Since = crate::control::DiscrepancyAges;
    pub use crate::control::Target as Thing;
    #[deprecated(note = "renamed to `HeldConfigs`")]
    pub type Told = crate::control::HeldConfigs;
    pub use crate::control::DropReason as UselessWhy;
    #[deprecated(note = "renamed to `Explanation`")]
    pub type Why = crate::control::Explanation;
}

pub(crate) mod control_limits {
    pub use crate::control::limits::{
        ALARM_AFTER as NOTED_AFTER, ALARM_DURATION_MIN as NOTE_STANDS,
        EXCLUSION_INTERVAL as EXCLUSION_EVERY, MOVE_CANCELED_AFTER as MOVE_GIVEN_UP_AFTER,
        MOVES_DIVISOR as MOVES_PART, NEW_LEADER_GRACE as GRACE,
        PUSH_RETRY_AFTER as PUSH_AGAIN_AFTER, REBALANCE_AFTER as TIDY_AFTER,
        REISSUE_INTERVAL as REISSUE_EVERY, SLOW_ALARM_AFTER as SLOW_NOTED_AFTER,
        SLOW_HEAD_DEMOTED_AFTER as SLOW_HEAD_TURNED_AFTER, SYNC_UPDATES_MAX as TAKEN_OVER_AT_ONCE,
        TRANSFERS_MIN as COPIES_MIN, out_of_service_max as out_max, transfers_max as copies_max,
    };
}

pub(crate) mod raft {
    pub use crate::raft::CommandBatch as Commands;
    pub use crate::raft::FatalSignal as Alarm;
    pub use crate::raft::InitMode as Beginning;
    pub use crate::raft::LogStopper as LogStop;
    pub use crate::raft::MembershipChange as MembersChange;
    pub use crate::raft::MembershipError as MembersError;
    #[deprecated(note = "renamed to `ChangePreview`")]
    pub type Outlook = crate::raft::ChangePreview;
    #[deprecated(note = "renamed to `RaftStatus`")]
    pub type RaftView = crate::raft::RaftStatus;
    pub use crate::raft::SnapshotStopper as SnapshotStop;
}

pub(crate) mod rollout {
    #[deprecated(note = "renamed to `RolloutController`")]
    pub type Progress = crate::rollout::RolloutController;
}

pub(crate) mod rollout_gate {
    pub use crate::rollout::gate::evaluate as judge;
    #[deprecated(note = "renamed to `Comparison`")]
    pub type Compared = crate::rollout::gate::Comparison;
}

pub(crate) mod rollout_limits {
    pub use crate::rollout::limits::{
        AFFECTED_ONE_IN as ONE_OF, HOLD_AFTER as NOTED_AFTER, VERSUS_BASELINE as SINCE,
        VERSUS_CONTROL as BESIDE,
    };
    #[deprecated(note = "renamed to `RegressionThreshold`")]
    pub type Worse = crate::rollout::limits::RegressionThreshold;
}

pub(crate) mod runtime {
    pub use crate::runtime::StartMode as Beginning;
}

pub(crate) mod state {
    pub use self::shape::next_shape;
    pub use super::state_placement::*;
    #[deprecated(note = "renamed to `StepContext`")]
    pub type Facts<'a> = crate::state::StepContext<'a>;

    pub mod shape {
        pub use crate::state::reconfigure::{begin_serving, next_chain_config as next_shape};
        #[deprecated(note = "renamed to `StepContext`")]
        pub type Facts<'a> = crate::state::StepContext<'a>;
    }
}

pub(crate) mod state_placement {
    pub use crate::state::DesiredNodeState as NodeWish;
    pub use crate::state::next_to_rejoin as next_to_turn;
}

pub(crate) mod state_rollout {
    pub use crate::state::rollout::WaveSize as Share;
}

impl Observed {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `time_in_term`")]
    pub const fn span(&self, at: Mono) -> Duration {
        self.time_in_term(at)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `held_configs`")]
    pub const fn told(&self) -> &HeldConfigs {
        self.held_configs()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_config_requested`")]
    pub fn on_asked(&mut self, now: Mono, node: NodeId, beyond: Generation) -> Generation {
        self.on_config_requested(now, node, beyond)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_config_received`")]
    pub fn on_told(&mut self, now: Mono, node: NodeId, config: ClusterConfig) {
        self.on_config_received(now, node, config);
    }
}

impl DiscrepancyAges {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `record`")]
    pub fn note(&mut self, found: &[Discrepancy], now: Mono) {
        self.record(found, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `first_seen`")]
    pub fn of(&self, discrepancy: &Discrepancy) -> Option<Mono> {
        self.first_seen(discrepancy)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `age`")]
    pub fn lasting(&self, discrepancy: &Discrepancy, now: Mono) -> Duration {
        self.age(discrepancy, now)
    }
}

impl Explanation {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `summary`")]
    pub fn gist(&self) -> &str {
        self.summary()
    }
}

impl PushTracker {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_open`")]
    pub fn opened(&mut self, node: NodeId, held: ConfigPosition) {
        self.on_open(node, held);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_close`")]
    pub fn closed(&mut self, node: NodeId) {
        self.on_close(node);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_sent`")]
    pub fn sent(&mut self, node: NodeId, to: ConfigPosition) {
        self.on_sent(node, to);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `on_ack`")]
    pub fn answered(&mut self, node: NodeId, to: ConfigPosition) {
        self.on_ack(node, to);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_responded`")]
    pub fn has(&self, node: NodeId, newest: ConfigPosition) -> bool {
        self.has_responded(node, newest)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `resend`")]
    pub fn again(&mut self, node: NodeId) {
        self.resend(node);
    }
}

impl LogStore {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_disk`")]
    pub fn on<D: Disk + Send + 'static>(
        disk: D,
        dir: &Path,
        options: LogOptions,
        fatal_signal: &FatalSignal,
    ) -> Result<Self, StartError> {
        Self::with_disk(disk, dir, options, fatal_signal)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `mark_used`")]
    pub async fn note_used(&self) -> Result<(), StorageError> {
        self.mark_used().await
    }
}

impl RaftHandle {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `change_membership`")]
    pub async fn change_members(
        &self,
        change: &MembershipChange,
        dry_run: bool,
    ) -> Result<ChangePreview, MembershipError> {
        self.change_membership(change, dry_run).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `disk_id`")]
    pub const fn folder(&self) -> DiskId {
        self.disk_id()
    }
}

impl RolloutController {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `step`")]
    pub fn turn(
        &mut self,
        desired: &MasterState,
        observed: &Observed,
        now: Mono,
        wall: WallMs,
    ) -> Option<Command> {
        self.step(desired, observed, now, wall)
    }
}

impl DesiredNodeState {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_draining`")]
    pub const fn empties(self) -> bool {
        self.is_draining()
    }
}

impl MasterState {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `desired_state`")]
    pub fn wish(&self, node: NodeId) -> Option<DesiredNodeState> {
        self.desired_state(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `desired_states`")]
    pub fn wishes(&self) -> impl Iterator<Item = (NodeId, DesiredNodeState)> {
        self.desired_states()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_draining`")]
    pub fn is_emptied(&self, node: NodeId) -> bool {
        self.is_draining(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `must_leave`")]
    pub fn is_to_leave(&self, shard: ShardId, node: NodeId) -> bool {
        self.must_leave(shard, node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_staying`")]
    pub fn counts(&self, chain: &ChainConfig, record: &ShardRecord, member: NodeId) -> bool {
        self.is_staying(chain, record, member)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `staying_count`")]
    pub fn counted(&self, chain: &ChainConfig, record: &ShardRecord) -> usize {
        self.staying_count(chain, record)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_move_obsolete`")]
    pub fn is_moot(&self, chain: &ChainConfig, record: &ShardRecord, from: NodeId) -> bool {
        self.is_move_obsolete(chain, record, from)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `from_config`")]
    pub fn of_config(config: ClusterConfig) -> Self {
        Self::from_config(config)
    }
}
