//! The age of each discrepancy.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use super::Observed;
use crate::control::discrepancy::{Discrepancy, DropReason};

/// The identity of a discrepancy across comparisons.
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
    Epoch(Epoch),
    Peer(NodeId),
    Reason(DropReason),
}

/// A point in the sequence of configs that a node follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Config(ConfigPosition),
    Epoch(Epoch),
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    since: Mono,
    /// For a stale node: the stage that was wanted at `since`. Only reaching it restarts the age.
    goal: Option<Stage>,
    /// The node does not follow the desired state.
    is_behind: bool,
}

impl Discrepancy {
    fn key(&self) -> Key {
        let detail = match self {
            Self::RedundantReplica { epoch, .. } => Detail::Epoch(*epoch),
            Self::LinkBroken { high, .. } => Detail::Peer(*high),
            Self::UselessLearner { why, .. } => Detail::Reason(*why),
            _ => Detail::None,
        };
        Key {
            kind: self.kind(),
            shard: self.shard(),
            node: self.node(),
            detail,
        }
    }

    /// Returns the held and the wanted stage of a stale node.
    fn stages(&self) -> Option<(Stage, Stage)> {
        match *self {
            // The lesser one: a node that accepts everything and applies nothing has not moved.
            Self::Stale {
                acked,
                effective,
                wanted,
                ..
            } => Some((Stage::Config(acked.min(effective)), Stage::Config(wanted))),
            Self::ReplicaStale { held, wanted, .. } => {
                Some((Stage::Epoch(held), Stage::Epoch(wanted)))
            }
            _ => None,
        }
    }
}

/// The time since which each current discrepancy has existed.
#[derive(Clone, Debug, Default)]
pub struct DiscrepancyAges {
    entries: BTreeMap<Key, Entry>,
}

impl DiscrepancyAges {
    /// Records a comparison: new discrepancies start to age, and absent ones are forgotten.
    pub fn record(&mut self, found: &[Discrepancy], now: Mono) {
        self.update(found, now, |_| false);
    }

    /// Like [`DiscrepancyAges::record`], but a stale node keeps its age until a report shows that
    /// it has caught up. Disconnecting or restarting does not reset its deadline.
    pub fn record_observed(&mut self, found: &[Discrepancy], observed: &Observed, now: Mono) {
        self.update(found, now, |node| {
            let seen = observed.node(node);
            seen.is_some_and(|seen| !seen.is_connected() || seen.last.is_none())
        });
    }

    fn update(&mut self, found: &[Discrepancy], now: Mono, is_unheard: impl Fn(NodeId) -> bool) {
        let before = std::mem::take(&mut self.entries);
        let current = found.iter().map(|discrepancy| {
            let key = discrepancy.key();
            let (held, goal) = discrepancy.stages().unzip();
            let kept = before
                .get(&key)
                .filter(|e| e.goal.is_none() || held < e.goal);
            let new = Entry {
                since: now,
                goal,
                is_behind: discrepancy.lagging_node().is_some(),
            };
            (key, kept.copied().unwrap_or(new))
        });
        let unheard = before.iter().map(|(key, entry)| (*key, *entry));
        let unheard = unheard.filter(|(key, e)| e.is_behind && key.node.is_some_and(&is_unheard));
        self.entries = unheard.chain(current).collect();
    }

    /// Returns the start time of a discrepancy; `None` if the last comparison did not find it.
    #[must_use]
    pub fn first_seen(&self, discrepancy: &Discrepancy) -> Option<Mono> {
        self.entries
            .get(&discrepancy.key())
            .map(|entry| entry.since)
    }

    /// Returns the age of a discrepancy; zero if it is new.
    #[must_use]
    pub fn age(&self, discrepancy: &Discrepancy, now: Mono) -> Duration {
        self.first_seen(discrepancy)
            .map_or(Duration::ZERO, |since| now.since(since))
    }
}
