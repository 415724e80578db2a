//! The search for the step that lowers the potential of [`Balance`] most.
//!
//! A step replaces one member of a chain, or several at once. Replacing all of them lets a chain
//! move to a group of idle nodes as a unit: chains with the same members share their batches, and
//! single moves would scatter them. For the same reason, the search prefers a step that leads to
//! fewer sets of members to one that gains slightly more.

use std::cmp::Reverse;

use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;

use super::load::{LoadModel, TARGETS_MAX};
use crate::control::balance::{Balance, Gain, MARGIN, member_nodes};
use crate::control::discrepancy::{BalanceStep, Measure, RebalanceStep};
use crate::control::observe::Weight;

/// The number of most promising chains that are examined, so that the cost of a round does not grow
/// with the cluster.
const CHAINS_EXAMINED_MAX: usize = 128;
/// The number of existing sets of members that each of them is tried in, for the same reason.
const SETS_EXAMINED_MAX: usize = 16;
/// The share of the best gain from which a step that keeps chains together is preferred. Scattered
/// chains share no batches, and evening them out takes further splits.
const GATHERING_GAIN_MIN: f64 = 0.75;
/// The gain in work, relative to that in bytes, from which a step counts as one for load. Evenly
/// spread requests make both gains equal. If noise then decided, the move would wait like one for
/// data, and its shard would be split again meanwhile.
const LOAD_GAIN_MIN: f64 = 0.5;
/// The smallest gain that counts. The potential is never negative, so the steps are finite.
const GAIN_MIN: f64 = 1e-9;

/// A replacement of members, with its effect.
#[derive(Clone, Debug)]
pub(crate) struct Relocation {
    /// Each member with its replacement, in the order in which the replacements join.
    moves: Vec<(NodeId, NodeId)>,
    /// The members afterwards, head first.
    pub(crate) after: Vec<NodeId>,
    pub(crate) gain: Gain,
    /// A rank that is higher if the step leaves fewer sets: by its affinity, and then by whether it
    /// replaces all members.
    gathering: (isize, bool),
}

impl Relocation {
    fn steps(&self, chain: &ChainConfig) -> Vec<RebalanceStep> {
        let shard = chain.shard;
        let step = |&(from, to)| RebalanceStep::Move { shard, from, to };
        self.moves.iter().map(step).collect()
    }
}

/// A search among the settled chains, with a fixed set of targets.
pub(crate) struct Search<'a> {
    model: &'a LoadModel<'a>,
    balance: &'a Balance,
    /// The nodes that may join a chain, those in the fewest chains first.
    candidates: &'a [NodeId],
    targets: Vec<NodeId>,
    /// The most common orders that have a target, and only candidates otherwise.
    orders: Vec<&'a [NodeId]>,
}

impl<'a> Search<'a> {
    /// Starts a search whose targets are the `candidates` with the least work or the fewest bytes.
    pub(crate) fn new(
        model: &'a LoadModel<'a>,
        balance: &'a Balance,
        candidates: &'a [NodeId],
    ) -> Self {
        let mut targets = Vec::new();
        for measure in [Balance::relative_work, Balance::relative_bytes] {
            let mut nodes = candidates.to_vec();
            nodes.sort_by(|a, b| measure(balance, *a).total_cmp(&measure(balance, *b)));
            targets.extend(nodes.into_iter().take(TARGETS_MAX));
        }
        targets.sort();
        targets.dedup();
        let mut orders = model.orders().with_any(&targets);
        orders.truncate(SETS_EXAMINED_MAX);
        orders.retain(|order| order.iter().all(|node| candidates.contains(node)));
        Self {
            model,
            balance,
            candidates,
            targets,
            orders,
        }
    }

    /// Returns the best move among the chains that `is_eligible` accepts.
    pub(crate) fn best_move(
        &self,
        is_eligible: impl Fn(&ChainConfig) -> bool,
    ) -> Option<BalanceStep> {
        let found = self.promising(is_eligible).filter_map(|chain| {
            let weight = self.balance.weight(chain.shard);
            Some((chain, self.relocation(chain, weight, MARGIN)?))
        });
        let (chain, best) = best_gathering(found.collect(), |(_, it)| it, MARGIN)?;
        Some(self.step(chain, best.steps(chain), best.gain))
    }

