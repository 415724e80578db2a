//! Differences between what is desired and what is observed.

mod rebalance;

use std::fmt;
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{DiskId, Epoch, NodeId, ShardId};

pub use self::rebalance::RebalanceStep;

/// What the leader misses of a node that seems dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AbsenceReason {
    /// It never subscribed to this leader.
    NeverCame,
    /// Its subscription broke.
    Broken,
    /// It is connected and reports nothing.
    Silent,
}

impl AbsenceReason {
    /// As it stands in a cause, after "node 3".
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NeverCame => "has not subscribed to this leader",
            Self::Broken => "has lost its subscription",
            Self::Silent => "is connected and reports nothing",
        }
    }
}

/// What of a member is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlowComponent {
    /// Appending to its log, or syncing it.
    Log,
    /// The way to it and back.
    Link,
}

/// One difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discrepancy {
    /// A creating chain is whole and in sync, and does not serve yet (C4).
    Created {
        /// The shard.
        shard: ShardId,
        /// Its epoch.
        epoch: Epoch,
    },
    /// A member reported in sync, and the state does not know (M2).
    InSyncUnconfirmed {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
        /// The epoch of the chain and of the report.
        epoch: Epoch,
        /// Its stint.
        joined_epoch: Epoch,
        /// Its disk.
        disk: DiskId,
    },
    /// A member that counts as in sync reports that it is not, for the same stint: it found its data damaged (S1).
    SyncLost {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
        /// Its stint.
        joined_epoch: Epoch,
        /// Its disk.
        disk: DiskId,
    },
    /// A member gives no sign of life; whether it is dead needs a witness.
    SeemsDead {
        /// The node.
        node: NodeId,
        /// What is missed.
        sign: AbsenceReason,
    },
    /// Neighbours that both report, of which at least one does not hear the other (FAULTS 19).
    LinkBroken {
        /// The one with the lower id.
        low: NodeId,
        /// The other.
        high: NodeId,
    },
    /// A connected node holds, or has in force, an older state than the desired one.
    Stale {
        /// The node.
        node: NodeId,
        /// The desired state.
        wanted: ConfigPosition,
        /// What it has persisted.
        acked: ConfigPosition,
        /// What is in force there.
        effective: ConfigPosition,
    },
    /// A connected member's replica is in an older epoch than its chain, whatever the node has acked.
    ReplicaStale {
        /// The node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
        /// The chain's epoch.
        wanted: Epoch,
        /// The replica's; zero when the node reports no such replica.
        held: Epoch,
    },
    /// A connected node refuses what it is sent.
    Refusing {
        /// The node.
        node: NodeId,
        /// The state that the push led to.
        to: ConfigPosition,
        /// Its reason.
        reason: String,
    },
    /// A member entry names a disk that its node has no more: it never comes back as it is (C4).
    WrongDisk {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
        /// The disk that the chain names.
        named: DiskId,
        /// The disk that is registered.
        registered: DiskId,
    },
    /// The head is not synced and others are: it never becomes so by itself (S2), and the chain waits for it.
    HeadUnsynced {
        /// The shard.
        shard: ShardId,
        /// The head.
        node: NodeId,
    },
    /// A member is slower than its fellows, and all of them say so (FAULTS 16).
    Slow {
        /// The node.
        node: NodeId,
        /// What of it.
        part: SlowComponent,
        /// How long that takes, as the fellow says that sees it best.
        took: Duration,
        /// How long it takes with the others.
        others: Duration,
    },
    /// A node reports that it refuses writes for lack of disk space.
    DiskFull {
        /// The node.
        node: NodeId,
    },
    /// A chain has fewer members than wanted.
    Short {
        /// The shard.
        shard: ShardId,
        /// Members it has and keeps.
        members: usize,
        /// Members that are to leave it.
        leaving: usize,
        /// Members wanted.
        wanted: usize,
    },
    /// Two members share a failure domain though a node of another one could take the place of the second.
    SharedZone {
        /// The shard.
        shard: ShardId,
        /// The member that would move.
        from: NodeId,
        /// The node that could take its place.
        to: NodeId,
        /// The zone that is shared.
        zone: String,
    },
    /// Some nodes carry more chains, heads or tails than others, and one change would make it more even.
    Uneven {
        /// The change.
        better: RebalanceStep,
        /// A node waits for its share: nothing is gained by leaving the cluster in peace first.
        at_once: bool,
    },
    /// A node that was to be emptied once has its share of the chains again.
    Returned {
        /// The node.
        node: NodeId,
    },
    /// The node that is to take a member's place cannot.
    MoveStuck {
        /// The shard.
        shard: ShardId,
        /// The member that would leave.
        from: NodeId,
        /// The node that cannot come.
        to: NodeId,
    },
    /// A member was asked to stop, and wants to be out of its chains before it does.
    Leaving {
        /// The node.
        node: NodeId,
    },
    /// A learner has caught up and may become the tail (M4).
    CaughtUp {
        /// The shard.
        shard: ShardId,
        /// The learner.
        node: NodeId,
        /// Its disk.
        disk: DiskId,
        /// Records that it lacks, by the latest reports.
        lag: u64,
    },
    /// A learner that will never be, or need not be, a member.
    UselessLearner {
        /// The shard.
        shard: ShardId,
        /// The learner.
        node: NodeId,
        /// Why.
        why: DropReason,
    },
    /// A node stores a replica that rule M5 allows it to delete.
    RedundantReplica {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
        /// The epoch of the chain and of the replica.
        epoch: Epoch,
    },
    /// The last member in sync is stale or refuses: it is never excluded (DESIGN §4.3).
    LastInSyncStale {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
    },
    /// A restored state waits for this member's word on what it holds.
    Untold {
        /// The shard.
        shard: ShardId,
        /// The member.
        node: NodeId,
    },
    /// No member in sync gives a sign of life: the chain waits for one (M3).
    Blocked {
        /// The shard.
        shard: ShardId,
    },
}

