//! Selects the node that joins a chain, and explains why other nodes are ineligible.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::NodeId;
use catena_proto::limits::CHAIN_MEMBERS_MAX;

use super::budget::TransferBudget;
use crate::control::round::Round;
use crate::state::ShardRecord;

/// The reason why a node cannot join a chain now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ineligible {
    /// The node is already a member or learner, or the chain accepts no new member.
    NotFree,
    /// The node is draining, or is being moved out of this chain.
    ToLeave,
    /// An operator removed the node from this chain.
    Unwanted,
    /// The node does not report, is stale, or has a full disk.
    Unhealthy,
    /// The node's disk is almost full, and it would need a full state transfer.
    LowSpace,
    /// The node's disk or link is too slow, or was recently.
    Slow,
    /// The node was excluded repeatedly, and must wait for this long.
    Flapping(Duration),
    /// The transfer budget of the node or of the cluster is used up.
    Busy,
}

impl fmt::Display for Ineligible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFree => f.write_str("is already in the chain"),
            Self::ToLeave => f.write_str("is draining or being moved out"),
            Self::Unwanted => f.write_str("was removed from the chain by an operator"),
            Self::Unhealthy => f.write_str("is not reporting, is stale or has a full disk"),
            Self::LowSpace => f.write_str("is low on disk space"),
            Self::Slow => f.write_str("has a slow disk or link, or was just evicted for one"),
            Self::Flapping(left) => write!(
                f,
                "is flapping and must wait another {} s",
                left.as_secs() + 1
            ),
            Self::Busy => f.write_str("is waiting for the state transfer budget"),
        }
    }
}

/// Returns the reason why `node` cannot join, or `None` if it can.
pub(crate) fn ineligibility(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
    node: NodeId,
) -> Option<Ineligible> {
    if !is_free(round, chain, node) || budget.is_dropped(chain.shard, node) {
        Some(Ineligible::NotFree)
    } else if round.desired.must_leave(chain.shard, node) {
        Some(Ineligible::ToLeave)
    } else if record.unwanted().contains(&node) {
        Some(Ineligible::Unwanted)
    } else if !round.is_healthy(node) {
        Some(Ineligible::Unhealthy)
    } else if round.is_short_of_space(node) && !is_returning(round, chain, record, node) {
        Some(Ineligible::LowSpace)
    } else if super::slow::is_distrusted(round, record, node) {
        Some(Ineligible::Slow)
    } else if let Some(left) = round.history.flap_backoff(node, round.wall) {
        Some(Ineligible::Flapping(left))
    } else {
        (!budget.allows_learner(node)).then_some(Ineligible::Busy)
    }
}

/// Returns true if `node` left the chain for a restart, a failure or a reordering, and still has
/// its replica. Such a node needs little more space, so it may rejoin even if its disk is almost
/// full. Otherwise a rolling restart of nodes that are low on space would shrink every chain.
fn is_returning(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    node: NodeId,
) -> bool {
    let left = round.history.left.contains_key(&(chain.shard, node));
    let seen = round.observed.node(node);
    (left || record.order().contains(&node))
        && seen.is_some_and(|seen| seen.replica(chain.shard).is_some())
}

/// Explains, node by node, why none can join the chain.
pub(crate) fn describe_no_candidate(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
) -> String {
    let others = round.config.nodes.keys().filter_map(|node| {
        match ineligibility(round, chain, record, budget, *node) {
            Some(Ineligible::NotFree) => None,
            Some(ineligibility) => Some(format!("node {node} {ineligibility}")),
            None => {
                (!round.has_capacity(*node)).then(|| format!("node {node} ran out of disk space"))
            }
        }
    });
    let others: Vec<String> = others.take(LISTED_NODES_MAX).collect();
    if others.is_empty() {
        let all = round.config.nodes.len();
        return format!("no node can join: all {all} registered nodes are already in the chain");
    }
    format!("no node can join: {}", others.join("; "))
}

/// The maximum number of nodes in an explanation. The first few are representative.
const LISTED_NODES_MAX: usize = 8;

/// The reason why a node is selected, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SelectionReason {
    /// The node left for a reordering and rejoins as the tail.
    Reordering,
    /// The node was a member recently, so its log is nearly current.
    RecentMember,
    /// The node is a spare.
    Spare,
}

impl SelectionReason {
    /// Returns the text that follows "node 3 is healthy and" in an event's cause.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Reordering => "rejoins in its new position",
            Self::RecentMember => "was a member recently",
            Self::Spare => "is a spare",
        }
    }
}

/// Selects the best node to join the chain. Recent members come first. Spares are ranked by whether
/// they add a new zone, then by their load and data, then by their number of chains. Nodes that are
/// slow or short of disk space come last.
pub(crate) fn choose(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
    spares_too: bool,
) -> Option<(NodeId, SelectionReason)> {
    let shard = chain.shard;
    let members = chain.members.iter();
    let zones: BTreeSet<&str> = members
        .filter(|m| round.desired.is_staying(chain, record, m.node))
        .filter_map(|m| round.config.nodes.get(&m.node))
        .map(|info| info.zone.as_str())
        .filter(|zone| !zone.is_empty())
        .collect();
    let candidates = round.config.nodes.values().filter_map(|info| {
        let node = info.node;
        let left = round.history.left.get(&(shard, node)).copied();
        let reason = match left {
            _ if record.order().contains(&node) => SelectionReason::Reordering,
            Some(_) => SelectionReason::RecentMember,
            None => SelectionReason::Spare,
        };
        if reason == SelectionReason::Spare && !spares_too {
            return None;
        }
        ineligibility(round, chain, record, budget, node)
            .is_none()
            .then_some((
                round.too_slow.contains_key(&node) || round.history.is_evicted(node),
                reason != SelectionReason::Reordering && !round.has_capacity(node),
                reason,
                Reverse(left),
                zones.contains(info.zone.as_str()),
                budget.cost(shard, node),
                budget.chains(node),
                node,
            ))
    });
    let (_, _, reason, .., node) = candidates.min()?;
    Some((node, reason))
}

/// Returns true if the chain is serving and can grow, and `node` is neither a learner nor a member
/// of it, not even with a former disk ID.
pub(crate) fn is_free(round: &Round<'_>, chain: &ChainConfig, node: NodeId) -> bool {
    let mut learners = round.config.learners_of(chain.shard).iter();
    chain.phase == ChainPhase::Serving
        && chain.members.len() < CHAIN_MEMBERS_MAX
        && chain.position(node).is_none()
        && !learners.any(|l| l.node == node)
}
