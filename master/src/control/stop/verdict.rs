//! The verdict on a planned stop, and its reasons.

use std::fmt;

use catena_proto::ids::{MasterId, NodeId, ShardId};

/// Whether a process may stop now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopVerdict {
    /// The process may stop.
    Yes,
    /// The process must not stop now.
    No(StopObstacle),
    /// The cluster is too small for a yes, so nothing should wait for one.
    Never(SizeLimit),
}

/// A condition that keeps a process from stopping, and can end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopObstacle {
    /// The masters have no state yet.
    #[error("the cluster has not been created yet: see `catena status`")]
    NoCluster,
    /// The masters change no chain after a restore.
    #[error("the masters are frozen after a restore: see `catena status`")]
    Frozen,
    /// No controller would remove the node from its chains.
    #[error(
        "the leader cannot hand off the node's chains: run `catena controller resume membership`"
    )]
    Paused,
    /// A chain cannot lose a member before its creation, split or merge has ended.
    #[error("shard {0} is being created, split or merged: see `catena why chain/{0}`")]
    Reshaping(ShardId),
    /// A chain would keep too few copies.
    #[error(
        "shard {shard} would keep {kept} of the {needed} copies that it needs: {}",
        describe(*shard, missing.as_ref())
    )]
    TooFewCopies {
        /// The shard.
        shard: ShardId,
        /// The other members that count as copies.
        kept: usize,
        /// The copies that must remain.
        needed: usize,
        /// A node that should be a copy, and is none.
        missing: Option<(NodeId, Shortfall)>,
    },
    /// The node is outside a chain that lacks copies, and still has rows of it.
    #[error("shard {0} lacks copies, and may need this node's data: see `catena why chain/{0}`")]
    HasNeededCopy(ShardId),
    /// No other member of a chain has all the history that the node has.
    #[error("the members of shard {0} are still copying history from this node, for watches")]
    HasNeededHistory(ShardId),
    /// The node has the last listener that serves a namespace, and the given node's will again.
    #[error("its etcd listener is the last that serves, while that of node {0} loads or restarts")]
    HasLastListener(NodeId),
    /// The members that would become neighbors do not reach each other.
    #[error("shard {shard} would be blocked, because node {to} does not hear node {from}")]
    BrokenLink {
        /// The shard.
        shard: ShardId,
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// The masters would lose their majority.
    #[error("{kept} of {voters} masters would remain, which is no majority: master {master} {why}")]
    NoMajority {
        /// The other voters that count.
        kept: usize,
        /// The number of voters.
        voters: usize,
        /// A master that does not count.
        master: MasterId,
        /// The reason why it does not.
        why: Shortfall,
    },
    /// A new leader lacks the node's report, or below level 6 the permits of its predecessor.
    #[error("the leader is new, and does not know yet which processes run or may stop")]
    NewLeader,
}

/// The reason why another process does not count toward the copies or the majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortfall {
    /// It does not report or respond, or its disk does not.
    NotRunning,
    /// It is shutting down.
    Stopping,
    /// It may stop at any time.
    HasPermit,
    /// It lacks data, or has not entered the chain's epoch.
    NotInSync,
    /// It is no member.
    NotJoined,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotRunning => "does not respond",
            Self::Stopping => "is stopping",
            Self::HasPermit => "has a permit to stop",
            Self::NotInSync => "is not in sync",
            Self::NotJoined => "is down, or has not joined yet",
        })
    }
}

fn describe(shard: ShardId, missing: Option<&(NodeId, Shortfall)>) -> String {
    match missing {
        Some((node, why)) => format!("node {node} {why}"),
        None => format!("drain this node first, or see `catena why chain/{shard}`"),
    }
}

/// A size of the cluster that allows no yes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeLimit {
    /// Each shard has one replica.
    #[error("shard {0} has one replica, and is unavailable while the node is down")]
    OneReplica(ShardId),
    /// No other node could have a copy.
    #[error("the cluster has one node, and is unavailable while that is down")]
    OneNode,
    /// One or two masters have no majority without one of them.
    #[error("with fewer than three masters, there is no failover while one is down")]
    TooFewMasters,
}
