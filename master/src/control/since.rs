//! The age of each discrepancy.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use super::discrepancy::{Discrepancy, UselessWhy};

/// What makes two discrepancies of different moments the same one. What a node *holds* is part of it: a node that
/// moves forward, however late, is not stuck, and its time starts anew.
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

/// Since when each present discrepancy has been there. The caller holds it and gives it every comparison.
#[derive(Clone, Debug, Default)]
pub struct Since {
    first_seen: BTreeMap<Key, Mono>,
}

impl Since {
    /// Takes in a comparison of `now`: what is new begins, what is not among them any more is forgotten.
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

    /// When it was first seen without a break since; `None` if the last comparison did not have it.
    #[must_use]
    pub fn of(&self, discrepancy: &Discrepancy) -> Option<Mono> {
        self.first_seen.get(&discrepancy.key()).copied()
    }

    /// How long it has been there; zero if it is new.
    #[must_use]
    pub fn lasting(&self, discrepancy: &Discrepancy, now: Mono) -> Duration {
        self.of(discrepancy)
            .map_or(Duration::ZERO, |since| now.since(since))
    }
}
