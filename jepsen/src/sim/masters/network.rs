//! The masters' connections: which connections fail, and what follows for relays, probes and
//! elections.
//!
//! A connection is named by the host that dials, and by the host and port that it dials. Host N runs
//! node N, and master M too if the script has put it there. A host always reaches itself.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::control::ProbeOutcome;
use catena_proto::time::Mono;

use super::Masters;

/// The longest time that the other masters need to replace a silent leader.
pub(in crate::sim) const ELECTION_MS: u64 = 850;
/// The time after which an attempt to connect fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The path of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) node: u64,
    pub(super) master: usize,
    /// The follower that relays it.
    pub(super) via: Option<usize>,
}

/// The failed connections from and to masters. The `World` has those between nodes.
#[derive(Debug, Default)]
pub(super) struct Network {
    /// The host of each master; empty if they have hosts of their own.
    pub(super) hosts: Vec<u64>,
    pub(super) node_to_master: BTreeSet<(u64, usize)>,
    pub(super) master_to_node: BTreeSet<(usize, u64)>,
    pub(super) master_to_master: BTreeSet<(usize, usize)>,
    /// The time since which no master has led with a majority.
    leaderless_since: Option<Mono>,
}

impl Network {
    pub(super) fn heal(&mut self) {
        *self = Self {
            hosts: std::mem::take(&mut self.hosts),
            ..Self::default()
        };
    }

    /// Partitions a node and a master in both directions, or heals that.
    pub(super) fn set_partitioned(&mut self, node: u64, master: usize, fails: bool) {
        set(&mut self.node_to_master, (node, master), fails);
        set(&mut self.master_to_node, (master, node), fails);
    }

    fn master_on(&self, host: u64) -> Option<usize> {
        self.hosts.iter().position(|other| *other == host)
    }
}

fn set<T: Ord>(failed: &mut BTreeSet<T>, connection: T, fails: bool) {
    if fails {
        failed.insert(connection);
    } else {
        failed.remove(&connection);
    }
}

impl Masters {
    /// Executes `block FROM->TO PORT` if `fails`, or else `unblock`.
    pub(super) fn block(
        &mut self,
        world: &mut World,
        (link, port): (&str, &str),
        fails: bool,
    ) -> Option<()> {
        let (from, to) = link.split_once("->")?;
        let (to, network) = (to.parse().ok()?, &mut self.network);
        let (mut nodes, mut masters): (Vec<u64>, Vec<usize>) = match from {
            "*" => (
                world.nodes.keys().copied().collect(),
                (0..self.masters.len()).collect(),
            ),
            _ => {
                let from = from.parse().ok()?;
                (vec![from], Vec::from_iter(network.master_on(from)))
            }
        };
        let local = network.master_on(to);
        nodes.retain(|node| *node != to);
        masters.retain(|master| Some(*master) != local);
        match (port, local) {
            ("node", _) => {
                for node in nodes {
                    if world.is_partitioned(node, to) != fails {
                        world.partition(node, to, fails, false);
                    }
                }
                for master in masters {
                    set(&mut network.master_to_node, (master, to), fails);
                }
            }
            ("master", Some(to)) => {
                for node in nodes {
                    set(&mut network.node_to_master, (node, to), fails);
                }
                for master in masters {
                    set(&mut network.master_to_master, (master, to), fails);
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns true if master `from` can open a connection to master `to`.
    fn dials(&self, from: usize, to: usize) -> bool {
        self.masters[from].up
            && self.masters[to].up
            && !self.network.master_to_master.contains(&(from, to))
    }

    /// Returns true if the network carries the frames of a subscription.
    pub(super) fn carries(&self, route: Route) -> bool {
        let dialed = route.via.unwrap_or(route.master);
        !self.network.node_to_master.contains(&(route.node, dialed))
            && route.via.is_none_or(|via| self.dials(route.master, via))
    }

    /// Returns the working route from `node` to `master`: the direct one, or else one through a
    /// follower. Only the current leader has followers.
    pub(super) fn route(&self, node: u64, master: usize) -> Option<Route> {
        let followers = (0..self.masters.len()).filter(|m| *m != master);
        let followers = followers.filter(|_| self.leader == Some(master));
        let vias = [None].into_iter().chain(followers.map(Some));
        let mut routes = vias.map(|via| Route { node, master, via });
        routes.find(|route| self.masters[master].term.is_some() && self.carries(*route))
    }

    /// Returns the duration and the outcome of the attempt that master `by` makes for `leader` to
    /// connect to `node`.
    pub(super) fn probe(
        &self,
        world: &World,
        (leader, by): (usize, usize),
        node: u64,
    ) -> (Duration, ProbeOutcome) {
        if !self.dials(leader, by) || self.network.master_on(node) == Some(by) {
            (Duration::ZERO, ProbeOutcome::Inconclusive)
        } else if self.network.master_to_node.contains(&(by, node)) || !world.is_up(node) {
            (CONNECT_TIMEOUT, ProbeOutcome::Failed)
        } else {
            (Duration::ZERO, ProbeOutcome::Connected)
        }
    }

    /// Returns the master that leads, or soon will: the current leader while it can dial a majority,
    /// and otherwise the first one that can.
    fn viable_leader(&self) -> Option<usize> {
        let count = self.masters.len();
        let has_majority =
            |m: &usize| (0..count).filter(|o| self.dials(*m, *o)).count() * 2 > count;
        self.leader.into_iter().chain(0..count).find(has_majority)
    }

    /// Replaces a leader that cannot dial a majority, if the masters share the nodes' hosts. Other
    /// scripts hold the elections themselves.
    pub(super) fn hold_election(&mut self, world: &mut World) {
        if self.network.hosts.is_empty() {
            return;
        }
        let viable = self.viable_leader();
        if viable.is_some() && viable == self.leader {
            self.network.leaderless_since = None;
            return;
        }
        self.depose(world, 0, false);
        let since = *self.network.leaderless_since.get_or_insert(world.now);
        if let Some(next) = viable
            && world.now.since(since) >= Duration::from_millis(ELECTION_MS)
        {
            self.elect(world, next, 0, false);
        }
    }

    /// Returns the nodes that can reach the master that leads or soon will, directly or through a
    /// follower.
    pub(in crate::sim) fn nodes_in_contact(&self, world: &World) -> BTreeSet<u64> {
        let Some(master) = self.viable_leader() else {
            return BTreeSet::new();
        };
        let is_in_contact = |node: &u64| {
            let routes = (0..self.masters.len()).map(|via| Route {
                node: *node,
                master,
                via: Some(via),
            });
            world.is_running(*node) && routes.into_iter().any(|route| self.carries(route))
        };
        world.nodes.keys().copied().filter(is_in_contact).collect()
    }

    /// Returns true if a probe by the master that leads or soon will, or by a follower, reaches `node`.
    pub(in crate::sim) fn can_probe(&self, world: &World, node: u64) -> bool {
        let connects = |masters| self.probe(world, masters, node).1 == ProbeOutcome::Connected;
        (self.viable_leader()).is_some_and(|m| (0..self.masters.len()).any(|by| connects((m, by))))
    }
}
