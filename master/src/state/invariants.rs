//! The invariants of the master state, checked after each command in debug builds.
//!
//! Small states, as in tests and simulations, are checked completely. In a large state only the
//! parts that a command touched are checked, with a periodic complete check. Otherwise the cost of
//! a command would grow with the cluster.

use catena_proto::config::{ChainConfig, ClusterConfig, Learner};
use catena_proto::ids::{NodeId, ShardId};

use super::restore::first_gap;
use super::{Change, MasterState, Mutant, ShardRecord, first_key};

/// The largest number of chains for which every command is followed by a complete check.
const CHAINS_SMALL: usize = 256;
/// The number of events between complete checks of a larger state.
const EVENTS_BETWEEN: u64 = 1_024;

impl MasterState {
    /// Checks the invariants that `change` could have broken.
    ///
    /// # Panics
    /// As [`MasterState::check_invariants`].
    pub(super) fn check_after(&self, change: &Change) {
        let chains = self.config.as_ref().map_or(0, |config| config.chains.len());
        let is_due = self.events.newest().is_multiple_of(EVENTS_BETWEEN);
        match touched(change) {
            Touched::Shard(shard) if chains > CHAINS_SMALL && !is_due => {
                self.check_cluster();
                self.check_shard(*shard);
            }
            Touched::Nothing if chains > CHAINS_SMALL => self.check_cluster(),
            _ => self.check_invariants(),
        }
    }

    /// Checks all invariants. The cost is linear in the number of chains.
    ///
    /// # Panics
    /// If a rule or bound is violated, which is a bug.
    pub fn check_invariants(&self) {
        self.check_cluster();
        let Some(config) = &self.config else { return };
        assert_eq!(
            config.check(),
            Ok(()),
            "the config must be one that nodes accept"
        );
        assert!(
            config.chains.keys().eq(self.shards.keys()),
            "chains and shard records correspond one to one"
        );
        for (shard, record) in &self.shards {
            check_record(config, &config.chains[shard], record);
            self.check_pending_split(*shard);
            self.check_merge_request(*shard);
        }
        assert!(
            self.frozen.is_some()
                || config
                    .merges
                    .keys()
                    .all(|shard| self.wanted_merge(*shard).is_some()),
            "J1: every plan has a request"
        );
        assert!(
            config
                .retired
                .keys()
                .all(|shard| !config.chains.contains_key(shard)),
            "J8: a retired shard has no chain"
        );
        for (child, parent) in &config.parents {
            let start = |shard: &ShardId| first_key(config, *shard);
            assert!(
                parent < child && start(parent).is_some() && start(parent) < start(child),
                "P1: shard {child} has a higher ID and start key than its parent {parent}"
            );
        }
        assert!(
            config
                .split_policy
                .iter()
                .all(|policy| *policy == self.split_policy()),
            "the config has the current split policy"
        );
        assert!(
            self.frozen.is_some() || first_gap(config).is_none(),
            "P1: every key belongs to a shard"
        );
        assert!(
            self.desired_states
                .keys()
                .all(|n| config.nodes.contains_key(n)),
            "only registered nodes have a desired state"
        );
        assert!(
            config.learners.is_sorted(),
            "learners are sorted, for lookup by shard"
        );
        for learner in &config.learners {
            check_learner(config, learner);
        }
    }

    /// Checks the cluster-wide invariants, in constant time.
    fn check_cluster(&self) {
        self.events.check_invariants();
        let Some(config) = &self.config else { return };
        let newest = self.settings.entries().next_back();
        let candidate = config.candidate.as_ref().map(|c| &c.settings);
        assert_eq!(
            newest.map(|entry| &entry.settings),
            candidate.or(Some(&config.settings)),
            "the newest settings are in effect or being rolled out"
        );
        assert_eq!(
            candidate.is_some(),
            self.rollouts.present.is_some(),
            "the config has a candidate exactly while a rollout is in progress"
        );
    }

    fn check_shard(&self, shard: ShardId) {
        let Some(config) = &self.config else { return };
        let chain = config.chains.get(&shard);
        assert_eq!(
            chain.is_some(),
            self.shards.contains_key(&shard),
            "chains and shard records correspond one to one"
        );
        if let Some((chain, record)) = chain.zip(self.shards.get(&shard)) {
            assert_eq!(
                chain.check(),
                Ok(()),
                "the chain must be one that nodes accept"
            );
            check_record(config, chain, record);
            self.check_pending_split(shard);
            self.check_merge_request(shard);
        }
        for learner in config.learners_of(shard) {
            check_learner(config, learner);
        }
    }

    fn check_merge_request(&self, shard: ShardId) {
        let Some((config, request)) = self.config.as_ref().zip(self.merge_request(shard)) else {
            return;
        };
        let (left, right) = (
            &config.chains[&request.left],
            &config.chains[&request.right],
        );
        assert_eq!(self.check_merge(left.shard, right.shard), Ok(()));
        for side in [left.shard, right.shard] {
            assert_eq!(
                self.merge_request(side),
                Some(request),
                "both sides have it"
            );
        }
        let Some(plan) = config.merges.get(&right.shard) else {
            return assert!(!request.is_withdrawn, "it ends with its plan: {request:?}");
        };
        let is_frozen = left.members == plan.merged.members
            && left.epoch < plan.merged.epoch
            && config.learners_of(left.shard).is_empty();
        assert!(
            (is_frozen || self.has_mutant(Mutant::LeftNotFrozen))
                && config.learners_of(right.shard).is_empty()
                && plan.merged_under(right).is_some(),
            "J1: both chains stay within the plan: {plan:?}, {left:?}, {right:?}"
        );
    }

