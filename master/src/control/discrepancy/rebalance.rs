//! One change that makes the load of a cluster more even.

use std::fmt;

use catena_proto::ids::{NodeId, ShardId};

use crate::state::Change;

/// A change of one chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebalanceStep {
    /// A member gives its place to a node that carries fewer chains, or is in a zone of its own.
    Move {
        /// The shard.
        shard: ShardId,
        /// The member.
        from: NodeId,
        /// The node.
        to: NodeId,
    },
    /// The members stand in another order: others are head and tail.
    Order {
        /// The shard.
        shard: ShardId,
        /// Head first.
        order: Vec<NodeId>,
    },
}

impl RebalanceStep {
    /// Who has more to do afterwards.
    pub(crate) fn gaining_node(&self) -> Option<NodeId> {
        match self {
            Self::Move { to, .. } => Some(*to),
            Self::Order { order, .. } => order.first().copied(),
        }
    }

    pub(crate) const fn shard(&self) -> ShardId {
        match self {
            Self::Move { shard, .. } | Self::Order { shard, .. } => *shard,
        }
    }

    /// The wish that brings it about.
    pub(crate) fn change(self) -> Change {
        match self {
            Self::Move { shard, from, to } => Change::MoveMember {
                shard,
                from,
                to: Some(to),
            },
            Self::Order { shard, order } => Change::OrderChain { shard, order },
        }
    }
}

impl fmt::Display for RebalanceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Move { shard, from, to } => write!(
                f,
                "node {from} carries more chains than node {to}, which could take its place in shard {shard}"
            ),
            Self::Order { shard, .. } => write!(
                f,
                "heads and tails are more even with shard {shard} in another order"
            ),
        }
    }
}
