//! The cost that each party has caused in the last second, and how it compares with the others.
//!
//! Holding a heavy party back costs throughput. That pays only beside a *steady* party, which is
//! likely to send again soon, so only steady parties make others heavy.

use std::time::Duration;

use crate::party::{Map, Party, Source};

/// The cost of a request besides its bytes. Handling it takes about as long as copying this many.
pub const REQUEST_COST: usize = 1024;
/// The recent cost up to which a party is too small to delay others.
const LIGHT_COST_MAX: usize = 256 * REQUEST_COST;
/// The factor by which a heavy party exceeds another. Equal clients differ by less.
const HEAVY_FACTOR: usize = 4;
const PERIOD_MS: u128 = 250;
/// The number of complete periods that count, besides the current one.
const PERIODS: usize = 4;
/// The number of those periods in which a steady party has sent something.
const STEADY_PERIODS_MIN: usize = 3;

/// A party's recent cost, compared with that of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Too little to delay others.
    Light,
    /// More than that, but the party is alone or among equals.
    Ordinary,
    /// Several times that of a steady party.
    Heavy,
}

/// A light and steady client, as one node reports it to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LightClient {
    /// Its recent cost.
    pub cost: usize,
    /// See [`Source::client`].
    pub client: Option<u64>,
}

/// The owner of a cost. Nobody is compared with itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// A user or a connection of this node.
    Local(u64),
    Client(u64),
    /// A connection of another node.
    Remote,
}

#[derive(Debug, Default)]
struct History {
    /// The cost in each period, the current one first.
    costs: [usize; PERIODS + 1],
    client: Option<u64>,
}

impl History {
    fn add(&mut self, cost: usize) {
        self.costs[0] = self.costs[0].saturating_add(cost);
    }

    fn total(&self) -> usize {
        self.costs.into_iter().fold(0, usize::saturating_add)
    }

    fn owner(&self, key: u64) -> Owner {
        self.client.map_or(Owner::Local(key), Owner::Client)
    }

    /// Moves on by `periods`, and enters a steady history in `lightest`. Returns false if it is empty.
    fn advance(&mut self, periods: usize, key: u64, lightest: &mut Lightest) -> bool {
        self.costs.rotate_right(periods);
        self.costs[..periods].fill(0);
        let total = self.total();
        if self.costs.iter().filter(|cost| **cost > 0).count() >= STEADY_PERIODS_MIN {
            lightest.enter(total, self.owner(key));
        }
        total > 0
    }
}

/// The two lowest costs with different owners, in order. The second is for the owner of the first.
#[derive(Clone, Copy, Debug, Default)]
struct Lightest([Option<(usize, Owner)>; 2]);

impl Lightest {
    fn enter(&mut self, cost: usize, owner: Owner) {
        let cost_of = |entry: Option<(usize, Owner)>| entry.map_or(usize::MAX, |(cost, _)| cost);
        let slot = usize::from(self.0[0].is_some_and(|(_, first)| first != owner));
        if cost < cost_of(self.0[slot]) {
            self.0[slot] = Some((cost, owner));
            self.0.sort_by_key(|entry| cost_of(*entry));
        }
    }

    fn entries(self) -> impl Iterator<Item = (usize, Owner)> {
        self.0.into_iter().flatten()
    }

    fn is_outweighed_by(&self, owner: Owner, cost: usize) -> bool {
        self.entries()
            .any(|(least, other)| other != owner && outweighs(cost, least))
    }
}

const fn outweighs(cost: usize, other: usize) -> bool {
    cost > LIGHT_COST_MAX && cost / HEAVY_FACTOR > other
}

#[derive(Debug, Default)]
struct User {
    history: History,
    connections: Map<u64, History>,
    lightest: Lightest,
}

/// The recent costs. A party is forgotten once it has none, which bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    period: u128,
    users: Map<u64, User>,
    lightest: Lightest,
    /// The light clients that other nodes have reported in each period, the current one first.
    remote: [Lightest; PERIODS + 1],
    /// The first period in which the last heavy request no longer counts.
    contended_until: u128,
}

impl Recent {
    /// Sets the time, which is measured from any fixed moment.
    pub(crate) fn advance(&mut self, now: Duration) {
        let period = now.as_millis() / PERIOD_MS;
        if period <= self.period {
            return;
        }
        let periods = (period - self.period).min(PERIODS as u128 + 1) as usize;
        self.period = period;
        self.remote.rotate_right(periods);
        self.remote[..periods].fill(Lightest::default());
        self.lightest = Lightest::default();
        self.users.retain(|key, user| {
            user.lightest = Lightest::default();
            user.connections
                .retain(|key, history| history.advance(periods, *key, &mut user.lightest));
            user.history.advance(periods, *key, &mut self.lightest)
        });
    }

    pub(crate) fn record(&mut self, source: impl Into<Source>, cost: usize) -> Demand {
        let Source { party, client } = source.into();
        if party != Party::NODE {
            let user = self.users.entry(party.user).or_default();
            user.history.add(cost);
            let connection = user.connections.entry(party.connection).or_default();
            connection.client = connection.client.or(client);
            connection.add(cost);
        }
        let demand = self.demand(party);
        if demand == Demand::Heavy {
            self.contended_until = self.period + PERIODS as u128;
        }
        demand
    }

