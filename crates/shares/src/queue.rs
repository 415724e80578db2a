//! Weighted fair queuing on two levels: users, and the connections of each.
//!
//! A level has a virtual clock, which shows the cost that each of its flows has been served. The
//! next job is the one that would finish first if all flows were served at the same rate.

use std::collections::{BTreeMap, VecDeque};

use crate::party::{Map, Party};

/// Virtual time per unit of cost, so that a cost of one can be divided among many flows.
const TICKS_PER_COST: u128 = 1 << 20;

/// Jobs in fair order. Those of one party keep their order. The caller bounds their number.
#[derive(Debug)]
pub struct FairQueue<T> {
    users: Level<Connections<T>>,
    len: usize,
}

type Connections<T> = Level<VecDeque<(usize, T)>>;

/// The jobs of a user or a connection.
trait Jobs: Default {
    /// Returns the cost of the next job, if there is one.
    fn next_cost(&self) -> Option<usize>;
}

#[derive(Debug, Default)]
struct Level<J> {
    clock: u128,
    arrivals: u64,
    /// The flows that have jobs.
    flows: Map<u64, Flow<J>>,
    /// The keys of `flows`, by finish time and arrival.
    order: BTreeMap<(u128, u64), u64>,
}

#[derive(Debug)]
struct Flow<J> {
    /// The virtual times at which the next job starts and finishes.
    start: u128,
    finish: u128,
    arrival: u64,
    jobs: J,
}

impl<T> Jobs for VecDeque<(usize, T)> {
    fn next_cost(&self) -> Option<usize> {
        self.front().map(|(cost, _)| *cost)
    }
}

impl<J: Jobs> Jobs for Level<J> {
    fn next_cost(&self) -> Option<usize> {
        self.first()?.1.next_cost()
    }
}

impl<J: Jobs> Level<J> {
    fn first(&self) -> Option<(u64, &J)> {
        let (_, key) = self.order.first_key_value()?;
        Some((*key, &self.flows.get(key)?.jobs))
    }

    /// Changes the jobs of a flow, and moves the flow to its new position.
    fn change<R>(&mut self, key: u64, change: impl FnOnce(&mut J) -> R) -> R {
        self.arrivals += 1;
        let flow = self.flows.entry(key).or_insert_with(|| Flow {
            start: self.clock,
            finish: self.clock,
            arrival: self.arrivals,
            jobs: J::default(),
        });
        self.order.remove(&(flow.finish, flow.arrival));
        let result = change(&mut flow.jobs);
        if let Some(cost) = flow.jobs.next_cost() {
            flow.finish = flow.start + cost.max(1) as u128 * TICKS_PER_COST;
            self.order.insert((flow.finish, flow.arrival), key);
        } else {
            self.flows.remove(&key);
        }
        result
    }

    /// Charges the first flow for its next job, which `take` removes.
    fn serve<R>(&mut self, take: impl FnOnce(&mut J) -> Option<R>) -> Option<(u64, R)> {
        let ((key, _), flows) = (self.first()?, self.flows.len() as u128);
        let flow = self.flows.get_mut(&key)?;
        let ticks = flow.finish - flow.start;
        // The clock stays well before the job's finish. Otherwise a cheap newcomer would wait for
        // all the costly jobs that finish at the same time.
        let advanced = (self.clock + ticks / flows).clamp(flow.start, flow.start + ticks / 2);
        self.clock = self.clock.max(advanced);
        flow.start = flow.finish;
        Some((key, self.change(key, take)?))
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            users: Level::default(),
            len: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adds a job behind the others of its party.
    pub fn push(&mut self, party: Party, cost: usize, job: T) {
        self.len += 1;
        self.users.change(party.user, |user| {
            user.change(party.connection, |jobs| jobs.push_back((cost, job)));
        });
    }

    /// Removes the next job, and returns it with its party and cost.
    pub fn pop(&mut self) -> Option<(Party, usize, T)> {
        let served = self.users.serve(|user| user.serve(VecDeque::pop_front));
        let (user, (connection, (cost, job))) = served?;
        self.len -= 1;
        Some((Party { user, connection }, cost, job))
    }

    /// Returns what [`Self::pop`] would remove.
    #[must_use]
    pub fn peek(&self) -> Option<(Party, usize, &T)> {
        let (user, connections) = self.users.first()?;
        let (connection, jobs) = connections.first()?;
        let (cost, job) = jobs.front()?;
        Some((Party { user, connection }, *cost, job))
    }

    /// Removes the first job of `party` for which `is_wanted` holds, without charging for it.
    pub fn remove(&mut self, party: Party, mut is_wanted: impl FnMut(&T) -> bool) -> Option<T> {
        let (_, job) = self.users.change(party.user, |user| {
            user.change(party.connection, |jobs| {
                jobs.remove(jobs.iter().position(|(_, job)| is_wanted(job))?)
            })
        })?;
        self.len -= 1;
        Some(job)
    }

    /// Returns true if a job of `party` is queued.
    #[must_use]
    pub fn has(&self, party: Party) -> bool {
        let user = self.users.flows.get(&party.user);
        user.is_some_and(|user| user.jobs.flows.contains_key(&party.connection))
    }

    /// Returns the number of jobs.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns true if no job is queued.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_cheap_job_passes_the_costly_ones_of_many_connections() {
        let (mut queue, light) = (FairQueue::default(), Party::anonymous(999));
        for connection in 0..256 {
            queue.push(Party::anonymous(connection), 1 << 20, ());
        }
        for _ in 0..1000 {
            let (party, cost, ()) = queue.pop().unwrap();
            queue.push(party, cost, ());
            queue.push(light, 100, ());
            assert_eq!(queue.pop(), Some((light, 100, ())));
        }
    }

    #[test]
    fn cheap_jobs_of_ever_new_connections_do_not_starve_a_costly_one() {
        let mut queue = FairQueue::default();
        queue.push(Party::anonymous(0), 100, true);
        assert!((1..300).any(|connection| {
            queue.push(Party::anonymous(connection), 1, false);
            queue.pop().unwrap().2
        }));
    }

    proptest! {
        #[test]
        fn users_are_served_equally_and_each_party_in_order(
            connections in 1..20_u64,
            costs in [1..50_usize, 1..50_usize],
        ) {
            let mut queue = FairQueue::default();
            for job in 1..=200 {
                queue.push(Party::anonymous(job % connections), costs[0], job);
                queue.push(Party { user: 1, connection: 0 }, costs[1], job);
            }
            let (mut served, mut last) = ([0_usize; 2], BTreeMap::new());
            for _ in 0..200 {
                let (party, cost, job) = queue.pop().unwrap();
                served[party.user as usize] += cost;
                prop_assert!(served[0].abs_diff(served[1]) <= costs[0].max(costs[1]));
                prop_assert!(last.insert(party, job) < Some(job));
            }
            prop_assert_eq!(std::iter::from_fn(|| queue.pop()).count(), 200);
            prop_assert!(queue.is_empty() && queue.users.flows.is_empty());
        }
    }
}
