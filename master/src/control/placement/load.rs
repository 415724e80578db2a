//! The load model: the chains, heads and tails of each node after all pending moves, and the steps
//! that would balance them.
//!
//! Every step lowers a bounded quantity: first the number of shared zones, then the sum of squares
//! of chains per node, then that of heads and tails. Rebalancing therefore terminates.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig};
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::{all_in_sync_except, returning_nodes};
use crate::control::discrepancy::{Discrepancy, RebalanceStep};
use crate::control::observe::{Observed, ObservedNode};
use crate::state::{MasterState, ShardRecord};

/// The number of least loaded nodes that are considered as move targets. Considering more would
/// gain little, and the cost of a round must not grow with the cluster.
const TARGETS_MAX: usize = 8;
/// The minimum length of a chain that is reordered automatically. Such a chain keeps two members
/// while one rejoins.
pub(super) const REORDER_LEN_MIN: usize = 3;

/// The load of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    chains: i64,
    heads: i64,
    tails: i64,
}

/// The load of all nodes at one moment.
pub(super) struct LoadModel<'a> {
    desired: &'a MasterState,
    config: &'a ClusterConfig,
    observed: &'a Observed,
    loads: BTreeMap<NodeId, Load>,
    /// The nodes that could join another chain, least loaded first.
    available: Vec<NodeId>,
    /// The chains that have their desired length, are in sync, and have no pending change.
    settled: Vec<&'a ChainConfig>,
    stable: bool,
}

impl<'a> LoadModel<'a> {
    pub(super) fn of(desired: &'a MasterState, observed: &'a Observed, now: Mono) -> Option<Self> {
        let config = desired.config()?;
        let mut model = Self {
            desired,
            config,
            observed,
            loads: BTreeMap::new(),
            available: Vec::new(),
            settled: Vec::new(),
            stable: true,
        };
        let followed: BTreeSet<_> = config.learners.iter().map(|l| l.shard).collect();
        for (shard, record) in desired.shards() {
            let Some(chain) = config.chains.get(shard) else {
                continue;
            };
            model.count(chain, record);
            let wanted = !record.moves().is_empty()
                || !record.order().is_empty()
                || chain.members.iter().any(|m| desired.is_draining(m.node));
            let is_full_length = chain.phase == ChainPhase::Serving
                && chain.members.len() >= desired.replicas_wanted()
                && all_in_sync_except(chain, record, None)
                && !followed.contains(shard);
            match (wanted, is_full_length) {
                (false, true) => model.settled.push(chain),
                (false, false) => model.stable = false,
                (true, _) => {}
            }
        }
        let available = config.nodes.values().filter(|info| {
            let seen = observed.node(info.node);
            let reports = |seen: &ObservedNode| {
                let full = seen.last.as_ref().is_none_or(|r| r.report.read_only);
                seen.is_reporting(now) && seen.disk == info.disk && !full
            };
            seen.is_some_and(reports) && !desired.is_draining(info.node)
        });
        model.available = available.map(|info| info.node).collect();
        let loads = &model.loads;
        let carried = |node: &NodeId| loads.get(node).map_or(0, |load| load.chains);
        model.available.sort_by_key(|node| (carried(node), *node));
        Some(model)
    }

    /// Adds the load of a chain, as it will be after its pending changes.
    fn count(&mut self, chain: &ChainConfig, record: &ShardRecord) {
        let mut members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        if !record.order().is_empty() {
            members = record.order().to_vec();
        }
        let joined = record.moves().values().copied();
        members.extend(joined.filter(|to| chain.position(*to).is_none()));
        members
            .retain(|node| !record.moves().contains_key(node) && !self.desired.is_draining(*node));
        for node in &members {
            self.load_mut(*node).chains += 1;
        }
        if let (Some(head), Some(tail)) = (members.first(), members.last()) {
            self.load_mut(*head).heads += 1;
            self.load_mut(*tail).tails += 1;
        }
    }

    fn load_mut(&mut self, node: NodeId) -> &mut Load {
        self.loads.entry(node).or_default()
    }

