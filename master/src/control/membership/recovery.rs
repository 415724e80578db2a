//! Rule M3: the nodes on which a chain can be recovered, and the data that each would keep.
//!
//! `catena why` and `catena chain recover` both use this module, so the command that the former
//! suggests is one that the latter accepts.

use std::cmp::Reverse;

use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::report::STATE_INCOMPLETE;
use catena_proto::time::Mono;

use super::deletion::lacks_replica;
use crate::control::observe::{Observed, ObservedNode};
use crate::control::split;
use crate::state::MasterState;

/// The data with which a recovered shard continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemainingData {
    /// The node's replica, whose log ends at this position.
    Data(Seq),
    /// No data: the shard starts empty.
    Empty,
    /// The node is a member that does not report, so the contents of its replica are unknown.
    Unknown,
}

/// The reason why a chain is not recovered on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Ineligible {
    #[error("node {0} does not report, so its data is unknown: start it, or choose another node")]
    Silent(NodeId),
    #[error(
        "node {node} has no replica of shard {shard} with data, and node {better} has one: \
         use `catena chain recover {shard} {better}`"
    )]
    BetterCandidate {
        shard: ShardId,
        node: NodeId,
        better: NodeId,
    },
    #[error("node {0} has no replica, and needs catena 0.3 to start a shard empty: upgrade it")]
    TooOld(NodeId),
    #[error(
        "node {0} is listed with its former disk, and recovering on it needs catena 0.3 on every \
         process: start an empty node under a new id, and choose that one"
    )]
    Listed(NodeId),
    #[error(
        "shard {shard} gets its data from shard {parent}, whose split is pending: recover shard \
         {parent} first, and wait until it serves"
    )]
    ParentFirst { shard: ShardId, parent: ShardId },
}

/// The inputs for choosing the node on which to recover one chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recovery<'a> {
    pub(crate) desired: &'a MasterState,
    pub(crate) observed: &'a Observed,
    pub(crate) chain: &'a ChainConfig,
    pub(crate) now: Mono,
}

impl Recovery<'_> {
    /// Returns the data that a recovery on `node` would keep.
    pub(crate) fn check(&self, node: NodeId) -> Result<RemainingData, Ineligible> {
        let shard = self.chain.shard;
        if let Some(parent) = self.awaited_parent() {
            return Err(Ineligible::ParentFirst { shard, parent });
        }
        if let Some(last) = self.data(node) {
            return Ok(RemainingData::Data(last));
        }
        let Some(seen) = self.reporting(node) else {
            return match self.is_member(node) {
                true => Ok(RemainingData::Unknown),
                false => Err(Ineligible::Silent(node)),
            };
        };
        // A recovery on this empty node would discard the other node's data.
        if let Some((better, _)) = self.best_data() {
            return Err(Ineligible::BetterCandidate {
                shard,
                node,
                better,
            });
        }
        self.check_empty(node, seen).map(|()| RemainingData::Empty)
    }

    /// Returns the node that loses the least data. If none has any, it is a node with free space
    /// that is not drained.
    pub(crate) fn best(&self) -> Option<(NodeId, RemainingData)> {
        if let Some((node, last)) = self.best_data() {
            return Some((node, RemainingData::Data(last)));
        }
        let fit = self.observed.nodes().filter(|(node, seen)| {
            self.reporting(*node).is_some() && self.check_empty(*node, seen).is_ok()
        });
        let best = fit.min_by_key(|(node, seen)| {
            let is_leaving = seen.is_leaving() || self.desired.is_draining(*node);
            (seen.is_full(), is_leaving, *node)
        });
        best.map(|(node, _)| (node, RemainingData::Empty))
    }

    /// Returns the parent from which this chain may still get its data: one that has not been
    /// recovered since the split, or whose recovered member does not serve yet (P1).
    pub(crate) fn awaited_parent(&self) -> Option<ShardId> {
        let shard = self.chain.shard;
        let parent = split::creating(self.desired, shard)?.parent;
        let chain = self.desired.config()?.chains.get(&parent)?;
        let head = self.reporting(chain.head()?.node);
        let serves = head
            .and_then(|seen| seen.replica(parent))
            .is_some_and(|it| it.epoch == chain.epoch && it.serving_reads);
        let may_fork = !serves && self.best_data().is_none();
        let is_empty = self.desired.shard(shard)?.in_sync().is_empty();
        (self.desired.parent_to_recover(shard).is_some() || (is_empty && may_fork))
            .then_some(parent)
    }

    fn check_empty(&self, node: NodeId, seen: &ObservedNode) -> Result<(), Ineligible> {
        let is_listed = self.chain.position(node).is_some() && !self.is_member(node);
        let level = self.desired.config().map(|config| config.level);
        if is_listed && level < Some(Level::RELEASE_0_3) {
            return Err(Ineligible::Listed(node));
        }
        if seen.replica(self.chain.shard).is_none() && seen.speaks.newest < Level::RELEASE_0_3 {
            return Err(Ineligible::TooOld(node));
        }
        Ok(())
    }

    /// Returns the node with the best surviving replica, and the end of its log. Members are
    /// preferred, because a longer log on another node may predate an earlier recovery.
    fn best_data(&self) -> Option<(NodeId, Seq)> {
        let nodes = self.observed.nodes();
        let holders = nodes.filter_map(|(node, _)| Some((node, self.data(node)?)));
        holders.max_by_key(|(node, last)| (self.is_member(*node), *last, Reverse(*node)))
    }

    /// Returns the end of a node's log if it reports a complete replica that is not empty.
    fn data(&self, node: NodeId) -> Option<Seq> {
        let shard = self.chain.shard;
        let replica = self.reporting(node)?.replica(shard)?;
        let is_usable = replica.last > Seq::ZERO
            && replica.why != STATE_INCOMPLETE
            && !lacks_replica(self.desired, self.observed, (node, shard), self.now);
        is_usable.then_some(replica.last)
    }

    /// Returns the observations of `node`, if it is reporting with its registered disk.
    fn reporting(&self, node: NodeId) -> Option<&ObservedNode> {
        let registered = self.desired.config()?.nodes.get(&node)?;
        let seen = self.observed.node(node)?;
        (seen.is_reporting(self.now) && seen.disk == registered.disk).then_some(seen)
    }

    /// Returns true if the chain lists `node` with its registered disk.
    fn is_member(&self, node: NodeId) -> bool {
        let registered = self.desired.config().and_then(|c| c.nodes.get(&node));
        registered.is_some_and(|info| self.chain.member(node, info.disk).is_some())
    }
}
