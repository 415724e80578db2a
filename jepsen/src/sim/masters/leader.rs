//! One simulated master: its replicated state, and the simulated Raft and network around the
//! production leader.

use std::collections::VecDeque;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::control::ProbeOutcome;
use catena_master::leader::{Leader, Rejection, StepInput, StepOutput, SubscriptionId};
use catena_master::state::{Change, Command, Controller, MasterState, Mutant};
use catena_proto::config::{ConfigPosition, Settings};
use catena_proto::ids::NodeId;
use catena_proto::level::Level;
use catena_proto::report::NodeFrame;
use catena_proto::time::Mono;

use super::invariants::Proposed;
use super::link::{Sender, ToMaster, ToNode};
use super::network::Route;
use super::{CLUSTER, Masters, duplicates, rollouts};
use crate::sim::mutants::ControlMutant;

/// The maximum interval between snapshots in the snapshot store.
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// A deposed leader steps down after this time without a quorum.
const STEP_DOWN_AFTER: Duration = Duration::from_millis(1_500);

/// A simulated master: its replicated state and, while it leads, its term.
#[derive(Debug)]
pub(super) struct Master {
    pub(super) up: bool,
    pub(super) state: MasterState,
    /// The number of log entries that this master has applied.
    pub(super) applied: usize,
    /// True while this master applies no log entries (script command `mlag`).
    pub(super) lags: bool,
    pub(super) term: Option<Term>,
}

impl Master {
    /// Creates a master with an empty log.
    pub(super) fn new(mutant: Option<Mutant>) -> Self {
        Self {
            up: true,
            state: MasterState::with_mutant(mutant),
            applied: 0,
            lags: false,
            term: None,
        }
    }
}

/// The state of one term of leadership.
#[derive(Debug)]
pub(super) struct Term {
    pub(super) leader: Leader,
    /// Commands that are proposed and not committed, in order.
    pub(super) proposing: VecDeque<Command>,
    proposed_at: Mono,
    /// The log length after this leader's last committed proposal. A proposer learns of a commit by
    /// applying it.
    committed: usize,
    stored: ConfigPosition,
    stored_at: Option<Mono>,
    /// The node whose push the rate limit refused in the last step.
    throttled: Option<u64>,
    /// The probes in flight, each with the time at which it ends.
    probes: Vec<(Mono, NodeId, ProbeOutcome)>,
    /// The time at which another master was elected without this one noticing.
    pub(super) deposed: Option<Mono>,
}

impl Master {
    /// Makes the master a leader that has observed nothing yet.
    pub(super) fn begin(&mut self, now: Mono, control_mutant: Option<ControlMutant>) {
        self.term = Some(Term {
            leader: Leader::new(now, control_mutant.and_then(ControlMutant::leader)),
            proposing: VecDeque::new(),
            proposed_at: now,
            committed: 0,
            stored: ConfigPosition::default(),
            stored_at: None,
            throttled: None,
            probes: Vec::new(),
            deposed: None,
        });
    }
}

impl Masters {
    pub(super) fn run_masters(&mut self, world: &mut World) {
        for m in 0..self.masters.len() {
            if !self.masters[m].up {
                continue;
            }
            self.catch_up_state(m);
            let over = self.masters[m]
                .term
                .as_ref()
                .and_then(|t| t.deposed)
                .is_some_and(|at| world.now.since(at) >= STEP_DOWN_AFTER);
            if over {
                self.end_term(m, world.now);
            }
            let Some(mut term) = self.masters[m].term.take() else {
                continue;
            };
            self.receive_from_nodes(m, &mut term, world);
            self.commit_proposals(m, &mut term, world);
            self.subscribe_duplicates(&mut term.leader, world);
            self.lead(m, &mut term, world);
            self.run_probes(m, &mut term, world);
            self.write_snapshot(m, &mut term, world);
            self.masters[m].term = Some(term);
        }
    }

    /// Applies the committed commands that master `m` has not applied yet.
    pub(super) fn catch_up_state(&mut self, m: usize) {
        let master = &mut self.masters[m];
        let deposed = master.term.as_ref().is_some_and(|t| t.deposed.is_some());
        if master.lags || deposed {
            return;
        }
        for command in &self.log[master.applied..] {
            master.state.apply(command);
        }
        master.applied = self.log.len();
    }

    /// Ends the leadership of master `m` and closes its streams.
    pub(super) fn end_term(&mut self, m: usize, now: Mono) {
        self.masters[m].term = None;
        for stream in self.links.of_master(m) {
            self.links.send_to_node(stream, now, ToNode::Closed);
        }
    }

