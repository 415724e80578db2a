//! The links that have failed recently, and the rule for when a link counts as failed.
//!
//! A link that has failed and returned twice is *unreliable*: chains should not have its ends as
//! neighbors. All members of a chain watch their links to each other, so a new leader learns of
//! such a link again without a pause of the chain.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::reachability::link_silence;
use super::{DiscrepancyAges, Observed, ObservedNode, Subscription};
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{
    LINK_BROKEN_AFTER, LINK_FAILURE_REMEMBERED, LINK_LEFT_WITHIN, LINKS_REMEMBERED_MAX,
    OVERLOAD_PATIENCE, UNRELIABLE_LINK_REMEMBERED,
};
use crate::state::next_to_rejoin;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The number of failures from which the link has returned.
    returns: u32,
    /// True until both ends have reported that they hear each other again.
    is_failed: bool,
    /// The time of the last failure or return.
    at: Mono,
}

impl Entry {
    const fn is_unreliable(&self) -> bool {
        self.returns >= 2
    }
}

/// The recent failures of each link, lower ID first; at most [`LINKS_REMEMBERED_MAX`].
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkHistory(BTreeMap<(NodeId, NodeId), Entry>);

impl LinkHistory {
    /// Adds the failures that `found` shows, and the returns that the reports show.
    pub(super) fn record(
        &mut self,
        config: &ClusterConfig,
        observed: &Observed,
        (found, ages): (&[Discrepancy], &DiscrepancyAges),
        now: Mono,
    ) {
        self.0.retain(|(a, b), entry| {
            let works = |(from, to)| hears(observed, to, from, entry.at);
            // Returns are counted, and not failures, because one long outage shows in many
            // comparisons.
            if entry.is_failed && [(*a, *b), (*b, *a)].into_iter().all(works) {
                entry.returns = entry.returns.saturating_add(1);
                (entry.is_failed, entry.at) = (false, now);
            }
            let remembered = if entry.is_unreliable() {
                UNRELIABLE_LINK_REMEMBERED
            } else {
                LINK_FAILURE_REMEMBERED
            };
            now.since(entry.at) < remembered
        });
        for discrepancy in found {
            let Discrepancy::LinkBroken { low, high } = *discrepancy else {
                continue;
            };
            let since = ages.first_seen(discrepancy).unwrap_or(now);
            // The links of a node that has paused are not at fault.
            let is_running = |node| {
                let mut peers = observed.nodes();
                observed.last_sign(node) > since
                    || peers.any(|(peer, _)| hears(observed, peer, node, since))
            };
            let known = self.0.get(&(low, high));
            if (known.is_some() || self.0.len() < LINKS_REMEMBERED_MAX)
                && now.since(since) >= link_patience(config, observed, (low, high), now)
                && (known.is_some_and(|e| e.is_failed) || (is_running(low) && is_running(high)))
            {
                let entry = Entry {
                    returns: known.map_or(0, |entry| entry.returns),
                    is_failed: true,
                    at: now,
                };
                self.0.insert((low, high), entry);
            }
        }
    }

    fn unreliable(&self, a: NodeId, b: NodeId) -> Option<&Entry> {
        let entry = self.0.get(&(a.min(b), a.max(b)));
        entry.filter(|entry| entry.is_unreliable())
    }

    pub(crate) fn is_unreliable(&self, a: NodeId, b: NodeId) -> bool {
        self.unreliable(a, b).is_some()
    }

    /// Returns true if the link has failed, and has not been seen to work since.
    pub(crate) fn is_failed(&self, a: NodeId, b: NodeId) -> bool {
        let entry = self.0.get(&(a.min(b), a.max(b)));
        entry.is_some_and(|entry| entry.is_failed)
    }

    pub(crate) fn has_unreliable(&self) -> bool {
        self.0.values().any(Entry::is_unreliable)
    }