    /// Returns a move of all members of a chain to nodes that are each in at least two chains
    /// fewer, if that does not raise the potential.
    pub(super) fn whole_move_by_count(&self) -> Option<BalanceStep> {
        let count = |node: &NodeId| self.model.chain_count(*node);
        // A node that has its share would only have to pass another chain on.
        let total: usize = self.candidates.iter().map(count).sum();
        let below_mean = self
            .candidates
            .partition_point(|node| count(node) * self.candidates.len() < total);
        let emptiest = &self.candidates[..below_mean.min(TARGETS_MAX)];
        // A balanced cluster saves the visit of every chain.
        if count(self.candidates.last()?) < count(emptiest.get(1)?) + 2 {
            return None;
        }
        let found = self.model.settled().iter().filter_map(|chain| {
            let least = chain.members.iter().map(|m| count(&m.node)).min()?;
            let weight = self.balance.weight(chain.shard);
            let targets = emptiest.iter().copied();
            let targets =
                targets.filter(|to| count(to) + 2 <= least && self.fits(chain, weight, *to));
            let targets = Vec::from_iter(targets);
            if targets.len() < chain.members.len().max(2) {
                return None;
            }
            let members = member_nodes(chain);
            let whole = self.replace(chain, &members, &members, &targets, weight)?;
            whole.gain.is_harmless().then_some((least, *chain, whole))
        });
        let (_, chain, whole) =
            found.min_by_key(|(least, _, it)| Reverse((*least, it.gathering)))?;
        // A move for the potential may be due as soon as the halves of a split are measured.
        (!self.model.has_estimates()).then(|| BalanceStep {
            measure: Measure::Chains,
            ..self.step(chain, whole.steps(chain), whole.gain)
        })
    }

    fn fits(&self, chain: &ChainConfig, weight: Weight, node: NodeId) -> bool {
        self.model.accepts_target(chain, node) && self.balance.has_space(node, weight)
    }

    /// Returns the best rotation, which passes the work of a head that is near its capacity to a
    /// member that is not. Below that, the rounds of replication that it adds cost more.
    pub(super) fn best_rotation(&self) -> Option<BalanceStep> {
        let chains = self.promising(|chain| self.model.may_reorder(chain));
        let found = chains.flat_map(|chain| {
            let (members, weight) = (member_nodes(chain), self.balance.weight(chain.shard));
            (1..members.len()).map(move |by| {
                let mut order = members.clone();
                order.rotate_left(by);
                (chain, self.balance.gain(weight, &members, &order), order)
            })
        });
        let found = found.filter(|(chain, _, order)| {
            let members = member_nodes(chain);
            self.balance.is_near_capacity(members[0])
                && !self.balance.is_near_capacity(order[0])
                && self.model.keeps_links(&members, order)
        });
        let (chain, gain, order) = best_by(found, |(_, gain, _)| gain.beyond(MARGIN))?;
        let shard = chain.shard;
        Some(self.step(chain, vec![RebalanceStep::Order { shard, order }], gain))
    }

    fn step(&self, chain: &ChainConfig, changes: Vec<RebalanceStep>, gain: Gain) -> BalanceStep {
        BalanceStep {
            shard: chain.shard,
            changes,
            measure: if gain.work >= LOAD_GAIN_MIN * gain.bytes {
                Measure::Load
            } else {
                Measure::Bytes
            },
            bytes: self.balance.weight(chain.shard).bytes as u64,
        }
    }

