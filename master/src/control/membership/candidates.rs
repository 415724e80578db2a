//! Who could join a chain, who of them is the best, and why the others cannot.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::NodeId;
use catena_proto::limits::CHAIN_MEMBERS_MAX;

use crate::control::round::Turn;
use super::budget::Copies;
use crate::state::ShardRecord;

/// Why a node cannot join a chain now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// It is in the chain, or follows it; or nobody can join.
    NotFree,
    /// It is to be emptied, or to leave this chain.
    ToLeave,
    /// An operator removed it.
    Unwanted,
    /// It does not report, stays behind, or its disk is full.
    NotWell,
    /// Its disk is almost full, and it would have to copy the shard.
    LowSpace,
    /// It was excluded again and again, and waits (FAULTS 21).
    Flaps(Duration),
    /// It copies as many chains as it may, or the cluster does.
    Busy,
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFree => f.write_str("is in the chain already"),
            Self::ToLeave => f.write_str("is to leave itself"),
            Self::Unwanted => f.write_str("was removed from it by an operator"),
            Self::NotWell => f.write_str("does not report, is behind or has a full disk"),
            Self::LowSpace => f.write_str("is low on disk space"),
            Self::Flaps(left) => write!(
                f,
                "was excluded again and again and waits {} s more",
                left.as_secs() + 1
            ),
            Self::Busy => f.write_str("has to wait for the budget of copies"),
        }
    }
}

/// Why `node` cannot join; `None` if it can.
pub(crate) fn unfit(
    turn: &Turn<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    copies: &Copies,
    node: NodeId,
) -> Option<Unfit> {
    if !is_free(turn, chain, node) || copies.is_dropped(chain.shard, node) {
        Some(Unfit::NotFree)
    } else if turn.desired.is_to_leave(chain.shard, node) {
        Some(Unfit::ToLeave)
    } else if record.unwanted().contains(&node) {
        Some(Unfit::Unwanted)
    } else if !turn.is_well(node) {
        Some(Unfit::NotWell)
    } else if turn.is_short_of_space(node) && !is_returning(turn, chain, record, node) {
        Some(Unfit::LowSpace)
    } else if let Some(left) = turn.history.flap_wait(node, turn.wall) {
        Some(Unfit::Flaps(left))
    } else {
        (!copies.may_follow(node)).then_some(Unfit::Busy)
    }
}

/// Returns whether `node` left the chain for a restart, a failure or a new order, and still has its
/// replica. It needs little more space, and without it a rolling restart of nodes that are low on
/// space would shrink every chain.
fn is_returning(turn: &Turn<'_>, chain: &ChainConfig, record: &ShardRecord, node: NodeId) -> bool {
    let left = turn.history.left.contains_key(&(chain.shard, node));
    let seen = turn.observed.node(node);
    (left || record.order().contains(&node))
        && seen.is_some_and(|seen| seen.replica(chain.shard).is_some())
}

/// Why nobody can join the chain, node by node.
pub(crate) fn nobody(
    turn: &Turn<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    copies: &Copies,
) -> String {
    let others = turn.config.nodes.keys().filter_map(|node| {
        match unfit(turn, chain, record, copies, *node) {
            Some(Unfit::NotFree) => None,
            Some(unfit) => Some(format!("node {node} {unfit}")),
            None => (!turn.has_room(*node)).then(|| format!("node {node} ran out of disk space")),
        }
    });
    let others: Vec<String> = others.take(NAMED_MAX).collect();
    if others.is_empty() {
        let all = turn.config.nodes.len();
        return format!("no node can take another place: all {all} that there are, are in it");
    }
    format!("no node can take another place: {}", others.join("; "))
}

/// Nodes that an explanation names: the first few say what is wrong with all of them.
const NAMED_MAX: usize = 8;

/// Why a node is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Because {
    /// The chain's order names it: it left to come back as tail.
    Turns,
    /// It was a member lately: its log is close.
    Lately,
    /// It is spare.
    Spare,
}

impl Because {
    /// As it stands in a cause, after "node 3 reports and".
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Turns => "comes back at its new place",
            Self::Lately => "was a member lately",
            Self::Spare => "is spare",
        }
    }
}

/// The best node for a place in the chain: one whose log is close, else the spare in another zone than the members
/// that stay, if there is one, with the fewest chains. Nodes that are short of disk space come last.
pub(crate) fn choose(
    turn: &Turn<'_>,
    chain: &ChainConfig,
    record: &ShardRecord,
    copies: &Copies,
    spares_too: bool,
) -> Option<(NodeId, Because)> {
    let shard = chain.shard;
    let members = chain.members.iter();
    let zones: BTreeSet<&str> = members
        .filter(|m| turn.desired.counts(chain, record, m.node))
        .filter_map(|m| turn.config.nodes.get(&m.node))
        .map(|info| info.zone.as_str())
        .filter(|zone| !zone.is_empty())
        .collect();
    let candidates = turn.config.nodes.values().filter_map(|info| {
        let node = info.node;
        let left = turn.history.left.get(&(shard, node)).copied();
        let because = match left {
            _ if record.order().contains(&node) => Because::Turns,
            Some(_) => Because::Lately,
            None => Because::Spare,
        };
        if because == Because::Spare && !spares_too {
            return None;
        }
        unfit(turn, chain, record, copies, node)
            .is_none()
            .then_some((
                because != Because::Turns && !turn.has_room(node),
                because,
                Reverse(left),
                zones.contains(info.zone.as_str()),
                copies.chains(node),
                node,
            ))
    });
    let (_, because, .., node) = candidates.min()?;
    Some((node, because))
}

/// Neither a member (under any disk) nor a learner of a chain that serves and has room.
pub(crate) fn is_free(turn: &Turn<'_>, chain: &ChainConfig, node: NodeId) -> bool {
    let mut learners = turn.config.learners_of(chain.shard).iter();
    chain.phase == ChainPhase::Serving
        && chain.members.len() < CHAIN_MEMBERS_MAX
        && chain.position(node).is_none()
        && !learners.any(|l| l.node == node)
}
