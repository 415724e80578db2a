//! Who could join a chain, who of them is the best, and why the others cannot.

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

/// Why a node cannot join a chain now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ineligible {
    /// It is in the chain, or follows it; or nobody can join.
    NotFree,
    /// It is to be emptied, or to leave this chain.
    ToLeave,
    /// An operator removed it.
    Unwanted,
    /// It does not report, stays behind, or its disk is full.
    Unhealthy,
    /// Its disk is almost full, and it would have to copy the shard.
    LowSpace,
    /// It was excluded again and again, and waits (FAULTS 21).
    Flapping(Duration),
    /// It copies as many chains as it may, or the cluster does.
    Busy,
}

impl fmt::Display for Ineligible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFree => f.write_str("is in the chain already"),
            Self::ToLeave => f.write_str("is to leave itself"),
            Self::Unwanted => f.write_str("was removed from it by an operator"),
            Self::Unhealthy => f.write_str("does not report, is behind or has a full disk"),
            Self::LowSpace => f.write_str("is low on disk space"),
            Self::Flapping(left) => write!(
                f,
                "was excluded again and again and waits {} s more",
                left.as_secs() + 1
            ),
            Self::Busy => f.write_str("has to wait for the budget of copies"),
        }
    }
}

/// Why `node` cannot join; `None` if it can.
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
    } else if let Some(left) = round.history.flap_backoff(node, round.wall) {
        Some(Ineligible::Flapping(left))
    } else {
        (!budget.allows_learner(node)).then_some(Ineligible::Busy)
    }
}

/// Returns whether `node` left the chain for a restart, a failure or a new order, and still has its
/// replica. It needs little more space, and without it a rolling restart of nodes that are low on
/// space would shrink every chain.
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

/// Why nobody can join the chain, node by node.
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
        return format!("no node can take another place: all {all} that there are, are in it");
    }
    format!("no node can take another place: {}", others.join("; "))
}

/// Nodes that an explanation names: the first few say what is wrong with all of them.
const LISTED_NODES_MAX: usize = 8;

/// Why a node is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SelectionReason {
    /// The chain's order names it: it left to come back as tail.
    Reordering,
    /// It was a member lately: its log is close.
    RecentMember,
    /// It is spare.
    Spare,
}

impl SelectionReason {
    /// As it stands in a cause, after "node 3 reports and".
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Reordering => "comes back at its new place",
            Self::RecentMember => "was a member lately",
            Self::Spare => "is spare",
        }
    }
}

/// The best node for a place in the chain: one whose log is close, else the spare in another zone than the members
/// that stay, if there is one, with the fewest chains. Nodes that are short of disk space come last.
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
                reason != SelectionReason::Reordering && !round.has_capacity(node),
                reason,
                Reverse(left),
                zones.contains(info.zone.as_str()),
                budget.chains(node),
                node,
            ))
    });
    let (_, reason, .., node) = candidates.min()?;
    Some((node, reason))
}

/// Neither a member (under any disk) nor a learner of a chain that serves and has room.
pub(crate) fn is_free(round: &Round<'_>, chain: &ChainConfig, node: NodeId) -> bool {
    let mut learners = round.config.learners_of(chain.shard).iter();
    chain.phase == ChainPhase::Serving
        && chain.members.len() < CHAIN_MEMBERS_MAX
        && chain.position(node).is_none()
        && !learners.any(|l| l.node == node)
}
