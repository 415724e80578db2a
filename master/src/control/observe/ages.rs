//! Tracks how long each discrepancy has lasted, so that controllers can apply timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use super::Observed;
use crate::control::discrepancy::{Discrepancy, DropReason, MergeStage};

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
    Shard(ShardId),
    Reason(DropReason),
    Merge(MergeStage),
}

/// A config position or a chain epoch that a stale node has reached, or must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Config(ConfigPosition),
    Epoch(Epoch),
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    since: Mono,
    /// The stage that a stale node had to reach when the discrepancy began. Its age restarts only
    /// when the node reaches this stage.
    goal: Option<Stage>,
    /// True if the discrepancy is a node that is stale or refuses a push.
    is_behind: bool,
}

impl Discrepancy {
    fn key(&self) -> Key {
        // The key leaves out measurements and positions, which change with each report and would
        // restart the age.
        let detail = match self {
            // M5 is a fact about one epoch, so the wait begins again in the next one.
            Self::RedundantReplica { epoch, .. } => Detail::Epoch(*epoch),
            Self::LinkBroken { high, .. } => Detail::Peer(*high),
            Self::UselessLearner { why, .. } => Detail::Reason(*why),
            Self::SplitDue { shard, .. } => Detail::Shard(*shard),
            Self::Merging { stage, .. } => Detail::Merge(*stage),
            _ => Detail::None,
        };
        Key {
            kind: self.kind(),
            shard: self.shard(),
            node: self.node(),
            detail,
        }
    }

    /// Returns the current and the desired stage of a stale node; `None` for other discrepancies.
    fn stages(&self) -> Option<(Stage, Stage)> {
        match *self {
            // Use the older position: a node that accepts configs without applying them makes no
            // progress.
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

    fn update(
        &mut self,
        found: &[Discrepancy],
        now: Mono,
        is_out_of_contact: impl Fn(NodeId) -> bool,
    ) {
        let before = std::mem::take(&mut self.entries);
        let current = found.iter().map(|discrepancy| {
            let key = discrepancy.key();
            let (held, goal) = discrepancy.stages().unzip();
            // While the config keeps changing, a working node may be a little behind in every
            // comparison. Reaching its earlier goal shows that it is not stuck.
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
        let out_of_contact = before.iter().map(|(key, entry)| (*key, *entry));
        let out_of_contact = out_of_contact
            .filter(|(key, e)| e.is_behind && key.node.is_some_and(&is_out_of_contact));
        self.entries = out_of_contact.chain(current).collect();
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
