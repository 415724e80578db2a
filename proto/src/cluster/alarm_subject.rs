//! The subjects of alarms.
//!
//! No release sends a field for the subject. It is at a fixed position in the alarm's detail, which
//! is parsed here and nowhere else.

use crate::ids::{MasterId, NodeId, ShardId};
use crate::report::MASTER_UNREACHABLE;

/// The part of the cluster that an alarm is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmSubject {
    /// The chain of this shard.
    Chain(ShardId),
    /// This node.
    Node(NodeId),
    /// A master that the leader does not reach.
    UnreachableMaster(MasterId),
    /// The rollout of settings.
    Rollout,
}

impl AlarmSubject {
    /// Returns the subject of the alarm with this name and detail, if it has one.
    #[must_use]
    pub fn parse(name: &str, detail: &str) -> Option<Self> {
        if name == "ROLLOUT_HOLD" {
            return Some(Self::Rollout);
        }
        if name == MASTER_UNREACHABLE {
            let id = detail.rsplit_once(" master ")?.1.parse().ok()?;
            return Some(Self::UnreachableMaster(MasterId::new(id)));
        }
        let (subject, _) = detail.split_once(": ")?;
        let words: Vec<&str> = subject.split(' ').collect();
        words.windows(2).find_map(|pair| {
            let id = pair[1].parse().ok()?;
            match pair[0] {
                "shard" | "chain" => Some(Self::Chain(ShardId::new(id))),
                "node" => Some(Self::Node(NodeId::new(id))),
                _ => None,
            }
        })
    }
}
