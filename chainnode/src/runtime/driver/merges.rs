//! The driver's part of a merge: it passes on the masters' plans, and drops the replicas that have
//! ended (rule J8).

use catena_proto::config::ClusterConfig;
use catena_proto::ids::ShardId;

use super::Driver;
use crate::replica::{MemoryBudget, MergeInput};
use crate::runtime::storage::log_thread::LogWork;

impl Driver {
    /// Notifies each replica whether the masters want to merge it into its left neighbor (J1).
    pub(super) fn pass_merge_plans(&mut self, config: &ClusterConfig) {
        for shard in Vec::from_iter(self.shards.keys().copied()) {
            let plan = config.merges.get(&shard).cloned();
            self.step(shard, MergeInput::Plan(plan).into());
        }
    }

    /// Returns the share of the node's memory for each replica that has not ended.
    pub(super) fn memory_per_replica(&self) -> MemoryBudget {
        let live = self
            .shards
            .values()
            .filter(|shard| shard.replica.read().ownership().may_have_rows());
        self.ctx.admission.per_replica(live.count())
    }

    /// Drops replicas of which the log has no entry left, unless a config has revived them since.
    pub(super) fn forget(&mut self, shards: &[ShardId]) {
        for id in shards {
            if self
                .shards
                .get(id)
                .is_some_and(|shard| shard.replica.read().is_obsolete())
            {
                self.shards.remove(id);
                self.ctx.topology.shards.write().remove(id);
                self.ctx.corruption.forget(*id);
                self.round.log.push(LogWork::Forget(*id));
            }
        }
    }
}