    pub(crate) fn demand(&self, party: Party) -> Demand {
        let Some(user) = self.users.get(&party.user) else {
            return Demand::Light;
        };
        let history = user.connections.get(&party.connection);
        let (cost, user_cost) = (history.map_or(0, History::total), user.history.total());
        // A heavy user's connection that has little part in its cost, such as a lock holder's, is
        // not held back with the others.
        let has_heavy_user = self
            .lightest
            .is_outweighed_by(Owner::Local(party.user), user_cost)
            && (cost > LIGHT_COST_MAX || cost * user.connections.len() >= user_cost / HEAVY_FACTOR);
        let outweighs_another = |history: &History| {
            let mut rivals = self.remote.iter().chain([&user.lightest]);
            rivals.any(|lightest| lightest.is_outweighed_by(history.owner(party.connection), cost))
        };
        if has_heavy_user || (cost > LIGHT_COST_MAX && history.is_some_and(outweighs_another)) {
            Demand::Heavy
        } else if cost > LIGHT_COST_MAX {
            Demand::Ordinary
        } else {
            Demand::Light
        }
    }

    pub(crate) const fn is_contended(&self) -> bool {
        self.period < self.contended_until
    }

    pub(crate) fn light_clients(&self) -> Vec<LightClient> {
        let mut lightest = Lightest::default();
        for (cost, owner) in self.users.values().flat_map(|user| user.lightest.entries()) {
            lightest.enter(cost, owner);
        }
        let light = |(cost, owner)| {
            let client = match owner {
                Owner::Client(number) => Some(number),
                Owner::Local(_) | Owner::Remote => None,
            };
            (cost <= LIGHT_COST_MAX).then_some(LightClient { cost, client })
        };
        lightest.entries().filter_map(light).collect()
    }

    pub(crate) fn record_remote(&mut self, LightClient { cost, client }: LightClient) {
        self.remote[0].enter(cost, client.map_or(Owner::Remote, Owner::Client));
    }
}

#[cfg(test)]
mod tests {
    use super::Demand::{Heavy, Light, Ordinary};
    use super::*;

    const MIB: usize = 1 << 20;

    fn light(cost: usize, client: Option<u64>) -> LightClient {
        LightClient { cost, client }
    }

    /// Runs for two seconds, with one connection for each user and cost per period.
    fn run(recent: &mut Recent, loads: &[(u64, usize)]) -> Vec<Demand> {
        let mut demands = Vec::new();
        for _ in 0..8 {
            recent.advance(Duration::from_millis(250) * (recent.period as u32 + 1));
            let record =
                |(connection, &(user, cost))| recent.record(Party { user, connection }, cost);
            demands = (0..).zip(loads).map(record).collect();
        }
        demands
    }

    #[test]
    fn a_party_is_heavy_only_beside_a_steady_lighter_one() {
        let recent = &mut Recent::default();
        assert_eq!(run(recent, &[(0, 100)]), [Light]);
        assert_eq!(recent.record(Party::anonymous(0), MIB), Ordinary);
        assert_eq!(run(recent, &[(0, MIB), (0, 100)]), [Heavy, Light]);
        assert!(recent.is_contended());
        assert_eq!(run(recent, &[(0, MIB), (0, 2 * MIB)]), [Ordinary; 2]);
        assert!(!recent.is_contended());
        recent.record(Party::anonymous(9), 100);
        recent.advance(Duration::from_millis(250) * (recent.period as u32 + 1));
        assert_eq!(recent.demand(Party::anonymous(0)), Ordinary);
        run(recent, &[]);
        assert!(recent.users.is_empty());
    }

    #[test]
    fn a_user_gains_nothing_from_many_connections() {
        let mut loads = vec![(1, 10_000), (2, 100)];
        loads.extend([(2, 10_000); 100]);
        assert_eq!(
            run(&mut Recent::default(), &loads)[..3],
            [Light, Light, Heavy]
        );
    }

    #[test]
    fn a_light_party_of_another_node_counts_briefly_and_is_not_passed_on() {
        let recent = &mut Recent::default();
        recent.record_remote(light(100, None));
        assert_eq!(recent.record(Party::anonymous(0), MIB), Heavy);
        assert_eq!(recent.light_clients(), []);
        assert_eq!(run(recent, &[(0, MIB)]), [Ordinary]);
        assert_eq!(recent.light_clients(), []);
        run(recent, &[(0, 100)]);
        assert_eq!(recent.light_clients(), [light(400, None)]);
    }

    #[test]
    fn a_client_is_heavy_only_beside_another_client() {
        let recent = &mut Recent::default();
        let mut demand_of_first = |loads: &[(u64, usize)], remote| {
            for _ in 0..8 {
                recent.advance(Duration::from_millis(250) * (recent.period as u32 + 1));
                recent.record_remote(light(100, Some(remote)));
                for (connection, &(client, cost)) in (0..).zip(loads) {
                    let (party, client) = (Party::anonymous(connection), Some(client));
                    recent.record(Source { party, client }, cost);
                }
            }
            recent.demand(Party::anonymous(0))
        };
        let loads = [(7, MIB), (7, 100), (7, 200), (8, 300)];
        assert_eq!(demand_of_first(&loads[..3], 7), Ordinary);
        assert_eq!(demand_of_first(&loads[..3], 8), Heavy);
        assert_eq!(demand_of_first(&loads, 7), Heavy);
        assert_eq!(
            recent.light_clients(),
            [light(400, Some(7)), light(1200, Some(8))]
        );
    }
}