    fn check_pending_split(&self, shard: ShardId) {
        let Some((config, split)) = self.config.as_ref().zip(self.pending_split(shard)) else {
            return;
        };
        assert_eq!(config.parents.get(&split.child), Some(&split.parent));
        for half in [split.parent, split.child] {
            let record = &self.shards[&half];
            assert_eq!(record.split, Some(split), "both halves record a split");
            assert!(
                config.learners_of(half).is_empty()
                    && record.moves.is_empty()
                    && record.order.is_empty(),
                "P1: no node joins either half of a pending split: {record:?}"
            );
        }
        assert!(
            self.shards[&split.child].in_sync.is_empty()
                || self.awaited_forks(split).next().is_some(),
            "P1: a complete split is not pending: {split:?}"
        );
    }
}

fn check_record(config: &ClusterConfig, chain: &ChainConfig, record: &ShardRecord) {
    let is_member = |node: &NodeId| {
        let disk = config.nodes.get(node).map(|info| info.disk);
        disk.is_some_and(|disk| chain.member(*node, disk).is_some())
    };
    assert!(
        record.in_sync.iter().all(is_member),
        "C4, M2: only a member with the disk of its entry is in sync: {record:?}, {chain:?}"
    );
    assert!(
        record.wanted.is_disjoint(&record.unwanted),
        "no node is both wanted and unwanted: {record:?}"
    );
    let mut joining = record.moves.values();
    assert!(
        joining.all(|to| !record.unwanted.contains(to)),
        "no move targets an unwanted node: {record:?}"
    );
}

fn check_learner(config: &ClusterConfig, learner: &Learner) {
    let chain = config.chains.get(&learner.shard);
    assert!(
        chain.is_some_and(|chain| chain.position(learner.node).is_none()),
        "M4: a learner is outside of its chain: {learner:?}"
    );
    let disk = config.nodes.get(&learner.node).map(|info| info.disk);
    assert_eq!(
        disk,
        Some(learner.disk),
        "C4: a learner's disk is the registered one"
    );
}

/// The part of the state that a change can affect.
enum Touched<'a> {
    /// The change affects neither chains nor nodes.
    Nothing,
    Shard(&'a ShardId),
    /// The change may affect any chain.
    All,
}

fn touched(change: &Change) -> Touched<'_> {
    match change {
        Change::BeginServing { shard, .. }
        | Change::ConfirmInSync { shard, .. }
        | Change::LoseSync { shard, .. }
        | Change::ReconfigureChain { shard, .. }
        | Change::AddLearner { shard, .. }
        | Change::DropLearner { shard, .. }
        | Change::WantMember { shard, .. }
        | Change::UnwantMember { shard, .. }
        | Change::MoveMember { shard, .. }
        | Change::SplitShard { shard, .. }
        | Change::MergeShards { right: shard, .. }
        | Change::WithdrawMerge { shard }
        | Change::PlanMerge { right: shard, .. }
        | Change::CancelMerge { right: shard, .. }
        | Change::MarkSingleShardBatches { shard, .. }
        | Change::OrderChain { shard, .. } => Touched::Shard(shard),
        Change::Note { .. }
        | Change::SnapshotStored(_)
        | Change::SwitchController { .. }
        | Change::SetScaling(_)
        | Change::SetMasters { .. }
        | Change::RaiseLevel { .. }
        | Change::SetSettings { .. }
        | Change::Rollout(_)
        | Change::ChangeAccess(_)
        | Change::ChangeAccount(_)
        | Change::AdoptAccess(_)
        | Change::ChangeQuota(_)
        | Change::AdoptQuotas(_)
        | Change::SetStandby(_)
        | Change::AdoptStandby(_)
        | Change::AddKeepTogether { .. }
        | Change::RemoveKeepTogether { .. }
        | Change::PermitStop { .. }
        | Change::EndStopPermit { .. }
        | Change::PenalizeNode { .. }
        | Change::StopWaiting => Touched::Nothing,
        Change::Audited { change, .. } | Change::OfFollower { change, .. } => touched(change),
        Change::CreateCluster { .. }
        | Change::CreateWithScaling(_)
        | Change::RegisterNode { .. }
        | Change::WishNode { .. }
        | Change::ForgetNode { .. }
        | Change::Adopt { .. }
        | Change::AdoptSplits { .. }
        | Change::AdoptForcedThaw(_)
        | Change::AdoptMerges(_)
        | Change::CreateWithFloor { .. }
        | Change::CreateGrowing(_)
        | Change::CreateGrouped(_)
        | Change::SetReplicas { .. }
        | Change::SetMinCopies { .. }
        | Change::AdoptFloors(_)
        | Change::Scale(_)
        | Change::CompleteMerge { .. }
        | Change::Freeze { .. }
        | Change::Thaw { .. } => Touched::All,
    }
}
