//! The load model: the work, bytes and chains of each node after all pending moves, and the steps
//! that would balance them.
//!
//! Every step improves one of these bounded quantities and worsens no earlier one: the number of
//! shared zones, the potential of [`Balance`], the sum of squares of chains per node, and the
//! [`Orders`]. Rebalancing therefore terminates. On nodes with capacity to spare, the potential that
//! counts here is the one without the heads' additional work.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::time::Mono;

use super::order::{BetterOrder, Orders};
use super::search::Search;
use super::{all_in_sync_except, returning_nodes};
use crate::control::balance::{Balance, member_nodes};
use crate::control::discrepancy::{BalanceStep, Discrepancy, RebalanceStep};
use crate::control::limits::ONE_HEAD_BELOW_PERCENT;
use crate::control::observe::{Observed, ObservedNode, ShardHistory};
use crate::state::{MasterState, ShardRecord};

/// The number of least loaded nodes that are considered as move targets. Considering more would
/// gain little, and the cost of a round must not grow with the cluster.
pub(super) const TARGETS_MAX: usize = 8;
/// The minimum length of a chain that is reordered automatically. Such a chain keeps two members
/// while one rejoins.
pub(crate) const REORDER_LEN_MIN: usize = 3;

/// Returns true if a controller may reorder the chain: it keeps two members and its floor meanwhile.
pub(crate) fn may_reorder(desired: &MasterState, chain: &ChainConfig) -> bool {
    let members = chain.members.len();
    members >= REORDER_LEN_MIN && members > desired.copies_to_keep(chain.shard)
}

/// A snapshot of the load of all nodes.
pub(crate) struct LoadModel<'a> {
    desired: &'a MasterState,
    config: &'a ClusterConfig,
    observed: &'a Observed,
    /// The number of chains of each node that has any.
    chain_counts: BTreeMap<NodeId, usize>,
    orders: Orders,
    /// The zone of each node that has one. The config's map is too slow for a lookup per member.
    zones: BTreeMap<NodeId, &'a str>,
    balance: Balance,
    /// The nodes that an operator's move may add to a chain.
    able: BTreeSet<NodeId>,
    /// The healthy nodes of `able`, which may get more load. Nodes in the fewest chains come first.
    available: Vec<NodeId>,
    /// The chains that have their desired length, are in sync, and have no pending change.
    settled: Vec<&'a ChainConfig>,
    /// The settled chains that could have members in more zones, each with the move for that.
    shared_zones: BTreeMap<ShardId, Discrepancy>,
    stable: bool,
    has_unreliable_links: bool,
}

impl<'a> LoadModel<'a> {
    pub(crate) fn of(desired: &'a MasterState, observed: &'a Observed, now: Mono) -> Option<Self> {
        let config = desired.config()?;
        let zoned = config.nodes.values().filter(|info| !info.zone.is_empty());
        let mut model = Self {
            desired,
            config,
            observed,
            chain_counts: BTreeMap::new(),
            orders: Orders::default(),
            zones: zoned.map(|info| (info.node, info.zone.as_str())).collect(),
            balance: Balance::new(desired, config, observed),
            able: BTreeSet::new(),
            available: Vec::new(),
            settled: Vec::new(),
            shared_zones: BTreeMap::new(),
            stable: true,
            has_unreliable_links: observed.history().links.has_unreliable(),
        };
        let followed: BTreeSet<_> = config.learners.iter().map(|l| l.shard).collect();
        for (chain, record) in desired.chains_with_records() {
            model.count(chain, record);
            let wanted = !record.moves().is_empty()
                || !record.order().is_empty()
                || !record.stand_ins().is_empty()
                || chain.members.iter().any(|m| desired.is_draining(m.node))
                // A split or a merge is no repair, unless it has lost a member.
                || ((record.pending_split().is_some() || record.has_merge_request())
                    && chain.members.len() >= desired.replicas_wanted());
            let is_full_length = chain.phase == ChainPhase::Serving
                && chain.members.len() >= desired.replicas_wanted()
                && all_in_sync_except(chain, record, None)
                && !followed.contains(&chain.shard);
            match (wanted, is_full_length) {
                (false, true) => model.settled.push(chain),
                // A repair will change the load, so steps that were planned now might have to be
                // undone.
                (false, false) => model.stable = false,
                (true, _) => {}
            }
        }
        let able = config.nodes.values().filter(|info| {
            let seen = observed.node(info.node);
            let reports = |seen: &ObservedNode| {
                let full = seen.last.as_ref().is_none_or(|r| r.report.read_only);
                seen.is_reporting(now) && seen.disk == info.disk && !full
            };
            seen.is_some_and(reports) && !desired.is_draining(info.node)
        });
        model.able = able.map(|info| info.node).collect();
        let may_join = |node: &NodeId| observed.may_join(*node);
        model.available = model.able.iter().copied().filter(may_join).collect();
        let counts = &model.chain_counts;
        let carried = |node: &NodeId| counts.get(node).copied().unwrap_or(0);
        model.available.sort_by_key(|node| (carried(node), *node));
        let settled = model.settled.iter();
        let shared = settled.filter_map(|chain| Some((chain.shard, model.shared_zone(chain)?)));
        model.shared_zones = shared.collect();
        Some(model)
    }

