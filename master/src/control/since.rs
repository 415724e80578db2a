//! The age of each discrepancy.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use super::discrepancy::{Discrepancy, UselessWhy};

/// The identity of a discrepancy across comparisons. It includes the position that a node holds,
/// so the age restarts when a lagging node makes progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    kind: &'static str,
    shard: Option<ShardId>,
    node: Option<NodeId>,
    detail: Detail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Detail {
    None,
    Held(ConfigPosition),
    Epoch(Epoch),
    Fellow(NodeId),
    Why(UselessWhy),
}

impl Discrepancy {
    fn key(&self) -> Key {
        let detail = match self {
            // The lesser: a node that accepts everything and puts nothing in force does not move.
            Self::Stale {
                acked, effective, ..
            } => Detail::Held((*acked).min(*effective)),
            Self::ReplicaStale { held, .. } => Detail::Epoch(*held),
            Self::RedundantReplica { epoch, .. } => Detail::Epoch(*epoch),
            Self::LinkBroken { high, .. } => Detail::Fellow(*high),
            Self::UselessLearner { why, .. } => Detail::Why(*why),
            _ => Detail::None,
        };
        Key {
            kind: self.kind(),
            shard: self.shard(),
            node: self.node(),
            detail,
        }
    }
}

/// The start time of each current discrepancy. The caller passes every comparison to `note`.
#[derive(Clone, Debug, Default)]
pub struct Since {
    first_seen: BTreeMap<Key, Mono>,
}

impl Since {
    /// Records the comparison made at `now`: new discrepancies start now, absent ones are dropped.
    pub fn note(&mut self, found: &[Discrepancy], now: Mono) {
        let before = std::mem::take(&mut self.first_seen);
        self.first_seen = found
            .iter()
            .map(|d| {
                let key = d.key();
                (key, before.get(&key).copied().unwrap_or(now))
            })
            .collect();
    }

    /// Returns the start time of a discrepancy; `None` if the last comparison did not find it.
    #[must_use]
    pub fn of(&self, discrepancy: &Discrepancy) -> Option<Mono> {
        self.first_seen.get(&discrepancy.key()).copied()
    }

    /// Returns the age of a discrepancy; zero if it is new.
    #[must_use]
    pub fn lasting(&self, discrepancy: &Discrepancy, now: Mono) -> Duration {
        self.of(discrepancy)
            .map_or(Duration::ZERO, |since| now.since(since))
    }
}