    /// Returns the settled and measured chains with a member that has clearly more than a target.
    fn promising(
        &self,
        is_eligible: impl Fn(&ChainConfig) -> bool,
    ) -> impl Iterator<Item = &'a ChainConfig> {
        let balance = self.balance;
        let lowest = |measure: fn(&Balance, NodeId) -> f64| {
            let values = self.targets.iter().map(|node| measure(balance, *node));
            values.fold(f64::INFINITY, f64::min)
        };
        let lowest = (
            lowest(Balance::relative_work),
            lowest(Balance::relative_bytes),
        );
        let settled = if balance.is_weightless() {
            &[]
        } else {
            self.model.settled()
        };
        let eligible = settled.iter().filter(|chain| is_eligible(chain));
        let promises = eligible.filter_map(|chain| {
            let (members, weight) = (member_nodes(chain), balance.weight(chain.shard));
            let of_member = |node: &NodeId| balance.promise((weight, &members), *node, lowest);
            let promise = members.iter().map(of_member).fold(0.0, f64::max);
            // The weight of a new half is only an estimate, which is not worth a state transfer.
            (promise > 0.0 && self.model.is_measured(chain)).then_some((promise, *chain))
        });
        let mut promises: Vec<(f64, &ChainConfig)> = promises.collect();
        promises.sort_by(|a, b| b.0.total_cmp(&a.0));
        promises.truncate(CHAINS_EXAMINED_MAX);
        promises.into_iter().map(|(_, chain)| chain)
    }

    /// Returns the best replacement of members for `weight`, which is the chain's or that of a part
    /// of it. Returns `None` if none gains more than `margin`.
    pub(crate) fn relocation(
        &self,
        chain: &ChainConfig,
        weight: Weight,
        margin: f64,
    ) -> Option<Relocation> {
        let members = member_nodes(chain);
        let fits = |node: &NodeId| self.fits(chain, weight, *node);
        let mut targets: Vec<NodeId> = self.targets.iter().copied().filter(fits).collect();
        let burden = |node| self.balance.relative_work(node) + self.balance.relative_bytes(node);
        targets.sort_by(|a, b| burden(*a).total_cmp(&burden(*b)));
        let mut busiest = members.clone();
        busiest.sort_by(|a, b| burden(*b).total_cmp(&burden(*a)));

        let single = members.iter().flat_map(|from| {
            let targets = targets.iter();
            targets.filter_map(|to| self.replace(chain, &members, &[*from], &[*to], weight))
        });
        let several = (2..=members.len())
            .filter_map(|count| self.replace(chain, &members, &busiest[..count], &targets, weight));
        let whole = self.replace(chain, &members, &members, &targets, weight);
        let to_other_sets = self.orders.iter().filter_map(|order| {
            let only_in = |these: &[NodeId], others: &[NodeId]| {
                Vec::from_iter(these.iter().copied().filter(|node| !others.contains(node)))
            };
            let (leaving, joining) = (only_in(&members, order), only_in(order, &members));
            let is_possible = joining.len() == leaving.len() && joining.iter().all(fits);
            is_possible.then(|| self.replace(chain, &members, &leaving, &joining, weight))?
        });
        // The first of equals wins, and a chain that takes the order of its new set keeps it.
        let all = to_other_sets.chain(whole).chain(single).chain(several);
        best_gathering(all.collect(), |it| it, margin)
    }

    /// Replaces each of `leaving` with the first of `targets` that shares no further zone.
    fn replace(
        &self,
        chain: &ChainConfig,
        members: &[NodeId],
        leaving: &[NodeId],
        targets: &[NodeId],
        weight: Weight,
    ) -> Option<Relocation> {
        // The membership controller carries out a chain's moves by the ID of the leaving member.
        let mut leaving = leaving.to_vec();
        leaving.sort();
        let (mut after, mut moves) = (members.to_vec(), Vec::new());
        for from in leaving {
            let mut free = targets.iter().copied().filter(|to| !after.contains(to));
            let to = free.find(|to| self.model.keeps_zones(after.iter().copied(), from, *to))?;
            after.retain(|member| *member != from);
            after.push(to);
            moves.push((from, to));
        }
        let gain = self.balance.gain(weight, members, &after);
        let is_allowed =
            self.model.puts_zones_first(chain, &after) && self.model.keeps_links(members, &after);
        is_allowed.then(|| Relocation {
            gathering: (
                self.model.orders().affinity(members, &after),
                moves.len() == members.len(),
            ),
            moves,
            after,
            gain,
        })
    }
}

/// Returns the item that leaves the fewest sets, among those that gain nearly as much beyond
/// `margin` as the best one.
fn best_gathering<T>(mut items: Vec<T>, of: impl Fn(&T) -> &Relocation, margin: f64) -> Option<T> {
    let gain = |item: &T| of(item).gain.beyond(margin);
    let best = items.iter().map(gain).fold(0.0, f64::max);
    items.retain(|item| gain(item) > GAIN_MIN.max(GATHERING_GAIN_MIN * best));
    let rank = items.iter().map(|item| of(item).gathering).max()?;
    best_by(
        items.into_iter().filter(|it| of(it).gathering == rank),
        gain,
    )
}

/// Returns the first of the items with the highest gain, if that is positive.
pub(crate) fn best_by<T>(items: impl Iterator<Item = T>, gain: impl Fn(&T) -> f64) -> Option<T> {
    let mut best = (0.0, None);
    for item in items {
        // Equal gains differ by rounding, which must not decide.
        if gain(&item) > best.0 + GAIN_MIN {
            best = (gain(&item), Some(item));
        }
    }
    best.1
}
