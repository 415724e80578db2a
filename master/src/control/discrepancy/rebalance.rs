//! One rebalancing step: a change that spreads the cluster's load more evenly.

use std::fmt;

use catena_proto::ids::{NodeId, ShardId};

use crate::state::Change;

/// A change to one chain that improves placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebalanceStep {
    /// Replaces a member with a node that is in fewer chains, or in an unused zone.
    Move {
        /// The shard.
        shard: ShardId,
        /// The member to replace.
        from: NodeId,
        /// The replacement.
        to: NodeId,
    },
    /// Reorders the members, for another head or for the order of other chains.
    Order {
        /// The shard.
        shard: ShardId,
        /// The new order, head first.
        order: Vec<NodeId>,
    },
}

impl RebalanceStep {
    /// Returns the node whose load the step increases.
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

    /// Returns the change that requests this step.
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
                "node {from} is in more chains than node {to}, which can replace it in shard {shard}"
            ),
            Self::Order { shard, .. } => write!(
                f,
                "reordering shard {shard} leads to one order, and a head of its own, for each set of \
                 nodes"
            ),
        }
    }
}

/// The quantity that a [`BalanceStep`] mainly evens out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Reads and writes.
    Load,
    /// Data, relative to the capacity of the disks.
    Bytes,
    /// The numbers of chains.
    Chains,
}

/// A change to one chain that evens out the nodes' load, data or chains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalanceStep {
    /// The shard.
    pub shard: ShardId,
    /// One reordering, or one or more moves.
    pub changes: Vec<RebalanceStep>,
    /// The main reason. Of load and data, it is the load unless the data gains clearly more.
    pub measure: Measure,
    /// The size of the shard.
    pub bytes: u64,
}

impl fmt::Display for BalanceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard;
        let moves = self.changes.iter().filter_map(|change| match change {
            RebalanceStep::Move { from, to, .. } => Some((from.to_string(), to.to_string())),
            RebalanceStep::Order { .. } => None,
        });
        let (from, to): (Vec<String>, Vec<String>) = moves.unzip();
        let nodes = if from.len() == 1 { "node" } else { "nodes" };
        let (from, to) = (from.join(", "), to.join(", "));
        if from.is_empty() {
            write!(f, "another head for shard {shard}")?
        } else {
            write!(f, "moving shard {shard} from {nodes} {from} to {to}")?
        }
        f.write_str(match self.measure {
            Measure::Load => " evens out the load",
            Measure::Bytes => " evens out the data",
            Measure::Chains => " evens out the numbers of chains",
        })
    }
}