/// Why a learner makes no sense.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// Its node is not registered, or gives no sign of life.
    Gone,
    /// Its disk is not the registered one.
    DiskChanged,
    /// The chain has its length.
    ChainFull,
    /// An operator removed it.
    Unwanted,
    /// It is to be in no chain, or not in this one.
    Leaves,
    /// Its disk is full.
    DiskFull,
}

impl DropReason {
    /// As it stands in a cause.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gone => "its node is gone",
            Self::DiskChanged => "its node has another disk by now",
            Self::ChainFull => "the chain has all the members that it wants",
            Self::Unwanted => "an operator removed it",
            Self::Leaves => "its node is to leave",
            Self::DiskFull => "its disk is full",
        }
    }
}

impl Discrepancy {
    /// Returns the node that is stale or refuses a push, if the discrepancy is of such a kind.
    pub(crate) const fn lagging_node(&self) -> Option<NodeId> {
        match self {
            Self::Stale { node, .. }
            | Self::ReplicaStale { node, .. }
            | Self::Refusing { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Its kind in a word, for tables and metrics.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Created { .. } => "created",
            Self::InSyncUnconfirmed { .. } => "in-sync-unconfirmed",
            Self::SyncLost { .. } => "sync-lost",
            Self::SeemsDead { .. } => "seems-dead",
            Self::LinkBroken { .. } => "link-broken",
            Self::Stale { .. } => "stale",
            Self::ReplicaStale { .. } => "replica-stale",
            Self::Refusing { .. } => "refusing",
            Self::WrongDisk { .. } => "wrong-disk",
            Self::HeadUnsynced { .. } => "head-unsynced",
            Self::DiskFull { .. } => "disk-full",
            Self::Short { .. } => "short",
            Self::Slow { .. } => "slow",
            Self::SharedZone { .. } => "shared-zone",
            Self::Uneven { .. } => "uneven",
            Self::Returned { .. } => "returned",
            Self::MoveStuck { .. } => "move-stuck",
            Self::Leaving { .. } => "leaving",
            Self::CaughtUp { .. } => "caught-up",
            Self::UselessLearner { .. } => "useless-learner",
            Self::RedundantReplica { .. } => "redundant-replica",
            Self::LastInSyncStale { .. } => "last-in-sync-stale",
            Self::Blocked { .. } => "blocked",
            Self::Untold { .. } => "untold",
        }
    }

    /// The shard that it concerns, if it is one shard's.
    #[must_use]
    pub const fn shard(&self) -> Option<ShardId> {
        match self {
            Self::SeemsDead { .. }
            | Self::LinkBroken { .. }
            | Self::Slow { .. }
            | Self::DiskFull { .. }
            | Self::Stale { .. }
            | Self::Uneven { .. }
            | Self::Returned { .. }
            | Self::Leaving { .. }
            | Self::Refusing { .. } => None,
            Self::Created { shard, .. }
            | Self::InSyncUnconfirmed { shard, .. }
            | Self::SyncLost { shard, .. }
            | Self::ReplicaStale { shard, .. }
            | Self::WrongDisk { shard, .. }
            | Self::HeadUnsynced { shard, .. }
            | Self::Short { shard, .. }
            | Self::SharedZone { shard, .. }
            | Self::MoveStuck { shard, .. }
            | Self::CaughtUp { shard, .. }
            | Self::UselessLearner { shard, .. }
            | Self::RedundantReplica { shard, .. }
            | Self::LastInSyncStale { shard, .. }
            | Self::Untold { shard, .. }
            | Self::Blocked { shard } => Some(*shard),
        }
    }

    /// The node that it concerns, if it is one node's.
    #[must_use]
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            Self::Created { .. }
            | Self::Short { .. }
            | Self::SharedZone { .. }
            | Self::Uneven { .. }
            | Self::Blocked { .. } => None,
            Self::MoveStuck { to, .. } => Some(*to),
            Self::LinkBroken { low, .. } => Some(*low),
            Self::InSyncUnconfirmed { node, .. }
            | Self::SyncLost { node, .. }
            | Self::SeemsDead { node, .. }
            | Self::Returned { node }
            | Self::Slow { node, .. }
            | Self::DiskFull { node }
            | Self::Leaving { node }
            | Self::Stale { node, .. }
            | Self::ReplicaStale { node, .. }
            | Self::Refusing { node, .. }
            | Self::WrongDisk { node, .. }
            | Self::HeadUnsynced { node, .. }
            | Self::CaughtUp { node, .. }
            | Self::UselessLearner { node, .. }
            | Self::RedundantReplica { node, .. }
            | Self::LastInSyncStale { node, .. }
            | Self::Untold { node, .. } => Some(*node),
        }
    }
}

