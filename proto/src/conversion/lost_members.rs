//! The members that short chains have lost, in a config and in a delta.

use super::{ParseError, counted};
use crate::ids::{NodeId, ShardId};
use crate::limits::{CHAIN_MEMBERS_MAX, SHARDS_MAX};
use crate::shared_map::SharedMap;
use crate::wire;

pub(super) fn encode(shard: ShardId, nodes: &[NodeId]) -> wire::LostMembers {
    wire::LostMembers {
        shard_id: shard.get(),
        node_ids: nodes.iter().map(|node| node.get()).collect(),
    }
}

pub(super) fn parse(from: wire::LostMembers) -> Result<(ShardId, Vec<NodeId>), ParseError> {
    let nodes = counted("node_ids", from.node_ids, CHAIN_MEMBERS_MAX)?;
    let nodes = nodes.into_iter().map(NodeId::new).collect();
    Ok((ShardId::new(from.shard_id), nodes))
}

pub(super) fn encode_all(lost: &SharedMap<ShardId, Vec<NodeId>>) -> Vec<wire::LostMembers> {
    let entries = lost.iter();
    entries
        .map(|(shard, nodes)| encode(*shard, nodes))
        .collect()
}

pub(super) fn parse_all(
    from: Vec<wire::LostMembers>,
) -> Result<SharedMap<ShardId, Vec<NodeId>>, ParseError> {
    let entries = counted("lost_members", from, SHARDS_MAX)?.into_iter();
    let entries = entries.filter(|entry| !entry.node_ids.is_empty());
    entries.map(parse).collect()
}
