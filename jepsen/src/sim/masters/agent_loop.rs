//! One iteration of every node's control plane loop: process starts and exits, heartbeats,
//! subscriptions, pushes and reports.

use std::time::Duration;

use catena_chainnode::control::acceptor::Response;
use catena_chainnode::sim::World;
use catena_proto::config::ConfigPosition;
use catena_proto::report::{MasterFrame, NodeFrame};
use catena_proto::time::Mono;

use super::agent::{Agent, Mode, Subscription};
use super::link::{ToMaster, ToNode};
use super::network::Route;
use super::{CLUSTER, Masters};
use crate::sim::mutants::ControlMutant;

/// A node disconnects from a master that is silent for this long.
const MASTER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// After this silence, a node moves to another master that leads; after the second if it has lost a
/// peer.
const SEARCH_AFTER: Duration = Duration::from_millis(1_500);
const URGENT_SEARCH_AFTER: Duration = Duration::from_millis(500);
/// The time after which a node with a relayed subscription returns to the leader, if it can.
const DIRECT_RETRY: Duration = Duration::from_secs(5);
/// The delay between attempts to connect to a master.
const RECONNECT_DELAY: Duration = Duration::from_millis(150);
/// The interval at which a node without a master polls the snapshot store.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

impl Masters {
    /// Closes the streams of processes that have exited, and starts the agents of new processes.
    pub(super) fn sync_processes(&mut self, world: &mut World) {
        let nodes: Vec<u64> = world.nodes.keys().copied().collect();
        for n in nodes {
            let (Some(disk), Some(inc)) = (world.disk_of(n), world.incarnation_of(n)) else {
                continue;
            };
            let mutant = self.control_mutant.and_then(ControlMutant::acceptor);
            let agent = self
                .agents
                .entry(n)
                .or_insert_with(|| Agent::new(disk, mutant));
            let up = world.is_up(n);
            if agent.running && (!up || agent.incarnation != inc) {
                agent.running = false;
                if let Some(subscribed) = agent.subscribed.take() {
                    self.links
                        .send_to_master(subscribed.stream, world.now, ToMaster::Closed);
                }
                for (other, agent) in &mut self.agents {
                    // Peers that can reach the host see the connection reset immediately.
                    if !world.is_partitioned(n, *other) {
                        agent.on_link_broken(n);
                    }
                }
            }
            if let Some(agent) = self.agents.get_mut(&n).filter(|a| up && !a.running) {
                agent.start(n, world, disk, inc);
                self.boot(n, world);
            }
        }
    }

    /// Loads a config from the snapshot store if the node has none.
    fn boot(&mut self, n: u64, world: &mut World) {
        let new = |a: &Agent| a.config.position == ConfigPosition::default();
        let found = self
            .agents
            .get(&n)
            .filter(|a| new(a))
            .and_then(|a| self.store.newest(CLUSTER, a.config.position));
        if let (Some(agent), Some(found)) = (self.agents.get_mut(&n), found) {
            agent.accept(n, world, &found);
        }
    }

    pub(super) fn run_agents(&mut self, world: &mut World) {
        let nodes: Vec<u64> = self.agents.keys().copied().collect();
        let running: Vec<u64> = nodes
            .iter()
            .copied()
            .filter(|n| world.is_running(*n))
            .collect();
        for n in &running {
            let reach = |o: &&u64| **o != *n && !world.is_partitioned(**o, *n);
            let with_lost = |peer: &u64| Some((*peer, self.agents.get(peer)?.lost.clone()));
            let reachable = running.iter().filter(reach).filter_map(with_lost).collect();
            if let Some(agent) = self.agents.get_mut(n) {
                agent.heartbeat(world.now, reachable);
            }
        }
        for n in running {
            self.receive_frames(n, world);
            self.find_other_leader(n, world.now);
            self.subscribe(n, world);
            self.report(n, world);
            self.read_store(n, world);
        }
    }

    fn receive_frames(&mut self, n: u64, world: &mut World) {
        let now = world.now;
        while let Some(subscribed) = self.agents.get(&n).and_then(|a| a.subscribed) {
            let reachable = self.carries(subscribed.route);
            let silent = now.since(subscribed.last_received) >= MASTER_SILENCE_MAX;
            let message = if reachable {
                self.links.recv_at_node(subscribed.stream, now)
            } else {
                None
            };
            let Some(agent) = self.agents.get_mut(&n) else {
                return;
            };
            let Some(message) = message else {
                if silent {
                    self.disconnect(n, now);
                }
                return;
            };
            agent.master_contact = now;
            if let Some(subscribed) = &mut agent.subscribed {
                subscribed.last_received = now;
                subscribed.is_queried |= matches!(message, ToNode::Frame(MasterFrame::Tell(_)));
                subscribed.is_queried &= !matches!(message, ToNode::Frame(MasterFrame::Push(_)));
                let clock = world.clock(n);
                if let Some(testimony) = world
                    .testimonies
                    .get_mut(&n)
                    .filter(|_| subscribed.is_queried)
                {
                    testimony.renew(clock);
                }
            }
            match message {
                ToNode::Frame(MasterFrame::Alive) => {}
                ToNode::Frame(MasterFrame::Delete(deletions)) => {
                    Agent::delete(n, world, &deletions)
                }
                ToNode::Closed => {
                    agent.subscribed = None;
                    agent.cursor += 1;
                    agent.retry_at = now.plus(RECONNECT_DELAY);
                    self.links.drop_stream(subscribed.stream);
                }
                ToNode::Frame(MasterFrame::Tell(beyond)) => {
                    let clock = world.clock(n);
                    let testimony = world.testimonies.entry(n).or_default();
                    testimony.engage(clock, beyond);
                    let frame = ToMaster::Frame(NodeFrame::Held(Box::new(
                        agent.newest_config_known(n, world),
                    )));
                    self.links.send_to_master(subscribed.stream, now, frame);
                }
                ToNode::Frame(MasterFrame::ReadSnapshot(_)) => {
                    self.disconnect(n, now);
                    self.catch_up(n, subscribed.route.master, world);
                }
                ToNode::Frame(MasterFrame::Push(delta)) => {
                    match agent.accept_delta(n, world, &delta) {
                        Response::Outcome(outcome) => {
                            let outcome = ToMaster::Frame(NodeFrame::Outcome(outcome));
                            self.links.send_to_master(subscribed.stream, now, outcome);
                            if agent.mode == Mode::Flapping {
                                self.disconnect(n, now);
                            }
                        }
                        Response::Resubscribe(_) | Response::Leave(_) => self.disconnect(n, now),
                    }
                }
            }
        }
    }

