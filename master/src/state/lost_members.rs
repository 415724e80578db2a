//! The members that short chains have lost, which the config lists from level 6.
//!
//! A node is not ready while a chain that lost it is short. It cannot know that by itself: it may
//! have been down, or have a new disk. No controller may depend on these lists.

use catena_proto::config::{ChainConfig, DeltaItem};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits::CHAIN_MEMBERS_MAX;

use super::MasterState;

impl MasterState {
    /// Returns the items that keep the lists up to date with the chains among `items`.
    pub(super) fn lost_member_items(&self, items: &[DeltaItem]) -> Vec<DeltaItem> {
        let config = self.created_config();
        if config.level < Level::RELEASE_0_6 {
            return Vec::new();
        }
        let changed = items.iter().filter_map(|item| {
            let DeltaItem::Chain(next) = item else {
                return None;
            };
            let lost = self.lost_members(next, items);
            let is_changed = lost != config.lost_members_of(next.shard);
            is_changed.then_some(DeltaItem::LostMembers(next.shard, lost))
        });
        changed.collect()
    }

    /// Returns the nodes that `next` has lost since the chain last had its desired length.
    fn lost_members(&self, next: &ChainConfig, items: &[DeltaItem]) -> Vec<NodeId> {
        if next.members.len() >= self.replicas_wanted() {
            return Vec::new();
        }
        let config = self.created_config();
        // The child of a short chain lacks the same members.
        let parent = || config.chains.get(&parent_in(items, next.shard)?);
        let Some(held) = config.chains.get(&next.shard).or_else(parent) else {
            return Vec::new();
        };
        // A member that leaves for a reordering is nearly current, and rejoins at once.
        let order = self.shard(held.shard).map_or(&[][..], |r| r.order());
        let members = held.members.iter().map(|member| member.node);
        let mut lost = config.lost_members_of(held.shard).to_vec();
        lost.retain(|node| held.position(*node).is_none());
        lost.extend(members.filter(|node| !order.contains(node)));
        lost.retain(|node| next.position(*node).is_none());
        lost.drain(..lost.len().saturating_sub(CHAIN_MEMBERS_MAX));
        lost
    }
}

/// Returns the shard from which `items` split off `shard`.
fn parent_in(items: &[DeltaItem], shard: ShardId) -> Option<ShardId> {
    items.iter().find_map(|item| match item {
        DeltaItem::Parent { child, parent } if *child == shard => Some(*parent),
        _ => None,
    })
}