    fn load(&self, node: NodeId) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    /// Returns the node's zone, or `None` if it has none. Such a node shares a zone with no other.
    fn zone(&self, node: NodeId) -> Option<&'a str> {
        let zone = self.config.nodes.get(&node)?.zone.as_str();
        (!zone.is_empty()).then_some(zone)
    }

    /// Returns true if no chain is being repaired. Chains with pending moves are ignored.
    pub(super) const fn is_stable(&self) -> bool {
        self.stable
    }

    /// Returns the moves that cannot complete: the replacement cannot join or is no longer needed,
    /// or it has filled another member's gap and no further node can join.
    pub(super) fn stuck(&self) -> Vec<Discrepancy> {
        let mut found = Vec::new();
        for (shard, record) in self.desired.shards() {
            let Some(chain) = self.config.chains.get(shard) else {
                continue;
            };
            for (from, to) in record.moves() {
                let is_in = |node: &NodeId| chain.position(*node).is_some();
                let longer = chain.members.len() > self.desired.replicas_wanted();
                let stuck = match is_in(to) {
                    false => {
                        !self.available.contains(to)
                            || self.desired.is_move_obsolete(chain, record, *from)
                    }
                    true => !longer && self.available.iter().all(is_in),
                };
                if stuck {
                    found.push(Discrepancy::MoveStuck {
                        shard: *shard,
                        from: *from,
                        to: *to,
                    });
                }
            }
        }
        found
    }

    /// Returns the chains in which two members share a zone, and a node from an unused zone could
    /// replace the later one.
    pub(super) fn shared_zones(&self) -> Vec<Discrepancy> {
        let settled = self.settled.iter();
        settled
            .filter_map(|chain| self.shared_zone(chain))
            .collect()
    }

    fn shared_zone(&self, chain: &ChainConfig) -> Option<Discrepancy> {
        let mut zones: BTreeSet<&str> = BTreeSet::new();
        let mut second = None;
        for member in &chain.members {
            if let Some(zone) = self.zone(member.node)
                && !zones.insert(zone)
            {
                second = Some((member.node, zone));
            }
        }
        let (from, zone) = second?;
        let to = self.available.iter().copied().find(|node| {
            let other = self.zone(*node).is_some_and(|zone| !zones.contains(zone));
            other && self.may_join(chain, *node)
        })?;
        Some(Discrepancy::SharedZone {
            shard: chain.shard,
            from,
            to,
            zone: zone.to_owned(),
        })
    }

    fn may_join(&self, chain: &ChainConfig, node: NodeId) -> bool {
        let record = self.desired.shard(chain.shard);
        let unwanted = record.is_some_and(|r| r.unwanted().contains(&node));
        let seen = self.observed.node(node);
        chain.position(node).is_none()
            && !unwanted
            && !seen.is_some_and(ObservedNode::is_short_of_space)
    }

    /// Returns a discrepancy for each undrained node: its next rebalancing move, or `Returned` if
    /// it has its share of the chains.
    pub(super) fn returning(&self) -> Vec<Discrepancy> {
        let nodes = returning_nodes(self.desired).filter(|node| self.available.contains(node));
        let next = nodes.filter_map(|node| match self.balancing_move(&[node]) {
            Some(step) => Some(Discrepancy::Uneven {
                better: step,
                at_once: true,
            }),
            None if self.is_coming(node) || self.is_surplus(node) => None,
            None => Some(Discrepancy::Returned { node }),
        });
        next.collect()
    }

    fn is_coming(&self, node: NodeId) -> bool {
        let mut records = self.desired.shards();
        records.any(|(_, record)| record.moves().values().any(|to| *to == node))
    }

    /// Returns true if the node has yet to leave a chain in which it was replaced.
    fn is_surplus(&self, node: NodeId) -> bool {
        let wanted = self.desired.replicas_wanted();
        let mut chains = self.config.chains.values();
        chains.any(|c| c.members.len() > wanted && c.position(node).is_some())
    }

    /// Returns the next step that evens out the load, or `None` if there is none.
    pub(super) fn next_step(&self) -> Option<RebalanceStep> {
        let least = self.available.len().min(TARGETS_MAX);
        self.balancing_move(&self.available[..least])
            .or_else(|| self.best_order())
    }

    /// Returns a move to one of `targets`, from the most loaded node that is in at least two more
    /// chains than the target.
    fn balancing_move(&self, targets: &[NodeId]) -> Option<RebalanceStep> {
        let most = self.loads.values().map(|load| load.chains).max()?;
        targets.iter().copied().find_map(|to| {
            let carried = self.load(to).chains;
            if most < carried + 2 || !self.available.contains(&to) {
                return None;
            }
            let chains = self.settled.iter().filter(|c| self.may_join(c, to));
            let from = chains.flat_map(|chain| {
                let members = chain.members.iter().map(|m| m.node);
                let enough = members.filter(|from| self.load(*from).chains >= carried + 2);
                let sources = enough.filter(|from| self.keeps_zones(chain, *from, to));
                sources.map(|from| (self.load(from).chains, chain.shard, from))
            });
            let (_, shard, from) =
                from.max_by_key(|(load, shard, from)| (*load, std::cmp::Reverse((*shard, *from))))?;
            Some(RebalanceStep::Move { shard, from, to })
        })
    }

    /// Returns true if replacing `from` with `to` creates no new shared zone.
    fn keeps_zones(&self, chain: &ChainConfig, from: NodeId, to: NodeId) -> bool {
        let Some(zone) = self.zone(to) else {
            return true;
        };
        let mut others = chain.members.iter().filter(|m| m.node != from);
        self.zone(from) == Some(zone) || others.all(|m| self.zone(m.node) != Some(zone))
    }

    /// Returns the reordering that best balances heads, and then tails.
    fn best_order(&self) -> Option<RebalanceStep> {
        let spread = |of: fn(&Load) -> i64| {
            let of_able = || self.available.iter().map(|node| of(&self.load(*node)));
            of_able().max().unwrap_or(0) - of_able().min().unwrap_or(0)
        };
        if spread(|load| load.heads) < 2 && spread(|load| load.tails) < 2 {
            return None;
        }
        let long = |chain: &&&ChainConfig| chain.members.len() >= REORDER_LEN_MIN;
        let options = self.settled.iter().filter(long).flat_map(|chain| {
            let all = Reordering::all(chain.members.len()).into_iter();
            all.map(|reordering| {
                (
                    self.gain(chain, reordering),
                    chain.shard,
                    reordering,
                    *chain,
                )
            })
        });
        let (gain, shard, reordering, chain) =
            options.min_by_key(|(gain, shard, reordering, _)| (*gain, *reordering, *shard))?;
        let members: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
        let order = reordering.order(&members);
        (gain < (0, 0)).then_some(RebalanceStep::Order { shard, order })
    }

    /// Returns the change in the sums of squares of heads and of tails. Negative is better.
    fn gain(&self, chain: &ChainConfig, reordering: Reordering) -> (i64, i64) {
        let last = chain.members.len() - 1;
        let load = |at: usize| self.load(chain.members[at].node);
        // (a + 1)² − a² + (b − 1)² − b², where one node gains the role and another loses it.
        let passes = |wins: i64, loses: i64| 2 * (wins - loses + 1);
        let (head, tail) = match reordering {
            Reordering::Rotate(by) => (by, by - 1),
            Reordering::MoveToTail(at) => (0, at),
        };
        let heads = match head {
            0 => 0,
            _ => passes(load(head).heads, load(0).heads),
        };
        (heads, passes(load(tail).tails, load(last).tails))
    }
}

/// A reordering of a chain. Those that need fewer rejoins sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reordering {
    /// The member at this position moves to the tail; the head stays.
    MoveToTail(usize),
    /// This many members move from the head to the tail, keeping their order.
    Rotate(usize),
}

impl Reordering {
    fn all(members: usize) -> Vec<Self> {
        let last = (1..members - 1).map(Self::MoveToTail);
        last.chain((1..members).map(Self::Rotate)).collect()
    }

    fn order(self, members: &[NodeId]) -> Vec<NodeId> {
        let mut order = members.to_vec();
        match self {
            Self::Rotate(by) => order.rotate_left(by),
            Self::MoveToTail(at) => order[at..].rotate_left(1),
        }
        order
    }
}
