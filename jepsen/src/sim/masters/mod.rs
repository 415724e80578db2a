//! The simulated control plane: one ordered command log, several masters that apply it, and the
//! production leader.
//!
//! Raft itself is not simulated, only its guarantees: one order of commands, at most one leader per
//! term, proposals that are either committed or lost when their leader fails, and deposed leaders
//! that have not noticed yet. Every decision must be made by production code: `MasterState`,
//! `Leader`, the nodes' `Acceptor` and the snapshot codec.
//!
//! | module | contents |
//! |---|---|
//! | `agent`, `agent_loop` | the node's side: config, subscription, reports |
//! | `link` | message queues between nodes and masters |
//! | `network` | failed connections, and the relays, probes and elections that follow |
//! | `leader` | one master: its state and its term |
//! | `duplicates` | second processes with the identity of a running node |
//! | `store` | the snapshot store |
//! | `invariants` | the invariants of the control plane |
//! | `rollouts` | settings rollouts and their invariants |
//! | `restore` | restore from a backup |
//! | `recovery` | the recovery that `catena why` suggests |
//! | `gates` | the verdict on a stop, and readiness |
//! | `script` | script commands |
//! | `queries` | the masters' state, for random runs and final checks |

mod agent;
mod agent_loop;
mod duplicates;
mod gates;
mod invariants;
mod leader;
mod link;
mod network;
mod queries;
mod recovery;
mod restore;
mod rollouts;
mod script;
mod store;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use catena_chainnode::sim::World;
use catena_master::control::Discrepancy;
use catena_master::state::{Applied, Change, Command, MasterState, WallMs};
use catena_proto::ids::ClusterId;
use catena_proto::time::Mono;

use self::agent::Agent;
use self::invariants::Invariants;
use self::leader::Master;
use self::link::Links;
pub(super) use self::network::ELECTION_MS;
use self::network::Network;
use self::store::Store;
use super::mutants::{AnyMutant, ControlMutant};

/// The interval between iterations of the masters and agents.
const ITERATION_INTERVAL: Duration = Duration::from_millis(25);
const CLUSTER: ClusterId = ClusterId::new(0xca7e);
/// The arbitrary start of the masters' wall clock, in Unix milliseconds.
const WALL_BEGIN_MS: u64 = 1_800_000_000_000;

/// All masters, the nodes' agents, and the links between them.
#[derive(Debug)]
pub(in crate::sim) struct Masters {
    /// Committed commands, in order.
    log: Vec<Command>,
    /// The state after applying the entire log.
    truth: MasterState,
    masters: Vec<Master>,
    /// The master whose proposals Raft would commit, if any.
    leader: Option<usize>,
    /// The replication factor.
    replicas: usize,
    /// The first key of every shard but the first.
    split_keys: Vec<Bytes>,
    agents: BTreeMap<u64, Agent>,
    links: Links,
    network: Network,
    /// The number of zones, which the nodes are in by turns; zero if they have no labels.
    pub(super) zones: u64,
    store: Store,
    invariants: Invariants,
    next_iteration: Mono,
    control_mutant: Option<ControlMutant>,
    /// The delay from a proposal to its commit.
    commit_delay: Duration,
    /// Operator commands in flight, each with its commit time.
    operator_commands: VecDeque<(Mono, Command)>,
    /// The masters' state at the last backup, if one was taken.
    backup: Option<MasterState>,
    /// True while the masters run on outdated copies of their data directories and have not
    /// detected that.
    is_rolled_back: bool,
    /// The nodes for which a second process runs from a copy of the data directory.
    duplicates: BTreeSet<u64>,
    /// The discrepancies in a leader's last round, which explain a cluster that does not converge.
    found: Vec<Discrepancy>,
}

impl Masters {
    /// Creates `count` masters without a cluster. The first one is the leader.
    pub(super) fn new(
        count: usize,
        replicas: usize,
        world: &World,
        any_mutant: Option<AnyMutant>,
    ) -> Self {
        let now = world.now;
        let mutant = any_mutant.and_then(AnyMutant::master);
        let mut masters: Vec<Master> = (0..count).map(|_| Master::new(mutant)).collect();
        if let Some(first) = masters.first_mut() {
            first.begin(now, any_mutant.and_then(AnyMutant::control));
        }
        Self {
            log: Vec::new(),
            truth: MasterState::with_mutant(mutant),
            masters,
            leader: (count > 0).then_some(0),
            replicas,
            split_keys: world.split_keys(),
            agents: BTreeMap::new(),
            links: Links::new(count),
            network: Network::default(),
            zones: 0,
            store: Store::default(),
            invariants: Invariants::default(),
            next_iteration: now,
            control_mutant: any_mutant.and_then(AnyMutant::control),
            commit_delay: Duration::ZERO,
            operator_commands: VecDeque::new(),
            backup: None,
            is_rolled_back: false,
            duplicates: BTreeSet::new(),
            found: Vec::new(),
        }
    }

    /// Returns the time of the next iteration.
    pub(super) const fn next_iteration(&self) -> Mono {
        self.next_iteration
    }

    /// Reacts to nodes that crashed or started, and runs an iteration if one is due.
    pub(super) fn settle(&mut self, world: &mut World) {
        self.sync_processes(world);
        if world.now >= self.next_iteration {
            self.iterate(world);
            self.next_iteration = world.now.plus(ITERATION_INTERVAL);
        }
    }

    fn iterate(&mut self, world: &mut World) {
        self.hold_election(world);
        self.run_agents(world);
        while self.leader.is_some()
            && self
                .operator_commands
                .front()
                .is_some_and(|(due, _)| *due <= world.now)
            && let Some((_, command)) = self.operator_commands.pop_front()
        {
            self.commit(world, command);
        }
        self.run_masters(world);
        self.invariants.check_node_configs(world, &self.agents);
    }

    /// Commits a command: applies it, checks the invariants, and appends it to the log.
    fn commit(&mut self, world: &mut World, command: Command) -> Applied {
        let before = self.truth.config().cloned();
        let was_frozen = self.is_frozen();
        let applied = self.truth.apply(&command);
        if self.is_frozen() && !was_frozen && !std::mem::take(&mut self.is_rolled_back) {
            let rule = "only rolled-back masters are behind a node";
            world.oracle.report_violation(rule, command.cause.clone());
        }
        self.invariants.check_commit(
            world,
            &self.agents,
            &self.truth,
            before.as_deref(),
            &command,
            &applied,
        );
        if let Change::SetMinCopies { min_copies, .. } = command.change
            && matches!(applied, Applied::Changed(_))
        {
            world.lower_promise(min_copies);
        }
        if let (Change::SetReplicas { .. }, Some(config)) = (&command.change, self.truth.config()) {
            world.lower_promise(config.floors.min_copies);
        }
        let done = match &applied {
            Applied::Changed(_) => "done".to_owned(),
            Applied::Kept => "kept".to_owned(),
            Applied::Refused(why) => format!("refused: {why}"),
        };
        world.log(&format!(
            "  masters: {:?} ({}): {done}",
            command.change, command.cause
        ));
        self.decide(world, before.as_deref().filter(|_| was_frozen));
        self.log.push(command);
        applied
    }

    fn wall(now: Mono) -> WallMs {
        WallMs(WALL_BEGIN_MS + now.as_millis())
    }
}
