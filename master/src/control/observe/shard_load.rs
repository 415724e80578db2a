//! The size and load of a shard, combined from the newest reports of its members.

use catena_proto::config::{ChainConfig, Member};
use catena_proto::load::{NodeLoad, ShardLoad};

use super::{Observed, ObservedNode};

impl ObservedNode {
    /// Returns the disk space and the replicas' load in the newest report.
    #[must_use]
    pub fn load(&self) -> Option<&NodeLoad> {
        self.last.as_ref().map(|seen| &seen.report.load)
    }
}

impl Observed {
    /// Returns the size on the largest member, the reads of all members, and the head's writes and
    /// samples.
    ///
    /// Only reports from the chain's epoch count, since an earlier epoch may have had a wider key
    /// range. Returns `None` until the head has sent one.
    #[must_use]
    pub fn shard_load(&self, chain: &ChainConfig) -> Option<ShardLoad> {
        let (head, others) = chain.members.split_first()?;
        let mut total = self.member_load(chain, head)?.clone();
        for load in others.iter().filter_map(|it| self.member_load(chain, it)) {
            total.bytes = total.bytes.max(load.bytes);
            total.reads_per_s = total.reads_per_s.saturating_add(load.reads_per_s);
        }
        Some(total)
    }

    fn member_load(&self, chain: &ChainConfig, member: &Member) -> Option<&ShardLoad> {
        let seen = self.node(member.node)?;
        let is_current = seen.is_connected()
            && seen.disk == member.disk
            && seen.replica(chain.shard)?.epoch == chain.epoch;
        seen.load()?.shard(chain.shard).filter(|_| is_current)
    }
}
