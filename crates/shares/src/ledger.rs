//! The holdings of a budget, and the rule for who may take more.
//!
//! Anybody may fill the capacity, and nothing can be taken back from a holder. So a party below its
//! share is admitted to a *headroom* beyond the capacity, and the others wait until the total has
//! fallen below the capacity again.

use crate::party::{Map, Party};

/// The cost that each party holds.
#[derive(Clone, Debug)]
pub struct Ledger {
    capacity: usize,
    headroom: usize,
    used: usize,
    /// Neither map has an entry that holds nothing.
    users: Map<u64, User>,
    parties: Map<Party, usize>,
}

#[derive(Clone, Copy, Debug, Default)]
struct User {
    held: usize,
    connections: usize,
}

impl Ledger {
    /// Creates a ledger that admits at most `capacity + headroom`, or a single cost of any size.
    #[must_use]
    pub fn new(capacity: usize, headroom: usize) -> Self {
        Self {
            capacity,
            headroom,
            used: 0,
            users: Map::default(),
            parties: Map::default(),
        }
    }

    /// Returns true if `party` may take `cost` more.
    #[must_use]
    pub fn admits(&self, party: Party, cost: usize) -> bool {
        self.used == 0
            || self.used.saturating_add(cost) <= self.capacity
            || self.admits_to_headroom(party, cost)
    }

    /// Returns true if `party` stays within its share, and enough of the headroom is left.
    pub(crate) fn admits_to_headroom(&self, party: Party, cost: usize) -> bool {
        let user = self.users.get(&party.user).copied().unwrap_or_default();
        let held = self.held_by(party);
        let users = self.users.len() + usize::from(user.held == 0);
        let connections = user.connections + usize::from(held == 0);
        let user_share = (self.capacity / users).max(1);
        let share = (user_share / connections).max(1);
        // A user can open any number of connections, so half is kept for the other users.
        let headroom = if user.held.saturating_add(cost) <= user_share {
            self.headroom
        } else {
            self.headroom / 2
        };
        let limit = self.capacity.saturating_add(headroom);
        let left = limit.saturating_sub(self.used).min(headroom);
        // Nobody takes more than half of the rest, which leaves room for smaller requests.
        held.saturating_add(cost) <= share && cost <= left.div_ceil(2)
    }

    /// Adds to the holding of `party`, whether or not it is admitted.
    pub fn add(&mut self, party: Party, cost: usize) {
        if cost == 0 {
            return;
        }
        let held = self.parties.entry(party).or_default();
        let user = self.users.entry(party.user).or_default();
        user.connections += usize::from(*held == 0);
        *held += cost;
        user.held += cost;
        self.used += cost;
    }

    /// Subtracts from the holding of `party`, down to zero.
    pub fn remove(&mut self, party: Party, cost: usize) {
        let user = self.users.get_mut(&party.user);
        let Some((held, user)) = self.parties.get_mut(&party).zip(user) else {
            return;
        };
        let cost = cost.min(*held);
        *held -= cost;
        user.held -= cost;
        self.used -= cost;
        if *held == 0 {
            user.connections -= 1;
            self.parties.remove(&party);
        }
        if user.held == 0 {
            self.users.remove(&party.user);
        }
    }

    /// Returns the sum of all holdings.
    #[must_use]
    pub const fn used(&self) -> usize {
        self.used
    }

    /// Returns the cost that `party` holds.
    #[must_use]
    pub fn held_by(&self, party: Party) -> usize {
        self.parties.get(&party).copied().unwrap_or(0)
    }

    /// Returns the capacity, without the headroom.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.capacity
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn flooded(connections: u64, cost: usize) -> Ledger {
        let mut ledger = Ledger::new(8000, 1000);
        for party in (0..connections).cycle().take(2000).map(Party::anonymous) {
            if ledger.admits(party, cost) {
                ledger.add(party, cost);
            }
        }
        ledger
    }

    #[test]
    fn a_lone_party_gets_exactly_the_capacity_or_one_larger_cost() {
        assert_eq!(flooded(1, 10).used(), 8000);
        assert_eq!(flooded(1, 20_000).used(), 20_000);
    }

    proptest! {
        #[test]
        fn a_flood_leaves_room_for_smaller_requests_and_for_other_users(
            connections in 1..2000_u64,
            cost in 8..250_usize,
        ) {
            let ledger = flooded(connections, cost);
            prop_assert!(!ledger.admits(Party::anonymous(0), cost));
            prop_assert!(ledger.admits(Party::anonymous(connections), 2));
            prop_assert!(ledger.admits(Party::new(Some("other"), 0), cost));
        }

        #[test]
        fn holdings_are_bounded_and_leave_nothing_behind(
            takes in prop::collection::vec((0..4_u64, 0..9_u64, 0..20_usize), 0..200),
        ) {
            let (mut ledger, mut held) = (Ledger::new(100, 20), Vec::new());
            for (user, connection, cost) in takes {
                let party = Party { user, connection };
                if ledger.admits(party, cost) {
                    ledger.add(party, cost);
                    held.push((party, cost));
                }
                prop_assert!(ledger.used() <= 120);
            }
            for (party, cost) in held {
                ledger.remove(party, cost);
            }
            prop_assert!(ledger.used == 0 && ledger.users.is_empty() && ledger.parties.is_empty());
        }
    }
}
