//! One simulated master: its replicated state, and the Raft and network around the production leader.

use std::collections::VecDeque;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::leader::{Leader, Rejection, StepInput, SubscriptionId};
use catena_master::state::{Change, Command, Controller, MasterState, Mutant};
use catena_proto::config::{ConfigPosition, Settings};
use catena_proto::ids::NodeId;
use catena_proto::level::Level;
use catena_proto::report::NodeFrame;
use catena_proto::time::Mono;

use super::invariants::Proposed;
use super::link::{Down, Sender, Up};
use super::{CLUSTER, Masters, duplicates, rollouts};
use crate::sim::mutants::ControlMutant;

/// The whole state goes to the store at least this often.
const STORE_EVERY: Duration = Duration::from_secs(10);
/// A master that no majority answers stops to count itself as a leader after this.
const BELIEVES_FOR: Duration = Duration::from_millis(1_500);

/// One master.
#[derive(Debug)]
pub(super) struct Master {
    pub(super) up: bool,
    pub(super) state: MasterState,
    /// Entries of the log that it has applied.
    pub(super) applied: usize,
    /// It applies nothing until a step of the script says otherwise.
    pub(super) lags: bool,
    pub(super) term: Option<Term>,
}

impl Master {
    /// A master with nothing in its log.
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

/// What one term of leadership has.
#[derive(Debug)]
pub(super) struct Term {
    pub(super) leader: Leader,
    /// Proposed and not committed, in order.
    pub(super) proposing: VecDeque<Command>,
    proposed_at: Mono,
    /// Its own commands are committed up to here: a proposer hears of that by applying them.
    committed: usize,
    stored: ConfigPosition,
    stored_at: Option<Mono>,
    /// Raft has another leader since then, and this one does not know.
    pub(super) deposed: Option<Mono>,
}

impl Master {
    /// It leads from now on, with nothing seen yet.
    pub(super) fn begin(&mut self, now: Mono, bug: Option<ControlMutant>) {
        self.term = Some(Term {
            leader: Leader::new(now, bug.and_then(ControlMutant::leader)),
            proposing: VecDeque::new(),
            proposed_at: now,
            committed: 0,
            stored: ConfigPosition::default(),
            stored_at: None,
            deposed: None,
        });
    }
}

impl Masters {
    pub(super) fn masters_turn(&mut self, world: &mut World) {
        for m in 0..self.masters.len() {
            if !self.masters[m].up {
                continue;
            }
            self.catch_up_state(m);
            let over = self.masters[m]
                .term
                .as_ref()
                .and_then(|t| t.deposed)
                .is_some_and(|at| world.now.since(at) >= BELIEVES_FOR);
            if over {
                self.end_term(m, world.now);
            }
            let Some(mut term) = self.masters[m].term.take() else {
                continue;
            };
            self.hear_nodes(m, &mut term, world);
            self.commit_proposals(m, &mut term, world);
            self.subscribe_copies(&mut term.leader, world);
            self.lead(m, &mut term, world);
            self.write_snapshot(m, &mut term, world);
            self.masters[m].term = Some(term);
        }
    }

    /// Applies what is committed and not applied yet.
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

    /// It leads no more: its streams end.
    pub(super) fn end_term(&mut self, m: usize, now: Mono) {
        self.masters[m].term = None;
        for stream in self.links.of_master(m) {
            self.links.say_down(stream, now, Down::Closed);
        }
    }

    fn hear_nodes(&mut self, m: usize, term: &mut Term, world: &mut World) {
        let now = world.now;
        for id in self.links.of_master(m) {
            let Some(node) = self.links.get(id).map(|s| s.node) else {
                continue;
            };
            if self.cut.contains(&(node, m)) {
                continue;
            }
            let name = NodeId::new(node);
            while let Some((at, said)) = self.links.hear_up(id, now) {
                let subscription = SubscriptionId(id);
                let is_current = term.leader.is_current(name, subscription);
                if is_current || matches!(said, Up::Frame(NodeFrame::Open(_))) {
                    let lives = !matches!(said, Up::Closed);
                    self.judge.heard(now, (node, m), lives.then_some(at));
                }
                let links = &mut self.links;
                let sender = &mut Sender { links, now };
                match said {
                    Up::Frame(NodeFrame::Open(open)) => {
                        let Err(why) = term.leader.on_open(now, subscription, open, sender) else {
                            continue;
                        };
                        if matches!(why, Rejection::Duplicate { .. }) {
                            let what = format!("the only process of node {node} must exit: {why}");
                            world.oracle.report_violation(duplicates::RULE, what);
                        }
                        self.links.say_down(id, now, Down::Closed);
                    }
                    Up::Frame(frame) => term.leader.on_frame(now, subscription, name, frame),
                    Up::Closed => {
                        term.leader.on_closed(now, subscription, name, sender);
                        self.links.drop_stream(id);
                    }
                }
            }
        }
    }

    /// Only the true leader's proposals are committed, in order; a deposed one waits in vain.
    fn commit_proposals(&mut self, m: usize, term: &mut Term, world: &mut World) {
        if self.leader != Some(m) || world.now < term.proposed_at.plus(self.commit_takes) {
            return;
        }
        while let Some(command) = term.proposing.pop_front() {
            self.commit(world, command);
            term.committed = self.log.len();
            self.catch_up_state(m);
        }
    }

    /// Runs one turn of the leader, and judges what it proposes.
    fn lead(&mut self, m: usize, term: &mut Term, world: &mut World) {
        self.judge.reached(world, m, &self.agents, &self.cut);
        let now = world.now;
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
        let commands = term.leader.step(input, &mut Sender { links, now }).commands;
        for (_, seen) in term.leader.observed().nodes() {
            judge_history(world, state, seen.acked);
        }
        for command in &commands {
            rollouts::judge(world, state, command, &self.agents);
            let proposed = Proposed {
                master: m,
                state,
                command,
                agents: &self.agents,
                observed: term.leader.observed(),
            };
            self.judge.proposed(world, &proposed);
        }
        if !commands.is_empty() {
            term.proposed_at = now;
        }
        term.proposing.extend(commands);
    }

    /// At a fixed pace, and sooner when something is new.
    fn write_snapshot(&mut self, m: usize, term: &mut Term, world: &World) {
        let state = &self.masters[m].state;
        let Some(config) = state.config().filter(|_| state.frozen().is_none()) else {
            return;
        };
        let due = term
            .stored_at
            .is_none_or(|at| world.now.since(at) >= STORE_EVERY);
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

/// §4.1: whoever holds what the newest snapshot has, or more, is brought along with a delta.
fn judge_history(world: &mut World, state: &MasterState, held: ConfigPosition) {
    let (stored, newest) = (state.snapshot_position(), state.position());
    let is_covered = held.generation == newest.generation && held >= stored && held < newest;
    if is_covered && state.frozen().is_none() && state.items_since(held).is_none() {
        let what = format!("no way leads from {held:?} to {newest:?}, stored is {stored:?}");
        let rule = "the history reaches back to the newest snapshot (DESIGN §4.1)";
        world.oracle.report_violation(rule, what);
    }
}
