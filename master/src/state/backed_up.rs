//! The part of the masters' state that `catena backup restore` carries to another cluster.
//!
//! Nodes write the backup, so anything that a restore carries must reach them: in the cluster
//! config or in the access table.

use catena_proto::config::DeltaItem;
use catena_proto::level::Level;
use catena_proto::split_policy::SplitPolicy;

use super::{Applied, MasterState, SCALING, ScalingPolicy};

impl MasterState {
    /// Returns the state that is backed up and has no other place in the config.
    ///
    /// The patterns name every field, so that new state does not compile until it is decided here
    /// whether a restore carries it.
    pub(super) fn split_policy(&self) -> SplitPolicy {
        let Self {
            // Carried. `catena backup restore` decides on each field of these two.
            config: _,
            access: _,
            // Carried in the split policy. A pause of another controller concerns only the nodes
            // of this cluster.
            keep_together,
            scaling,
            paused,
            // Not carried: the restored cluster has its own nodes, shards and replica count.
            plan: _,
            shards: _,
            desired_states: _,
            shard_ids_skipped_to: _,
            frozen: _,
            stop_permits: _,
            // Not carried: the past of this cluster. The settings in effect are in the config.
            settings: _,
            rollouts: _,
            history: _,
            events: _,
            ledger: _,
            scaling_memory: _,
            #[cfg(feature = "mutants")]
                mutant: _,
        } = self;
        let ScalingPolicy {
            enabled,
            shard_bytes_max,
            hot_requests_per_s,
            hot_excess_percent,
            is_default_rate_chosen,
            merges,
        } = *scaling;
        SplitPolicy {
            keep_together: keep_together.patterns().cloned().collect(),
            paused: paused.contains(SCALING),
            enabled,
            shard_bytes_max,
            hot_requests_per_s,
            hot_excess_percent,
            is_default_rate_chosen,
            merges,
        }
    }

    /// Takes over the split policy of a config, for a state that has nothing else.
    pub(super) fn adopt_split_policy(&mut self, policy: &SplitPolicy) {
        self.keep_together = policy.keep_together.iter().cloned().collect();
        self.paused
            .extend(policy.paused.then(|| SCALING.to_owned()));
        self.scaling = ScalingPolicy {
            enabled: policy.enabled,
            shard_bytes_max: policy.shard_bytes_max,
            hot_requests_per_s: policy.hot_requests_per_s,
            hot_excess_percent: policy.hot_excess_percent,
            is_default_rate_chosen: policy.is_default_rate_chosen,
            merges: policy.merges,
        };
    }

    /// Returns the item that brings the config's split policy up to date in a cluster at `level`,
    /// if it needs one.
    pub(super) fn split_policy_item(&self, level: Level) -> Option<DeltaItem> {
        let policy = self.split_policy();
        let is_published = self.created_config().split_policy.as_ref() == Some(&policy);
        // Older nodes cannot read this item, and older masters would not publish it.
        (level >= Level::RELEASE_0_4 && !is_published).then_some(DeltaItem::SplitPolicy(policy))
    }

    /// Ends a command that may have changed the split policy.
    pub(super) fn publish_split_policy(&mut self) -> Applied {
        match self.split_policy_item(self.created_config().level) {
            Some(item) => Applied::Changed(self.publish(vec![item])),
            None => Applied::Kept,
        }
    }
}
