//! What the masters know of a shard beyond what nodes see: who is in sync, and whom an operator wants.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;
use serde::{Deserialize, Serialize};

/// A shard's record. Its chain and its learners are in the cluster config.
///
/// # Why "in sync" outlives an epoch
///
/// A member is confirmed once, for a stint (disk and `joined_epoch`), and stays
/// so in every later epoch in which that stint goes on. That is safe: at the
/// moment of S2 its log was durable up to a point that covers all that was
/// committed, and a commit in any epoch since needed every member of that epoch,
/// itself among them, to be durable; L2 never cuts at or below what is
/// committed. So it holds all that is committed for as long as its disk does and
/// its stint lasts. The model (`jepsen/src/model`) takes the same notion:
/// there, too, a stint is synced, not an epoch.
///
/// Three things end it: the stint (a removal), the disk (a registration with
/// another one, C4), and a report that the replica is damaged (S1, `LoseSync`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecord {
    /// Members confirmed in sync for their present stint (M2); a subset of the chain's members.
    pub(super) in_sync: BTreeSet<NodeId>,
    /// Removed by an operator: the loop does not bring these back. Never shares a node with `wanted`.
    pub(super) unwanted: BTreeSet<NodeId>,
    /// Asked for by an operator and not appended yet.
    pub(super) wanted: BTreeSet<NodeId>,
    /// Members that are to leave, each with the node that takes its place first.
    #[serde(default)]
    pub(super) moves: BTreeMap<NodeId, NodeId>,
    /// The order in which the members are to stand; empty when any will do.
    #[serde(default)]
    pub(super) order: Vec<NodeId>,
}

impl ShardRecord {
    /// Members that are in sync for their present stint (M2).
    #[must_use]
    pub const fn in_sync(&self) -> &BTreeSet<NodeId> {
        &self.in_sync
    }

    /// Nodes that an operator removed: the membership loop leaves them out.
    #[must_use]
    pub const fn unwanted(&self) -> &BTreeSet<NodeId> {
        &self.unwanted
    }

    /// Nodes that an operator asked for and that are not members yet.
    #[must_use]
    pub const fn wanted(&self) -> &BTreeSet<NodeId> {
        &self.wanted
    }

    /// Members that are to leave, each with the node that takes its place first.
    #[must_use]
    pub const fn moves(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.moves
    }

    /// The order in which the members are to stand; empty when any will do.
    #[must_use]
    pub fn order(&self) -> &[NodeId] {
        &self.order
    }

    /// Takes over what still holds when `next` follows `held`: only stints that go on.
    pub(super) fn carry_over(&mut self, held: &ChainConfig, next: &ChainConfig) {
        self.in_sync.retain(|node| {
            let period =
                |chain: &ChainConfig| chain.members.iter().find(|m| m.node == *node).copied();
            period(next).is_some() && period(next) == period(held)
        });
    }
}