    /// Adds the load of a chain, as it will be after its pending changes.
    fn count(&mut self, chain: &ChainConfig, record: &ShardRecord) {
        let mut members = member_nodes(chain);
        if !record.order().is_empty() {
            members = record.order().to_vec();
        }
        // Otherwise each round would plan another move for an imbalance that is already being
        // corrected.
        let joined = record.moves().values().copied();
        members.extend(joined.filter(|to| chain.position(*to).is_none()));
        members
            .retain(|node| !record.moves().contains_key(node) && !self.desired.is_draining(*node));
        self.balance.add_chain(chain.shard, &members);
        for node in &members {
            *self.chain_counts.entry(*node).or_default() += 1;
        }
        let writes_per_s = self.balance.weight(chain.shard).writes_per_s;
        self.orders.add(members, writes_per_s);
    }

    pub(super) fn chain_count(&self, node: NodeId) -> usize {
        self.chain_counts.get(&node).copied().unwrap_or(0)
    }

    /// Returns the node's zone, or `None` if it has none. Such a node shares a zone with no other.
    fn zone(&self, node: NodeId) -> Option<&'a str> {
        self.zones.get(&node).copied()
    }

    /// Returns true if no chain is being repaired. Chains with pending moves are ignored.
    pub(crate) const fn is_stable(&self) -> bool {
        self.stable
    }

    pub(crate) const fn balance(&self) -> &Balance {
        &self.balance
    }

    pub(super) const fn orders(&self) -> &Orders {
        &self.orders
    }

    /// Returns the nodes that could join another chain.
    pub(crate) fn available(&self) -> &[NodeId] {
        &self.available
    }

    /// Returns the chains that have their desired length, are in sync, and have no pending change.
    pub(crate) fn settled(&self) -> &[&'a ChainConfig] {
        &self.settled
    }

    /// Returns true if the weight of the chain's shard rests on enough reports.
    pub(super) fn is_measured(&self, chain: &ChainConfig) -> bool {
        let history = self.observed.load_history().shard(chain.shard);
        history.is_some_and(ShardHistory::is_measured)
    }

    /// Returns true if a shard with data or requests is being split, or is not measured yet.
    pub(crate) fn has_estimates(&self) -> bool {
        let loads = self.observed.load_history();
        loads.weights().keys().any(|shard| {
            let is_measured = loads.shard(*shard).is_some_and(ShardHistory::is_measured);
            !is_measured || self.desired.pending_split(*shard).is_some()
        })
    }

    /// Returns the moves that cannot complete: the replacement cannot join or is no longer needed,
    /// or it has filled another member's gap and no further node can join.
    pub(super) fn stuck(&self) -> Vec<Discrepancy> {
        let mut found = Vec::new();
        let records = self.desired.shards();
        for (shard, record) in records.filter(|(_, record)| !record.moves().is_empty()) {
            let Some(chain) = self.config.chains.get(shard) else {
                continue;
            };
            for (from, to) in record.moves() {
                let is_in = |node: &NodeId| chain.position(*node).is_some();
                let longer = chain.members.len() > self.desired.replicas_wanted();
                let stuck = if is_in(to) {
                    !longer && self.able.iter().all(is_in)
                } else {
                    !self.able.contains(to) || self.desired.is_move_obsolete(chain, record, *from)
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
        self.shared_zones.values().cloned().collect()
    }

    /// Returns true unless the chain could have members in more zones, and `after` has not. Such a
    /// move would copy the shard, and then another one would have to.
    pub(super) fn puts_zones_first(&self, chain: &ChainConfig, after: &[NodeId]) -> bool {
        let sharing = |members: &[NodeId]| {
            let zones = || members.iter().filter_map(|node| self.zone(*node));
            zones().count() - zones().collect::<BTreeSet<_>>().len()
        };
        !self.shared_zones.contains_key(&chain.shard)
            || sharing(after) < sharing(&member_nodes(chain))
    }

    fn shared_zone(&self, chain: &ChainConfig) -> Option<Discrepancy> {
        let mut zones: Vec<&str> = Vec::new();
        let mut second = None;
        for member in &chain.members {
            if let Some(zone) = self.zone(member.node) {
                if zones.contains(&zone) {
                    second = Some((member.node, zone));
                }
                zones.push(zone);
            }
        }
        let (from, zone) = second?;
        let targets = self.available.iter().copied().filter(|node| {
            let other = self.zone(*node).is_some_and(|zone| !zones.contains(&zone));
            let members = member_nodes(chain);
            let after = || replaced(&members, from, *node);
            other && self.accepts_target(chain, *node) && self.keeps_links(&members, &after())
        });
        let cost = |node: &NodeId| self.balance.cost_of_replica(chain.shard, *node);
        let to = if self.balance.is_weightless() {
            { targets }.next()?
        } else {
            targets.min_by(|a, b| cost(a).total_cmp(&cost(b)))?
        };
        Some(Discrepancy::SharedZone {
            shard: chain.shard,
            from,
            to,
            zone: zone.to_owned(),
        })
    }

    pub(crate) fn accepts_target(&self, chain: &ChainConfig, node: NodeId) -> bool {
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
        let next = nodes.filter_map(|node| {
            let at_once = true;
            if let Some(step) = Search::new(self, &self.balance, &[node]).best_move(|_| true) {
                return Some(Discrepancy::Imbalanced { step, at_once });
            }
            match self.balancing_move(&[node]) {
                Some(better) => Some(Discrepancy::Uneven { better, at_once }),
                None if self.is_coming(node) || self.is_surplus(node) => None,
                None => Some(Discrepancy::Returned { node }),
            }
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

    /// Returns the next step that evens out the work and the bytes, or else the chains and orders.
    pub(super) fn next_step(&self) -> Option<Discrepancy> {
        let at_once = false;
        if let Some(step) = self.balance_step() {
            return Some(Discrepancy::Imbalanced { step, at_once });
        }
        let least = self.available.len().min(TARGETS_MAX);
        let better = self.balancing_move(&self.available[..least]);
        // A move changes the order too, so orders come last.
        let better = better.or_else(|| self.best_order())?;
        Some(Discrepancy::Uneven { better, at_once })
    }

    fn balance_step(&self) -> Option<BalanceStep> {
        let search = Search::new(self, &self.balance, &self.available);
        search
            .best_move(|_| true)
            .or_else(|| search.best_rotation())
            .or_else(|| search.whole_move_by_count())
    }

    /// Returns true if giving `chain` the members that `change` makes of them does not raise the
    /// potential, and needs no unreliable link.
    fn is_harmless(&self, chain: &ChainConfig, change: impl Fn(&[NodeId]) -> Vec<NodeId>) -> bool {
        if self.balance.is_weightless() && !self.has_unreliable_links {
            return true;
        }
        let (weight, members) = (self.balance.weight(chain.shard), member_nodes(chain));
        let after = change(&members);
        let keeps_potential = || self.balance.gain(weight, &members, &after).is_harmless();
        self.keeps_links(&members, &after) && (self.balance.is_weightless() || keeps_potential())
    }

    /// Returns true if a change of members brings no unreliable link into a chain.
    pub(super) fn keeps_links(&self, before: &[NodeId], after: &[NodeId]) -> bool {
        !self.has_unreliable_links || self.observed.history().links.allows_change(before, after)
    }

    /// Returns true if the chain can spare a member, and no operator has chosen its order.
    pub(super) fn may_reorder(&self, chain: &ChainConfig) -> bool {
        may_reorder(self.desired, chain) && !self.desired.has_chosen_order(chain)
    }

    /// Returns true if `to` can replace `from` and zones, disks and the potential get no worse.
    fn may_replace(&self, chain: &ChainConfig, from: NodeId, to: NodeId) -> bool {
        self.keeps_zones(chain.members.iter().map(|m| m.node), from, to)
            && self.puts_zones_first(chain, &replaced(&member_nodes(chain), from, to))
            && self.balance.has_space(to, self.balance.weight(chain.shard))
            && self.is_harmless(chain, |members| replaced(members, from, to))
    }

    /// Returns a move to one of `targets`, from the most loaded node that is in at least two more
    /// chains than the target.
    fn balancing_move(&self, targets: &[NodeId]) -> Option<RebalanceStep> {
        let most = *self.chain_counts.values().max()?;
        targets.iter().copied().find_map(|to| {
            let carried = self.chain_count(to);
            // With a difference of one, the two nodes would only swap roles, and the move would be
            // reversed.
            if most < carried + 2 || !self.available.contains(&to) {
                return None;
            }
            let from = self.settled.iter().flat_map(|chain| {
                let members = chain.members.iter().map(|m| m.node);
                let enough = members.filter(|from| self.chain_count(*from) >= carried + 2);
                let sources = enough.filter(|from| {
                    self.accepts_target(chain, to) && self.may_replace(chain, *from, to)
                });
                sources.map(move |from| {
                    let members = member_nodes(chain);
                    let after = replaced(&members, from, to);
                    let affinity = self.orders.affinity(&members, &after);
                    (
                        self.chain_count(from),
                        affinity,
                        Reverse((chain.shard, from)),
                    )
                })
            });
            let (.., Reverse((shard, from))) = from.max()?;
            Some(RebalanceStep::Move { shard, from, to })
        })
    }

    /// Returns true if replacing `from` with `to` creates no new shared zone.
    pub(crate) fn keeps_zones(
        &self,
        members: impl Iterator<Item = NodeId>,
        from: NodeId,
        to: NodeId,
    ) -> bool {
        let Some(zone) = self.zone(to) else {
            return true;
        };
        // A replacement from the same zone is no worse, even if the chain already shares that zone.
        let mut others = members.filter(|member| *member != from);
        self.zone(from) == Some(zone) || others.all(|member| self.zone(member) != Some(zone))
    }

    /// Returns the next reordering toward one order for each set of members.
    fn best_order(&self) -> Option<RebalanceStep> {
        let improvements = self.orders.improvements();
        if improvements.is_empty() {
            return None;
        }
        let available: BTreeSet<NodeId> = self.available.iter().copied().collect();
        self.settled.iter().find_map(|chain| {
            let members = member_nodes(chain);
            let better = improvements.get(members.as_slice())?;
            // A step that cannot start would hold up those of all other chains.
            if !self.may_reorder(chain) || !members.iter().all(|node| available.contains(node)) {
                return None;
            }
            let best = better
                .iter()
                .find(|it| self.may_take(chain, &members, it))?;
            let (shard, order) = (chain.shard, best.order.clone());
            Some(RebalanceStep::Order { shard, order })
        })
    }

    /// Returns true if a chain may change to a better order now. If the new head could not
    /// carry the whole set, it takes only a chain that does not raise the potential or add an order.
    fn may_take(&self, chain: &ChainConfig, members: &[NodeId], better: &BetterOrder) -> bool {
        let order = &better.order;
        let load = self.observed.node(order[0]).and_then(ObservedNode::load);
        let percent = load.and_then(|load| load.utilization_percent).unwrap_or(0);
        // The estimate is for all chains of the set, so that it does not rise while they change.
        let growth = self.balance.growth_as_head(order[0], better.writes_gained);
        if f64::from(percent) * growth < f64::from(ONE_HEAD_BELOW_PERCENT) {
            self.keeps_links(members, order)
        } else {
            !better.divides_set && self.is_harmless(chain, |_| order.clone())
        }
    }
}

/// Returns the members after a move.
pub(super) fn replaced(members: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    let staying = members.iter().copied().filter(|member| *member != from);
    staying.chain([to]).collect()
}
