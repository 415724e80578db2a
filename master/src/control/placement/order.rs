//! The sets of nodes that chains have as members, and the choice of one order for each.
//!
//! Chains in one order share their frames and fsyncs, so three nodes with three heads run three
//! rounds of replication where one would do. Heads are therefore balanced between *sets* of members,
//! and not within one.
//!
//! A reordering gives its chain a head that heads fewer chains of other sets, or else an order that
//! more chains of its set have. Neither can go on forever.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use catena_proto::ids::NodeId;

/// The members of a chain, head first.
type Order = Vec<NodeId>;
/// The members of a chain, by their IDs.
type Set = Vec<NodeId>;

/// An order that a chain should prefer to its own.
#[derive(Debug)]
pub(super) struct BetterOrder {
    pub(super) order: Order,
    /// True if the chain would be the first of several with these members to take this order.
    pub(super) divides_set: bool,
    /// The writes per second of the set's chains that have another head now.
    pub(super) writes_gained: f64,
}

/// The chains that are in one order.
#[derive(Clone, Copy, Debug, Default)]
struct Chains {
    count: usize,
    writes_per_s: f64,
}

/// The orders that are in use.
#[derive(Debug, Default)]
pub(super) struct Orders {
    chains: BTreeMap<Order, Chains>,
    /// The same, by their members. A round with a repair never needs them.
    sets: OnceCell<BTreeMap<Set, Vec<(Order, Chains)>>>,
}

impl Orders {
    pub(super) fn add(&mut self, order: Order, writes_per_s: f64) {
        if !order.is_empty() {
            let chains = self.chains.entry(order).or_default();
            chains.count += 1;
            chains.writes_per_s += writes_per_s;
            self.sets.take();
        }
    }

    fn sets(&self) -> &BTreeMap<Set, Vec<(Order, Chains)>> {
        self.sets.get_or_init(|| {
            let mut sets = BTreeMap::<Set, Vec<_>>::new();
            for (order, chains) in &self.chains {
                let used = sets.entry(set_of(order)).or_default();
                used.push((order.clone(), *chains));
            }
            sets
        })
    }

    /// Returns how many more chains have the members `after` than `before`. Moves with a higher
    /// value empty small sets and fill large ones, which leaves fewer.
    pub(super) fn affinity(&self, before: &[NodeId], after: &[NodeId]) -> isize {
        let [before, after] = [before, after].map(|members| {
            let used = self.sets().get(&set_of(members));
            used.map_or(0, |used| count(used)).cast_signed()
        });
        after - before
    }

    /// Returns the orders that have one of `nodes`, the most common first.
    pub(super) fn with_any(&self, nodes: &[NodeId]) -> Vec<&[NodeId]> {
        let all = self.chains.iter();
        let mut found = Vec::from_iter(all.filter(|it| it.0.iter().any(|n| nodes.contains(n))));
        found.sort_by_key(|(_, chains)| Reverse(chains.count));
        found.iter().map(|(order, _)| order.as_slice()).collect()
    }

    /// Returns each order that is not the best for its members, with the better ones, best first.
    pub(super) fn improvements(&self) -> BTreeMap<&[NodeId], Vec<BetterOrder>> {
        let mut heads: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (order, chains) in &self.chains {
            *heads.entry(order[0]).or_default() += chains.count;
        }
        let mut improvements = BTreeMap::new();
        for used in self.sets().values() {
            let ranked = ranked(used, &heads);
            let describe = |order: &Order| {
                let gained = used.iter().filter(|(other, _)| other[0] != order[0]);
                BetterOrder {
                    order: order.clone(),
                    divides_set: count(used) > 1 && !self.chains.contains_key(order),
                    writes_gained: gained.map(|(_, chains)| chains.writes_per_s).sum(),
                }
            };
            for (order, _) in used.iter().filter(|(order, _)| *order != ranked[0]) {
                let better = ranked.iter().take_while(|other| *other != order);
                improvements.insert(order.as_slice(), better.map(describe).collect());
            }
        }
        improvements
    }
}

fn set_of(members: &[NodeId]) -> Set {
    let mut set = members.to_vec();
    set.sort_unstable();
    set
}

fn count(used: &[(Order, Chains)]) -> usize {
    used.iter().map(|(_, chains)| chains.count).sum()
}

/// Returns the orders in which the chains of one set are, and their rotations, best first. `heads`
/// has the number of chains that each node heads.
fn ranked(used: &[(Order, Chains)], heads: &BTreeMap<NodeId, usize>) -> Vec<Order> {
    let rotations = used
        .iter()
        .flat_map(|(order, _)| (0..order.len()).map(|by| [&order[by..], &order[..by]].concat()));
    let rank = |order: Order| {
        let own = used.iter().filter(|(other, _)| other[0] == order[0]);
        let own: usize = own.map(|(_, chains)| chains.count).sum();
        // Without the set's own chains, the best order stays the best while they change to it.
        let of_other_sets = heads.get(&order[0]).map_or(0, |all| all - own);
        let same = used.iter().find(|(other, _)| *other == order);
        (
            of_other_sets,
            Reverse(same.map(|(_, chains)| chains.count)),
            order,
        )
    };
    let mut ranks: Vec<_> = rotations.map(rank).collect();
    ranks.sort_unstable();
    ranks.dedup();
    ranks.into_iter().map(|(.., order)| order).collect()
}
