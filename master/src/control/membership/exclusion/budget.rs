//! The limits on exclusions, which keep a wrong diagnosis from taking a cluster apart.

use std::collections::BTreeSet;
use std::fmt;

use catena_proto::config::NodeInfo;
use catena_proto::ids::NodeId;

use crate::control::limits::{EXCLUSION_INTERVAL, out_of_service_max};
use crate::control::round::Round;
use crate::state::Mutant;
use crate::state::ledger::wall_distance;

/// The prefix of a hold's cause in the event log, which operators search for.
pub(crate) const HOLD: &str = "SUSPICION_HOLD";
/// The end of a hold's cause: the command with which an operator excludes the node anyway.
pub(super) const OVERRIDE: &str = "`catena chain remove-member SHARD NODE` overrides this";
/// The maximum number of nodes that a cause lists.
const LISTED_NODES_MAX: usize = 16;

/// The budget that is used up.
#[derive(Debug)]
pub(super) enum Exceeded {
    /// This node's exclusion is too recent.
    Rate(NodeId),
    /// Too many nodes of the cluster or of a zone would be out of service.
    Half {
        of: String,
        out: Vec<NodeId>,
        max: usize,
    },
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rate(node) => write!(
                f,
                "node {node} was excluded less than {} s ago and its chains have not healed",
                EXCLUSION_INTERVAL.as_secs()
            ),
            Self::Half { of, out, max } => write!(
                f,
                "out of service in {of}: {}; at most {max} may be out of service at once",
                join_ids(out.iter().copied())
            ),
        }
    }
}

/// The exclusions that count against further ones.
pub(super) struct ExclusionBudget {
    /// The nodes that were excluded within [`EXCLUSION_INTERVAL`] from a chain that has not healed.
    recent: BTreeSet<NodeId>,
    /// The nodes that reach nobody, or that are unhealthy and already excluded or spares.
    out: BTreeSet<NodeId>,
    /// The number of nodes that are meant to be in service.
    nodes: usize,
}

impl ExclusionBudget {
    pub(super) fn of(round: &Round<'_>) -> Self {
        let mut window = EXCLUSION_INTERVAL;
        if round.desired.has_mutant(Mutant::BudgetForgotten) {
            window = window.min(round.observed.time_in_term(round.now));
        }
        // The ledger is replicated, so a change of leader does not renew the budget.
        let recent = round.ledger.exclusions().filter(|(shard, exclusion)| {
            wall_distance(round.wall, exclusion.at) < window && !round.has_healed(*shard)
        });
        let is_out = |node: &NodeId| {
            // An excluded node that works again is available, and must not keep using the budget.
            let is_spared = round.ledger.is_out(*node) || !round.serving.contains(node);
            !round.reachability.reaches_anyone(*node) || (is_spared && !round.may_stay(*node))
        };
        let nodes = counted_nodes(round).map(|info| info.node);
        Self {
            recent: recent.map(|(_, exclusion)| exclusion.node).collect(),
            out: nodes.filter(is_out).collect(),
            nodes: counted_nodes(round).count(),
        }
    }

    /// Records an exclusion in this round.
    pub(super) fn spend(&mut self, node: NodeId) {
        self.recent.insert(node);
    }

    /// Checks that at most half of the cluster is out of service, including the `faulty` nodes. A
    /// leader that is cut off fails this check.
    pub(super) fn check_half(&self, round: &Round<'_>, faulty: &[NodeId]) -> Result<(), Exceeded> {
        let out = self.out.iter().chain(faulty).copied().collect();
        check(round, "the cluster".to_owned(), out, self.nodes)
    }

    /// Checks the rate of exclusions, and the half of the cluster and of the nodes' zones.
    pub(super) fn check_all(&self, round: &Round<'_>, faulty: &[NodeId]) -> Result<(), Exceeded> {
        // The rate counts nodes, so one node may leave all its chains without a wait between them.
        if let Some(other) = self.recent.iter().find(|node| !faulty.contains(node)) {
            return Err(Exceeded::Rate(*other));
        }
        self.check_half(round, faulty)?;
        let zones = faulty.iter().filter_map(|n| round.config.nodes.get(n));
        for zone in zones.map(|info| &info.zone).filter(|zone| !zone.is_empty()) {
            let in_zone = counted_nodes(round).filter(|info| info.zone == *zone);
            let in_zone: Vec<NodeId> = in_zone.map(|info| info.node).collect();
            let is_out = |node: &&NodeId| self.out.contains(node) || faulty.contains(node);
            let out = in_zone.iter().filter(is_out).copied().collect();
            check(round, format!("zone {zone}"), out, in_zone.len())?;
        }
        Ok(())
    }
}

fn check(
    round: &Round<'_>,
    of: String,
    out: BTreeSet<NodeId>,
    nodes: usize,
) -> Result<(), Exceeded> {
    let max = out_of_service_max(nodes);
    if out.len() <= max || round.desired.has_mutant(Mutant::HalfExceeded) {
        return Ok(());
    }
    let out = out.into_iter().collect();
    Err(Exceeded::Half { of, out, max })
}

/// Returns the registered nodes, except those that an operator has drained completely and may shut
/// down. One that died before it was replaced still counts.
fn counted_nodes<'a>(round: &'a Round<'_>) -> impl Iterator<Item = &'a NodeInfo> {
    round.config.nodes.values().filter(|info| {
        !round.desired.is_draining(info.node)
            || round.ledger.is_out(info.node)
            || round.serving.contains(&info.node)
    })
}

/// Lists nodes for a cause. The list is short enough to leave room for the remedy after it.
pub(crate) fn join_ids(nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes = nodes.take(LISTED_NODES_MAX + 1);
    let mut nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
    if let Some(last) = nodes.get_mut(LISTED_NODES_MAX) {
        "and others".clone_into(last);
    }
    nodes.join(", ")
}
