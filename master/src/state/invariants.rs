//! What holds after each command.
//!
//! All of it is checked after every command of a state as small as those of tests
//! and simulations. In a larger one a command is held to what it touched, and the
//! whole is looked at every so often: otherwise each change would cost as much as
//! the cluster is large.

use catena_proto::config::{ChainConfig, ClusterConfig, Learner};
use catena_proto::ids::{NodeId, ShardId};

use super::{Change, MasterState, ShardRecord};

/// Chains up to which every command is followed by a check of everything.
const CHAINS_SMALL: usize = 256;
/// Of a larger state, everything is checked after each of so many events.
const EVENTS_BETWEEN: u64 = 1_024;

impl MasterState {
    /// Checks what `change` can have broken; `apply` asserts it in debug builds.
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

    /// Checks everything that holds after each command. It takes a look at each chain.
    ///
    /// # Panics
    /// With the rule or bound that is broken: a bug of ours.
    pub fn check_invariants(&self) {
        self.check_cluster();
        let Some(config) = &self.config else { return };
        assert_eq!(config.check(), Ok(()), "a config that nodes would refuse");
        assert!(
            config.chains.keys().eq(self.shards.keys()),
            "every chain has a record, and nothing else has"
        );
        for (shard, record) in &self.shards {
            check_record(config, &config.chains[shard], record);
        }
        assert!(
            self.desired_states
                .keys()
                .all(|n| config.nodes.contains_key(n)),
            "wishes are about registered nodes"
        );
        assert!(
            config.learners.is_sorted(),
            "learners are in order, so that those of a shard are found"
        );
        for learner in &config.learners {
            check_learner(config, learner);
        }
    }

    /// What is about the cluster as a whole, and costs the same in any.
    fn check_cluster(&self) {
        self.events.check_invariants();
        let Some(config) = &self.config else { return };
        let newest = self.settings.entries().next_back();
        let candidate = config.candidate.as_ref().map(|c| &c.settings);
        assert_eq!(
            newest.map(|entry| &entry.settings),
            candidate.or(Some(&config.settings)),
            "the newest version of the settings is in force, or being rolled out"
        );
        assert_eq!(
            candidate.is_some(),
            self.rollouts.present.is_some(),
            "nodes know of a roll-out, and so do the masters"
        );
    }

    fn check_shard(&self, shard: ShardId) {
        let Some(config) = &self.config else { return };
        let chain = config.chains.get(&shard);
        assert_eq!(
            chain.is_some(),
            self.shards.contains_key(&shard),
            "every chain has a record, and nothing else has"
        );
        if let Some((chain, record)) = chain.zip(self.shards.get(&shard)) {
            assert_eq!(chain.check(), Ok(()), "a chain that nodes would refuse");
            check_record(config, chain, record);
        }
        for learner in config.learners_of(shard) {
            check_learner(config, learner);
        }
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
        "an operator wants a node or not: {record:?}"
    );
    let mut joining = record.moves.values();
    assert!(
        joining.all(|to| !record.unwanted.contains(to)),
        "nobody takes a place that an operator keeps it from: {record:?}"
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

/// How far a change reaches.
enum Touched<'a> {
    /// Neither chains nor nodes.
    Nothing,
    Shard(&'a ShardId),
    /// Any chain.
    All,
}

const fn touched(change: &Change) -> Touched<'_> {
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
        | Change::OrderChain { shard, .. } => Touched::Shard(shard),
        Change::Note { .. }
        | Change::SnapshotStored(_)
        | Change::SwitchController { .. }
        | Change::SetMasters { .. }
        | Change::RaiseLevel { .. }
        | Change::SetSettings { .. }
        | Change::Rollout(_)
        | Change::StopWaiting => Touched::Nothing,
        Change::CreateCluster { .. }
        | Change::RegisterNode { .. }
        | Change::WishNode { .. }
        | Change::ForgetNode { .. }
        | Change::Adopt { .. }
        | Change::Freeze { .. }
        | Change::Thaw { .. } => Touched::All,
    }
}