    /// Returns true if no two neighbors in `members` have an unreliable link.
    pub(crate) fn is_avoided_by(&self, members: &[NodeId]) -> bool {
        let mut neighbors = members.windows(2);
        neighbors.all(|pair| !self.is_unreliable(pair[0], pair[1]))
    }

    /// Returns two neighbors in `members` whose link is unreliable, and has failed so recently that
    /// the chain should change.
    pub(crate) fn to_leave(&self, members: &[NodeId], now: Mono) -> Option<(NodeId, NodeId)> {
        let is_recent = |entry: &Entry| now.since(entry.at) < LINK_LEFT_WITHIN;
        let mut neighbors = members.windows(2).map(|pair| (pair[0], pair[1]));
        neighbors.find(|(a, b)| self.unreliable(*a, *b).is_some_and(is_recent))
    }

    /// Returns true if no step from the members `before` to those `after` makes new neighbors of the
    /// ends of an unreliable link.
    pub(crate) fn allows_change(&self, before: &[NodeId], after: &[NodeId]) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let is_old = |pair: &[NodeId]| before.windows(2).any(|old| old == pair);
        let is_allowed = |members: &[NodeId]| {
            let mut neighbors = members.windows(2);
            neighbors.all(|pair| !self.is_unreliable(pair[0], pair[1]) || is_old(pair))
        };
        // M1: a chain gets there by appends and removals, and takes writes in each order on the
        // way.
        let mut members = before.to_vec();
        members.extend(after.iter().filter(|node| !before.contains(node)));
        if !is_allowed(&members) {
            return false;
        }
        members.retain(|node| after.contains(node));
        while let Some(node) = next_to_rejoin(&members, after).filter(|_| is_allowed(&members)) {
            members.retain(|member| *member != node);
            members.push(node);
        }
        is_allowed(&members)
    }
}

/// Returns true if `receiver` has reported since `since` that it gets the frames of `sender`.
fn hears(observed: &Observed, receiver: NodeId, sender: NodeId, since: Mono) -> bool {
    observed.node(receiver).is_some_and(|seen| {
        seen.last.as_ref().is_some_and(|last| last.at > since)
            && seen.link(sender).is_some_and(|link| link.alive)
    })
}

/// Returns the time for which a link must be reported as down before it counts as failed.
pub(crate) fn link_patience(
    config: &ClusterConfig,
    observed: &Observed,
    (a, b): (NodeId, NodeId),
    now: Mono,
) -> Duration {
    let ends = [a, b].map(|node| observed.node(node));
    let mut healths = ends.into_iter().flatten().filter_map(ObservedNode::health);
    let is_recent = |seen: &ObservedNode| match seen.subscription {
        Subscription::Connected { since } => now.since(since) < LINK_BROKEN_AFTER,
        Subscription::Broken { .. } => false,
    };
    let has_started = |seen: &ObservedNode| {
        let last = seen.last.as_ref();
        last.is_none_or(|last| last.report.uptime < LINK_BROKEN_AFTER)
    };
    let is_unused = |(sender, receiver): (NodeId, NodeId)| {
        let link = observed.node(receiver).and_then(|seen| seen.link(sender));
        link.is_some_and(|link| link.silent.is_none())
    };
    // With its report's delay, a steady link fails after a second of silence. The others may be
    // connecting still: after a start, an outage of the whole network, or behind a large frame. And
    // an end that has yet to find a new leader may be the better one to keep.
    let is_unsteady = ends.into_iter().flatten().any(has_started)
        || ends.into_iter().flatten().all(is_recent)
        || [(a, b), (b, a)].into_iter().any(is_unused)
        || healths.clone().any(|health| health.has_bulk_traffic)
        || (ends.iter().any(Option::is_none) && observed.awaits_nodes(config, now));
    let steady = link_silence(config) * 3 / 2;
    let least = LINK_BROKEN_AFTER * u32::from(is_unsteady);
    let is_overloaded = healths.any(|health| health.is_overloaded);
    steady.max(least) + OVERLOAD_PATIENCE * u32::from(is_overloaded)
}
