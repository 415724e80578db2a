//! Selects the node that joins a chain, and explains why other nodes are ineligible.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::limits::CHAIN_MEMBERS_MAX;

use super::budget::{Lane, TransferBudget};
use crate::control::limits::{FLAP_WAIT_MAX, FULL_TIMES_MAX};
use crate::control::observe::gaps::Gap;
use crate::control::observe::node_state::NodeState;
use crate::control::observe::probes::Port;
use crate::control::round::Round;
use crate::state::ledger::{Departure, wall_distance};
use crate::state::{MasterState, ShardRecord};

/// The reason why a node cannot join a chain now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ineligible {
    /// The node is already a member or learner, or the chain accepts no new member.
    NotFree,
    /// The node is draining, or is being moved out of this chain.
    ToLeave,
    /// An operator removed the node from this chain.
    Unwanted,
    /// Joining would discard the node's rows of this shard, whose recovery may need them.
    LastRows(ShardId),
    /// The node does not report, is stale, or has a full disk.
    CannotStay,
    /// The node's disk is almost full, and it would need a full state transfer.
    LowSpace,
    /// The node is slow, stalled or evicted.
    Distrusted(NodeState),
    /// The transfer budget of the node or of the cluster is used up.
    Busy,
}

impl fmt::Display for Ineligible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFree => f.write_str("is already in the chain"),
            Self::ToLeave => f.write_str("is draining or being moved out"),
            Self::Unwanted => f.write_str("was removed from the chain by an operator"),
            Self::CannotStay => f.write_str("is not reporting, is stale or has a full disk"),
            Self::LastRows(shard) => write!(
                f,
                "keeps rows of the blocked shard {shard} (see `catena why chain/{shard}`)"
            ),
            Self::LowSpace => f.write_str("is low on disk space"),
            Self::Distrusted(state) => write!(f, "is {state}"),
            Self::Busy => f.write_str("is waiting for the state transfer budget"),
        }
    }
}

/// Returns the reason why `node` cannot join, or `None` if it can. A chain below its floor takes any
/// node that works.
pub(crate) fn ineligibility(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
    node: NodeId,
) -> Option<Ineligible> {
    let (shard, gap) = (chain.shard, round.gap(chain, node));
    let is_below_floor = round.config.floors.is_below(chain);
    // A full copy is wasted on a node that must leave again. One that still has its replica may be
    // the quickest way to another copy.
    let is_leaving = round.desired.must_leave(shard, node)
        && (gap == Gap::Everything || is_kept_out(round.desired, round.config, chain, node));
    // A chain that refuses writes tries even a node with little space, but not again and again:
    // each failed attempt frees that node's space, and makes it look usable.
    let may_fit = || {
        is_returning(round, chain, record, node)
            || (is_below_floor && round.logged_alarms.times_full(node) < FULL_TIMES_MAX)
    };
    if !is_free(round, chain, node) || budget.is_dropped(shard, node) || budget.has(shard, node) {
        Some(Ineligible::NotFree)
    } else if is_leaving {
        Some(Ineligible::ToLeave)
    } else if record.unwanted().contains(&node) {
        Some(Ineligible::Unwanted)
    } else if let Some(blocked) = round.last_rows.get(&(shard, node)) {
        Some(Ineligible::LastRows(*blocked))
    } else if !round.may_stay(node) {
        Some(Ineligible::CannotStay)
    } else if round.is_short_of_space(node) && !may_fit() {
        Some(Ineligible::LowSpace)
    } else if !is_trusted(round, chain, record, node) {
        Some(Ineligible::Distrusted(round.state(node)))
    } else {
        let lane = Lane::of(round, chain, record, gap);
        // Such a chain refuses writes until it grows, so it waits for no other transfer.
        (!is_below_floor && !budget.allows_learner(node, lane)).then_some(Ineligible::Busy)
    }
}