    /// Fetches a full config: from the snapshot store, or else from the master.
    fn catch_up(&mut self, n: u64, master: usize, world: &mut World) {
        let held = self.agents.get(&n).map(|a| a.config.position);
        let stored = held.and_then(|held| self.store.newest(CLUSTER, held));
        let fetched = self
            .masters
            .get(master)
            .filter(|m| m.state.frozen().is_none())
            .and_then(|m| m.state.config())
            .map(|c| (**c).clone());
        let Some(agent) = self.agents.get_mut(&n) else {
            return;
        };
        for found in stored.into_iter().chain(fetched) {
            if agent.accept(n, world, &found) {
                return;
            }
        }
    }

    fn disconnect(&mut self, n: u64, now: Mono) {
        let Some(agent) = self.agents.get_mut(&n) else {
            return;
        };
        if let Some(subscribed) = agent.subscribed.take() {
            self.links
                .send_to_master(subscribed.stream, now, ToMaster::Closed);
        }
        agent.retry_at = now.plus(RECONNECT_DELAY);
    }

    /// Returns the route on which node `n` would subscribe at `master` now. It asks for a relay only
    /// after it has tried the leader for some time.
    fn usable_route(&self, n: u64, master: usize, now: Mono) -> Option<Route> {
        let silence = now.since(self.agents.get(&n)?.master_contact);
        (self.route(n, master)).filter(|route| route.via.is_none() || silence >= SEARCH_AFTER)
    }

    /// Leaves a silent master for another route to a leader, and a relay for the leader itself.
    fn find_other_leader(&mut self, n: u64, now: Mono) {
        let Some((agent, subscribed)) = self.agents.get(&n).and_then(|a| Some((a, a.subscribed?)))
        else {
            return;
        };
        let has_lost_peer = agent
            .found_broken
            .values()
            .any(|at| now.since(*at) < URGENT_SEARCH_AFTER);
        let limit = if has_lost_peer {
            URGENT_SEARCH_AFTER
        } else {
            SEARCH_AFTER
        };
        let is_silent = now.since(subscribed.last_received) >= limit;
        let tries_direct =
            subscribed.route.via.is_some() && now.since(subscribed.opened_at) >= DIRECT_RETRY;
        if !is_silent && !tries_direct {
            return;
        }
        let mut routes = (0..self.masters.len()).filter_map(|m| self.usable_route(n, m, now));
        let is_better =
            |route: &Route| *route != subscribed.route && (is_silent || route.via.is_none());
        if let Some(Route { master: leader, .. }) = routes.find(is_better) {
            self.disconnect(n, now);
            if let Some(agent) = self.agents.get_mut(&n) {
                (agent.cursor, agent.retry_at) = (leader, now);
            }
        }
    }

    fn subscribe(&mut self, n: u64, world: &World) {
        let (now, count) = (world.now, self.masters.len());
        let Some(agent) = self.agents.get(&n) else {
            return;
        };
        if agent.subscribed.is_some() || now < agent.retry_at || count == 0 {
            return;
        }
        let route = self.usable_route(n, agent.cursor % count, now);
        let stream = route.map(|route| (self.links.open(route), route));
        let Some(agent) = self.agents.get_mut(&n) else {
            return;
        };
        let Some((stream, route)) = stream else {
            agent.cursor += 1;
            agent.retry_at = now.plus(RECONNECT_DELAY);
            return;
        };
        agent.subscribed = Some(Subscription {
            stream,
            route,
            opened_at: now,
            last_received: now,
            is_queried: false,
        });
        agent.force_report();
        self.links.send_to_master(
            stream,
            now,
            ToMaster::Frame(NodeFrame::Open(agent.open(n, self.zones))),
        );
    }

    fn report(&mut self, n: u64, world: &World) {
        let Some(agent) = self.agents.get_mut(&n) else {
            return;
        };
        // Build the report even without a subscription: it records the link state against which
        // exclusions are checked.
        let report = agent.report(n, world);
        if let (Some(report), Some(subscribed)) = (report, agent.subscribed) {
            self.links.send_to_master(
                subscribed.stream,
                world.now,
                ToMaster::Frame(NodeFrame::Report(Box::new(report))),
            );
        }
    }

    /// Polls the snapshot store, the only source of new configs while no master is connected.
    fn read_store(&mut self, n: u64, world: &mut World) {
        let Some(agent) = self.agents.get_mut(&n) else {
            return;
        };
        if agent.subscribed.is_some() || world.now < agent.store_at {
            return;
        }
        agent.store_at = world.now.plus(STORE_INTERVAL);
        // Unfiltered, so that the acceptor's own checks are tested.
        let (newest, held) = (self.store.any(None), agent.config.position);
        for found in newest.into_iter().chain(self.store.newest(CLUSTER, held)) {
            agent.accept(n, world, &found);
        }
    }
}
