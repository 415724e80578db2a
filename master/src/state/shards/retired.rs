//! Rule J8: the shards that merges have ended. The config lists the latest ones, and no ID is
//! reused.

use bytes::Bytes;
use catena_proto::config::{ClusterConfig, Delta, DeltaItem};
use catena_proto::ids::ShardId;
use catena_proto::level::Level;
use catena_proto::merge::{RETIRED_MAX, RetiredShard};

use crate::state::MasterState;
use crate::state::command::{Applied, Command, Refused};

/// Returns the first key of a shard that exists or is retired.
pub(crate) fn first_key(config: &ClusterConfig, shard: ShardId) -> Option<&Bytes> {
    let live = config.chains.get(&shard).map(|chain| &chain.range.start);
    live.or_else(|| Some(&config.retired.get(&shard)?.start))
}

impl MasterState {
    /// Returns the error for a shard without a chain. For a retired shard, the error names where
    /// its keys are.
    pub(crate) fn no_shard(&self, shard: ShardId) -> Refused {
        let heir = self.config.as_ref().and_then(|config| {
            let chain = config.chain_of(&config.retired.get(&shard)?.start);
            Some(chain?.shard)
        });
        heir.map_or(Refused::NoShard(shard), |heir| {
            Refused::Invalid(format!(
                "shard {shard} was merged into shard {heir}: see `catena chain list`"
            ))
        })
    }

    /// Ends `shards`, and publishes that followed by `rest`, so that no ranges overlap between two
    /// items. The config forgets the oldest retired shards beyond its limit.
    pub(super) fn publish_retirements(
        &mut self,
        shards: &[(ShardId, RetiredShard)],
        rest: Vec<DeltaItem>,
    ) -> Delta {
        let listed = &self.created_config().retired;
        let excess = (listed.len() + shards.len()).saturating_sub(RETIRED_MAX);
        let mut by_age = Vec::from_iter(
            listed
                .iter()
                .map(|(shard, retired)| (retired.version, *shard)),
        );
        // The highest ID goes last, because a backup needs it to distinguish a forgotten shard from
        // a new one.
        let highest = by_age.pop();
        by_age.sort_unstable();
        by_age.extend(highest);
        let forgotten = by_age.into_iter().take(excess);
        let mut items = Vec::from_iter(forgotten.map(|(_, shard)| DeltaItem::Retired(shard, None)));
        for (shard, retired) in shards {
            self.drop_merge_request(*shard);
            self.drop_split(*shard);
            self.shards.remove(shard);
            // The config will forget this shard, but an absent node may keep a replica under its
            // ID.
            self.shard_ids_skipped_to = self.shard_ids_skipped_to.max(Some(*shard));
            items.push(DeltaItem::Retired(*shard, Some(retired.clone())));
        }
        items.extend(rest);
        self.publish(items)
    }

    /// Retires the shards of merges that nodes know of and the restored state does not. The chains
    /// that have their keys are adopted afterwards.
    pub(in crate::state) fn adopt_merges(
        &mut self,
        command: &Command,
        retired: &[(ShardId, RetiredShard)],
    ) -> Result<Applied, Refused> {
        let is_ordered = retired.is_sorted_by(|(a, _), (b, _)| a < b);
        if self.frozen.is_none() || !is_ordered || retired.len() > RETIRED_MAX {
            return Err(Refused::Invalid(format!(
                "only a restored state can adopt merges: at most {RETIRED_MAX}, ordered by shard"
            )));
        }
        let held = self.created_config();
        let unknown = retired
            .iter()
            .filter(|(shard, _)| !held.retired.contains_key(shard));
        let mut unknown: Vec<_> = unknown.cloned().collect();
        if unknown.is_empty() {
            return Ok(Applied::Kept);
        }
        // The restored state counts its versions on from the backup's.
        for (_, retired) in &mut unknown {
            retired.version = retired.version.min(held.position.version.next());
        }
        // A merge proves that the cluster has reached level 5 since the backup.
        let level = held.level.max(Level::RELEASE_0_5);
        let mut rest = Vec::from_iter((level > held.level).then_some(DeltaItem::Level(level)));
        rest.extend(self.split_policy_item(level));
        let delta = self.publish_retirements(&unknown, rest);
        let cause = format!("{} ({} merges)", command.cause, unknown.len());
        self.log(&command.with_cause(&cause), "adopt", "cluster");
        Ok(Applied::Changed(delta))
    }
}