/// Returns true if a drain or a move keeps `node` out of the chain even though it has a replica. The
/// source of a move may return to a short chain, and a draining node to one below its floor.
pub(crate) fn is_kept_out(
    desired: &MasterState,
    config: &ClusterConfig,
    chain: &ChainConfig,
    node: NodeId,
) -> bool {
    let is_short = chain.members.len() < desired.replicas_wanted();
    desired.must_leave(chain.shard, node)
        && !config.floors.is_below(chain)
        && (desired.is_barred(node) || !is_short)
}

/// Returns true if the node's state lets it join the chain.
///
/// A chain in danger takes any node whose disk responds. While it still accepts writes, it does not
/// at once take the node that has just failed it. Any short chain takes an evicted node that has
/// been sound for long enough, although last of all.
fn is_trusted(round: &Round<'_>, chain: &ChainConfig, record: &ShardRecord, node: NodeId) -> bool {
    let has_just_failed =
        |last: &Departure| last.node == node && wall_distance(round.wall, last.at) < FLAP_WAIT_MAX;
    match round.state(node) {
        NodeState::Healthy | NodeState::OnProbation { .. } => true,
        // A write needs every member's disk, so this node would block the chain that it joins.
        NodeState::Stalled => false,
        // It slows every write, which is acceptable only if the alternative is no second copy.
        NodeState::Slow { .. } => round.is_endangered(chain, record),
        NodeState::Evicted { .. } => {
            let last = round.ledger.departures(chain.shard).last();
            let is_short = chain.members.len() < round.desired.replicas_wanted();
            // A penalty can last for hours, and must not keep a repaired node from a chain that has
            // no other candidate.
            round.config.floors.is_below(chain)
                || (round.is_endangered(chain, record) && !last.is_some_and(has_just_failed))
                || (is_short && round.observed.history().soundness.is_proven(node))
        }
    }
}

/// Returns true if a learner that has caught up may become a member.
pub(super) fn may_append(round: &Round<'_>, shard: ShardId, node: NodeId) -> bool {
    let Some((chain, record)) = round.shard(shard) else {
        return false;
    };
    // A node may have been evicted for its link, which can be measured only now that it has one.
    let is_measured = |(from, to): (NodeId, NodeId)| {
        let link = round.observed.node(from).and_then(|seen| seen.link(to));
        link.is_some_and(|link| link.pace.link.is_some())
    };
    let mut links = chain
        .tail()
        .into_iter()
        .flat_map(|t| [(t.node, node), (node, t.node)]);
    let is_tested = !round.observed.states().get(node).is_penalized
        || round.config.floors.is_below(chain)
        || links.any(is_measured);
    record.wanted().contains(&node) || (is_trusted(round, chain, record, node) && is_tested)
}

/// Returns false if the member that the chain lost last cannot return soon, so that waiting for it
/// would only delay a spare.
pub(crate) fn awaits_return(round: &Round<'_>, chain: &ChainConfig) -> bool {
    let mut departures = round.ledger.departures(chain.shard).iter().rev();
    let lost = departures.find(|departure| chain.position(departure.node).is_none());
    lost.is_none_or(|Departure { node, .. }| {
        !round.full.contains_key(node)
            && !round.observed.states().get(*node).is_penalized
            && round.observed.probes.port(*node) != Port::Closed
            && !is_cut_off(round, chain, *node)
    })
}

/// Returns true if the links between `node` and all members have failed, and none has returned.
pub(super) fn is_cut_off(round: &Round<'_>, chain: &ChainConfig, node: NodeId) -> bool {
    let links = &round.observed.history().links;
    let mut members = chain.members.iter();
    members.all(|member| links.is_failed(member.node, node))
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
    let left = round
        .ledger
        .departures(chain.shard)
        .iter()
        .any(|departure| departure.node == node);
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
    /// The node still has a replica, for example after a move.
    HasReplica,
    /// The node is a spare.
    Spare,
}

impl SelectionReason {
    /// Returns the text that follows "node 3 is healthy and" in an event's cause.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Reordering => "rejoins in its new position",
            Self::RecentMember => "was a member recently",
            Self::HasReplica => "still has a replica",
            Self::Spare => "is a spare",
        }
    }
}

