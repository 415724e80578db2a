//! The cost that each party has caused in the last second, and how it compares with the others.
//!
//! Holding a heavy party back costs throughput. That pays only beside a *steady* party, which is
//! likely to send again soon, so only steady parties make others heavy.

use std::time::Duration;

use crate::party::{Map, Party};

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

/// The cost in each period, the current one first.
#[derive(Debug, Default)]
struct History([usize; PERIODS + 1]);

impl History {
    fn add(&mut self, cost: usize) {
        self.0[0] = self.0[0].saturating_add(cost);
    }

    fn total(&self) -> usize {
        self.0.into_iter().fold(0, usize::saturating_add)
    }

    /// Moves on by `periods`, and enters a steady history in `lightest`. Returns false if it is empty.
    fn advance(&mut self, periods: usize, key: u64, lightest: &mut Lightest) -> bool {
        self.0.rotate_right(periods);
        self.0[..periods].fill(0);
        let total = self.total();
        let is_steady = self.0.iter().filter(|cost| **cost > 0).count() >= STEADY_PERIODS_MIN;
        if is_steady && lightest.0.is_none_or(|(least, _)| total < least) {
            lightest.0 = Some((total, key));
        }
        total > 0
    }
}

/// The cost and the key of the lightest steady user or connection, at the start of the period.
#[derive(Debug, Default)]
struct Lightest(Option<(usize, u64)>);

impl Lightest {
    fn is_outweighed_by(&self, key: u64, cost: usize) -> bool {
        self.0
            .is_some_and(|(least, other)| other != key && outweighs(cost, least))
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
    /// The cost of a light party at another node, and the last period in which it counts.
    remote: Option<(usize, u128)>,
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
        self.remote.take_if(|(_, until)| *until < period);
        self.lightest = Lightest::default();
        self.users.retain(|key, user| {
            user.lightest = Lightest::default();
            user.connections
                .retain(|key, history| history.advance(periods, *key, &mut user.lightest));
            user.history.advance(periods, *key, &mut self.lightest)
        });
    }

    pub(crate) fn record(&mut self, party: Party, cost: usize) -> Demand {
        if party != Party::NODE {
            let user = self.users.entry(party.user).or_default();
            user.history.add(cost);
            let connection = user.connections.entry(party.connection);
            connection.or_default().add(cost);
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
        let has_heavy_user = self.lightest.is_outweighed_by(party.user, user_cost)
            && (cost > LIGHT_COST_MAX || cost * user.connections.len() >= user_cost / HEAVY_FACTOR);
        if has_heavy_user
            || user.lightest.is_outweighed_by(party.connection, cost)
            || self.remote.is_some_and(|(least, _)| outweighs(cost, least))
        {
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

    pub(crate) fn light_cost(&self) -> Option<usize> {
        let lightest = self.users.values().filter_map(|user| user.lightest.0);
        let (cost, _) = lightest.min()?;
        (cost <= LIGHT_COST_MAX).then_some(cost)
    }

    pub(crate) const fn record_remote(&mut self, cost: usize) {
        self.remote = Some((cost, self.period + PERIODS as u128));
    }
}

#[cfg(test)]
mod tests {
    use super::Demand::{Heavy, Light, Ordinary};
    use super::*;

    const MIB: usize = 1 << 20;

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
        recent.record_remote(100);
        assert_eq!(recent.record(Party::anonymous(0), MIB), Heavy);
        assert_eq!(recent.light_cost(), None);
        assert_eq!(run(recent, &[(0, MIB)]), [Ordinary]);
        assert_eq!(recent.light_cost(), None);
        run(recent, &[(0, 100)]);
        assert_eq!(recent.light_cost(), Some(400));
    }
}