impl fmt::Display for Discrepancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Created { shard, epoch } => write!(
                f,
                "every member of shard {shard} is in sync in its creating epoch {epoch}"
            ),
            Self::InSyncUnconfirmed {
                shard, node, epoch, ..
            } => write!(f, "node {node} is in sync in shard {shard}, epoch {epoch}"),
            Self::SyncLost { shard, node, .. } => write!(
                f,
                "node {node} reports that its replica of shard {shard} is not synced any more (S1)"
            ),
            Self::SeemsDead { node, sign } => write!(f, "node {node} {}", sign.as_str()),
            Self::LinkBroken { low, high } => {
                write!(f, "the link of nodes {low} and {high} is broken")
            }
            Self::Stale {
                node,
                wanted,
                acked,
                effective,
                ..
            } => write!(
                f,
                "node {node} stays behind: version {} is wanted, it has accepted {} and {} is in force",
                wanted.version, acked.version, effective.version
            ),
            Self::ReplicaStale {
                node,
                shard,
                wanted,
                held,
                ..
            } => write!(
                f,
                "node {node} stays behind: its replica of shard {shard} is in epoch {held}, the chain in {wanted}"
            ),
            Self::Refusing { node, to, reason } => {
                write!(f, "node {node} refuses version {}: {reason}", to.version)
            }
            Self::WrongDisk {
                shard,
                node,
                named,
                registered,
            } => write!(
                f,
                "node {node} has disk {registered} by now, shard {shard} names disk {named} (C4)"
            ),
            Self::HeadUnsynced { shard, node } => write!(
                f,
                "node {node} heads shard {shard} and is not synced: it has nobody to repair from (S2)"
            ),
            Self::Short {
                shard,
                members,
                leaving,
                wanted,
            } => {
                write!(f, "shard {shard} has {members} of {wanted} wanted members")?;
                match leaving {
                    0 => Ok(()),
                    _ => write!(f, " and {leaving} that is to leave"),
                }
            }
            Self::SharedZone {
                shard,
                from,
                to,
                zone,
            } => write!(
                f,
                "node {from} shares zone {zone} with another member of shard {shard}, and node {to} is in one of its own"
            ),
            Self::Slow {
                node,
                part,
                took,
                others,
            } => {
                let what = match part {
                    SlowComponent::Log => "a record waits for its log for",
                    SlowComponent::Link => "a frame to it and back takes",
                };
                write!(
                    f,
                    "node {node} is slower than its fellows: {what} {} ms, with them {} ms",
                    took.as_millis(),
                    others.as_millis()
                )
            }
            Self::DiskFull { node } => write!(f, "the disk of node {node} is full"),
            Self::Uneven { better, .. } => better.fmt(f),
            Self::Returned { node } => {
                write!(f, "node {node} has its share of the chains")
            }
            Self::Leaving { node } => write!(f, "node {node} was asked to stop"),
            Self::MoveStuck { shard, from, to } => write!(
                f,
                "node {to} cannot take the place of node {from} in shard {shard}"
            ),
            Self::CaughtUp {
                shard, node, lag, ..
            } => write!(
                f,
                "learner {node} of shard {shard} has caught up to {lag} records"
            ),
            Self::UselessLearner { shard, node, why } => {
                write!(f, "learner {node} of shard {shard}: {}", why.as_str())
            }
            Self::RedundantReplica { shard, node, .. } => write!(
                f,
                "the removed replica of shard {shard} on node {node} is to be deleted (M5)"
            ),
            Self::LastInSyncStale { shard, node } => write!(
                f,
                "node {node} stays behind and is the last in-sync member of shard {shard}"
            ),
            Self::Untold { shard, node } => write!(
                f,
                "node {node} of shard {shard} has not told what it holds since the masters were restored"
            ),
            Self::Blocked { shard } => {
                write!(f, "no in-sync member of shard {shard} gives a sign of life")
            }
        }
    }
}
