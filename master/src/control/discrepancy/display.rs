//! The descriptions of discrepancies, for the causes of events and for `catena why`.

use std::fmt;

use super::{Discrepancy, SlowComponent};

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
                "node {node} reports that its replica of shard {shard} is no longer synced (S1)"
            ),
            Self::SeemsDead { node, sign } => write!(f, "node {node} {}", sign.as_str()),
            Self::LinkBroken { low, high } => {
                write!(f, "the link between nodes {low} and {high} is broken")
            }
            Self::Stale {
                node,
                wanted,
                acked,
                effective,
                ..
            } => write!(
                f,
                "node {node} is stale: the desired version is {}, it has accepted {}, and {} is in effect",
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
                "node {node} is stale: its replica of shard {shard} is in epoch {held}, but \
                 the chain is in epoch {wanted}"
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
                "node {node} now has disk {registered}, but shard {shard} lists disk {named} (C4)"
            ),
            Self::HeadUnsynced { shard, node } => write!(
                f,
                "node {node} is the head of shard {shard} and is not synced: it has no \
                 predecessor to repair from (S2)"
            ),
            Self::Ceded { shard, node } => write!(
                f,
                "node {node} lost its replica of shard {shard} during a split, and must rejoin (P5)"
            ),
            Self::Splitting { parent, child } => {
                write!(f, "shard {child} is being split off from shard {parent}")
            }
            Self::Merging {
                left, right, why, ..
            } => write!(f, "shard {right} is being merged into shard {left}: {why}"),
            Self::MissedMerge { shard, node } => write!(
                f,
                "node {node} lost its replica of shard {shard} during a merge, and must rejoin (J6)"
            ),
            Self::Short {
                shard,
                members,
                leaving,
                wanted,
            } => {
                write!(f, "shard {shard} has {members} of {wanted} desired members")?;
                match leaving {
                    0 => Ok(()),
                    _ => write!(f, " and {leaving} leaving"),
                }
            }
            Self::SharedZone {
                shard,
                from,
                to,
                zone,
            } => write!(
                f,
                "node {from} shares zone {zone} with another member of shard {shard}, and \
                 node {to} is in an unused zone"
            ),
            Self::Slow {
                node,
                part,
                took,
                others,
            } => {
                let what = match part {
                    SlowComponent::Log => "its log latency is",
                    SlowComponent::Link => "its round-trip time is",
                };
                write!(
                    f,
                    "node {node} is slower than its peers: {what} {} ms, theirs {} ms",
                    took.as_millis(),
                    others.as_millis()
                )
            }
            Self::DiskFull { node } => write!(f, "the disk of node {node} is full"),
            Self::Uneven { better, .. } => better.fmt(f),
            Self::Imbalanced { step, .. } => step.fmt(f),
            Self::SplitDue { shard, reason, .. } => write!(f, "shard {shard} {reason}"),
            Self::Returned { node } => {
                write!(f, "node {node} has its share of the chains")
            }
            Self::Leaving { node } => write!(f, "node {node} is shutting down"),
            Self::MoveStuck { shard, from, to } => {
                write!(f, "node {to} cannot replace node {from} in shard {shard}")
            }
            Self::CaughtUp {
                shard, node, lag, ..
            } => write!(
                f,
                "learner {node} of shard {shard} has caught up to within {lag} records"
            ),
            Self::UselessLearner { shard, node, why } => {
                write!(f, "learner {node} of shard {shard}: {}", why.as_str())
            }
            Self::RedundantReplica { shard, node, .. } => write!(
                f,
                "the removed replica of shard {shard} on node {node} can be deleted (M5)"
            ),
            Self::LastInSyncStale { shard, node } => write!(
                f,
                "node {node} is stale and is the last in-sync member of shard {shard}"
            ),
            Self::Untold { shard, node } => write!(
                f,
                "node {node} of shard {shard} has not returned its config since the masters were restored"
            ),
            Self::Blocked { shard } => {
                write!(f, "no in-sync member of shard {shard} is reachable")
            }
            Self::NotCommitting { shard, lasted } => {
                let seconds = lasted.as_secs();
                write!(f, "shard {shard} has been unable to commit for {seconds} s")
            }
            Self::StuckLearner {
                shard,
                node,
                cut_off_from,
                ..
            } => {
                write!(f, "learner {node} of shard {shard} makes no progress")?;
                match cut_off_from {
                    Some(tail) => write!(f, ": its link with the tail, node {tail}, is broken"),
                    None => Ok(()),
                }
            }
            Self::PortClosed { node } => write!(
                f,
                "node {node} reports, but neither its peers nor the masters can connect to it"
            ),
        }
    }
}
