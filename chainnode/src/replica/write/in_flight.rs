//! The records that the heads of one node have in flight to full disks (rule D1).
//!
//! A member gives each head node one share of its reserve, whatever the number of their shards.

use std::collections::BTreeMap;

use catena_proto::ids::{NodeId, ShardId};

use crate::replica::{Input, Replica};

/// The uncommitted bytes of each head replica whose chain has a full disk. It is usually empty.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    /// The bytes of a shard, and the members that will store them.
    by_shard: BTreeMap<ShardId, (usize, Vec<NodeId>)>,
    by_member: BTreeMap<NodeId, usize>,
}

/// Returns the members whose disks may be full, if `replica` is a head that knows of one.
fn full_members(replica: &Replica) -> Vec<NodeId> {
    let chain = replica.shortage().and_then(|_| replica.chain());
    let members = chain
        .iter()
        .filter(|_| replica.is_head())
        .flat_map(|chain| &chain.members);
    // The others report only the worst shortage among them.
    let may_be_full = |node: &NodeId| *node != replica.id.node || replica.own_shortage().is_some();
    members
        .map(|member| member.node)
        .filter(may_be_full)
        .collect()
}

impl InFlight {
    /// Takes `replica` out of the sums. Returns the input that it needs before its next one, if any.
    pub(crate) fn before_step(&mut self, replica: &Replica) -> Option<Input> {
        if self.by_shard.is_empty() && replica.shortages.other_shards_bytes() == 0 {
            return None;
        }
        let (own_bytes, members) = self.by_shard.remove(&replica.id.shard).unwrap_or_default();
        for node in members {
            *self.by_member.entry(node).or_default() -= own_bytes;
        }
        self.by_member.retain(|_, bytes| *bytes > 0);
        let sums = full_members(replica).into_iter();
        let most = sums.filter_map(|node| self.by_member.get(&node)).max();
        let bytes = most.copied().unwrap_or(0);
        (bytes != replica.shortages.other_shards_bytes())
            .then_some(Input::OtherShardsInFlight(bytes))
    }

    /// Adds `replica` to the sums again.
    pub(crate) fn after_step(&mut self, replica: &Replica) {
        let members = full_members(replica);
        if !members.is_empty() {
            let bytes = replica.log.bytes_after(replica.commit());
            for node in &members {
                *self.by_member.entry(*node).or_default() += bytes;
            }
            self.by_shard.insert(replica.id.shard, (bytes, members));
        }
    }
}