/// Selects the best of all nodes to join the chain.
pub(crate) fn choose(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
) -> Option<(NodeId, SelectionReason)> {
    let nodes = round.config.nodes.keys().copied();
    choose_among(round, chain, record, budget, nodes)
}

/// Returns the node that has the only second copy of a chain's acknowledged writes, if it needs a full
/// copy. That is the member that left last, while a single member remains. It must stage the copy
/// (F5), which takes more time and space than filling another node.
fn reserve(round: &Round<'_>, chain: &ChainConfig) -> Option<NodeId> {
    if chain.members.len() > 1 || !round.config.floors.is_below(chain) {
        return None;
    }
    let departed = round.ledger.departures(chain.shard).iter().rev();
    let last = departed
        .map(|d| d.node)
        .find(|node| chain.position(*node).is_none())?;
    let replicas = &round.observed.node(last)?.last.as_ref()?.report.replicas;
    let has_rows = replicas.iter().any(|replica| match &replica.data_range {
        Some(rows) => rows.overlap(&chain.range).is_some(),
        None => replica.shard == chain.shard && replica.durable > Seq::ZERO,
    });
    (has_rows && round.gap(chain, last) == Gap::Everything).then_some(last)
}

/// Selects the best of `nodes` to join the chain: the one that lacks the least, and then a recent
/// member. Spares are ranked by their link to the tail, by whether they add a new zone, by their
/// running refills, by their load and data, and by their number of chains. Nodes that are not
/// healthy, cannot be reached or are short of disk space come last, except in their own reordering.
/// Only the [`reserve`] comes after them.
pub(crate) fn choose_among(
    round: &Round<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    budget: &TransferBudget,
    nodes: impl Iterator<Item = NodeId>,
) -> Option<(NodeId, SelectionReason)> {
    let shard = chain.shard;
    let members = chain.members.iter();
    // The zone of a member that is due to leave is free for its replacement.
    let zones: BTreeSet<&str> = members
        .filter(|m| round.desired.is_staying(chain, record, m.node))
        .filter_map(|m| round.config.nodes.get(&m.node))
        .map(|info| info.zone.as_str())
        .filter(|zone| !zone.is_empty())
        .collect();
    let (departures, links) = (
        round.ledger.departures(shard),
        &round.observed.history().links,
    );
    let reserve = reserve(round, chain);
    let eligible = nodes.filter(|n| ineligibility(round, chain, record, budget, *n).is_none());
    let candidates = eligible.filter_map(|node| {
        let zone = round.config.nodes.get(&node)?.zone.as_str();
        let left = departures.iter().position(|d| d.node == node);
        let gap = round.gap(chain, node);
        let reason = match left {
            _ if record.order().contains(&node) => SelectionReason::Reordering,
            Some(_) => SelectionReason::RecentMember,
            None if gap != Gap::Everything => SelectionReason::HasReplica,
            None => SelectionReason::Spare,
        };
        let is_closed = round.observed.probes.port(node) == Port::Closed;
        let doubts = (
            reserve == Some(node),
            reason != SelectionReason::Reordering || is_closed,
            !round.may_join(node) || is_cut_off(round, chain, node),
            matches!(round.state(node), NodeState::Evicted { .. }),
            !round.has_capacity(node) || round.desired.must_leave(shard, node),
        );
        // The node joins behind the tail, so that is the one new link that writes will need.
        let is_unreliable = chain
            .tail()
            .is_some_and(|t| links.is_unreliable(t.node, node));
        let placement = (
            zones.contains(zone),
            // The emptiest node would otherwise receive all shards of a lost node, one after another.
            budget.backlog(node),
            budget.cost(shard, node),
            budget.chains(node),
        );
        Some((
            doubts,
            gap,
            is_unreliable,
            reason,
            Reverse(left),
            placement,
            node,
        ))
    });
    let (_, _, _, reason, .., node) = candidates.min()?;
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