    fn receive_from_nodes(&mut self, m: usize, term: &mut Term, world: &mut World) {
        let now = world.now;
        for id in self.links.of_master(m) {
            let route = self.links.get(id).map(|stream| stream.route);
            let Some(Route { node, .. }) = route.filter(|route| self.carries(*route)) else {
                continue;
            };
            let name = NodeId::new(node);
            while let Some((at, message)) = self.links.recv_at_master(id, now) {
                let subscription = SubscriptionId(id);
                let is_current = term.leader.is_current(name, subscription);
                if is_current || matches!(message, ToMaster::Frame(NodeFrame::Open(_))) {
                    let lives = !matches!(message, ToMaster::Closed);
                    self.invariants
                        .on_message(now, (node, m), lives.then_some(at));
                }
                let links = &mut self.links;
                let sender = &mut Sender { links, now };
                match message {
                    ToMaster::Frame(NodeFrame::Open(open)) => {
                        let Err(why) = term.leader.on_open(now, subscription, open, sender) else {
                            continue;
                        };
                        if matches!(why, Rejection::Duplicate { .. }) {
                            let what = format!(
                                "the only process of node {node} was rejected as a duplicate: {why}"
                            );
                            world.oracle.report_violation(duplicates::RULE, what);
                        }
                        self.links.send_to_node(id, now, ToNode::Closed);
                    }
                    ToMaster::Frame(frame) => term.leader.on_frame(now, subscription, name, frame),
                    ToMaster::Closed => {
                        term.leader.on_closed(now, subscription, name, sender);
                        self.links.drop_stream(id);
                    }
                }
            }
        }
    }

    /// Commits the current leader's proposals in order. A deposed leader's proposals never commit.
    fn commit_proposals(&mut self, m: usize, term: &mut Term, world: &mut World) {
        if self.leader != Some(m) || world.now < term.proposed_at.plus(self.commit_delay) {
            return;
        }
        while let Some(command) = term.proposing.pop_front() {
            self.commit(world, command);
            term.committed = self.log.len();
            self.catch_up_state(m);
        }
    }

    /// Runs one iteration of the leader and checks its proposals.
    fn lead(&mut self, m: usize, term: &mut Term, world: &mut World) {
        let now = world.now;
        for subscription in self.agents.values().filter_map(|agent| agent.subscribed) {
            let route = subscription.route;
            if route.master == m && self.carries(route) && world.is_running(route.node) {
                self.invariants.on_reached(now, (route.node, m));
            }
        }
        let state = &self.masters[m].state;
        let create = state.config().is_none().then(|| Change::CreateCluster {
            cluster: CLUSTER,
            split_keys: self.split_keys.clone(),
            replicas: self.replicas,
            nodes: 0,
            settings: Settings::default(),
        });
        let input = StepInput {
            state,
            now,
            wall: Self::wall(now),
            create: create.as_ref(),
            voters: &[],
            masters_level: Level::NEWEST,
            is_proposing: !term.proposing.is_empty() || self.masters[m].applied < term.committed,
        };
        let links = &mut self.links;
        let StepOutput {
            commands, found, ..
        } = term.leader.step(input, &mut Sender { links, now });
        let throttled = std::mem::replace(&mut term.throttled, self.links.throttled.take());
        if let Some((n, agent)) = throttled.and_then(|n| Some((n, self.agents.get(&n)?))) {
            let pushed = self.links.pushed.get(&n).copied().unwrap_or_default();
            let known = pushed.max(agent.config.position);
            self.invariants.check_waiting(world, n, known, &found);
        }
        self.found = found;
        for (_, seen) in term.leader.observed().nodes() {
            check_delta_history(world, state, seen.acked);
        }
        for command in &commands {
            rollouts::check_command(world, state, command, &self.agents);
            let proposed = Proposed {
                master: m,
                state,
                command,
                agents: &self.agents,
                observed: term.leader.observed(),
            };
            self.invariants.check_proposal(world, &proposed);
        }
        if !commands.is_empty() {
            term.proposed_at = now;
        }
        term.proposing.extend(commands);
    }

    /// Starts the probes that the leader has asked for, and passes it the outcomes of those that end.
    fn run_probes(&mut self, m: usize, term: &mut Term, world: &World) {
        for node in std::mem::take(&mut self.links.probed) {
            for by in 0..self.masters.len() {
                let (took, outcome) = self.probe(world, (m, by), node.get());
                term.probes.push((world.now.plus(took), node, outcome));
            }
        }
        for (_, node, outcome) in term.probes.extract_if(.., |(due, ..)| *due <= world.now) {
            term.leader.on_probe(world.now, node, outcome);
        }
    }

    /// Writes a snapshot periodically, and sooner when the config has changed.
    fn write_snapshot(&mut self, m: usize, term: &mut Term, world: &World) {
        let state = &self.masters[m].state;
        let Some(config) = state.config().filter(|_| state.frozen().is_none()) else {
            return;
        };
        let due = term
            .stored_at
            .is_none_or(|at| world.now.since(at) >= STORE_INTERVAL);
        if !due && config.position <= term.stored {
            return;
        }
        term.stored_at = Some(world.now);
        if self.store.write(config) && config.position > term.stored {
            term.stored = config.position;
            let command = Command {
                at: Self::wall(world.now),
                by: Controller::System,
                cause: "a snapshot was written".to_owned(),
                change: Change::SnapshotStored(config.position),
            };
            term.proposing.push_back(command);
        }
    }
}

/// Checks that a node at or after the newest snapshot can be updated with a delta.
fn check_delta_history(world: &mut World, state: &MasterState, held: ConfigPosition) {
    let (stored, newest) = (state.snapshot_position(), state.position());
    let is_covered = held.generation == newest.generation && held >= stored && held < newest;
    if is_covered && state.frozen().is_none() && state.items_since(held).is_none() {
        let what =
            format!("no delta from {held:?} to {newest:?}; the newest snapshot is at {stored:?}");
        let rule = "the delta history reaches back to the newest snapshot";
        world.oracle.report_violation(rule, what);
    }
}
