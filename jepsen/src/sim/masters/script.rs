//! The masters' part of the script language (the stage's own is in `chainnode/src/sim/script.rs`).
//!
//! | command | what it does |
//! |---|---|
//! | `masters 3 REPLICAS` | three masters, of which 0 leads, make a cluster of the nodes that come |
//! | `lead M [late K]` | master M leads; the old one knows, and K of its commands under way are still committed |
//! | `usurp M [late K]` | the same, and the old one goes on believing that it leads |
//! | `deposed` | nobody leads: the majority is dead |
//! | `mcrash M`, `mstart M` | a master's process |
//! | `mcut N M`, `mheal N M`, `alone M`, `mheal` | who reaches whom; nobody reaches M; everybody reaches everybody |
//! | `mlag M`, `mgo M` | a master applies nothing; it goes on |
//! | `mode N normal\|deaf\|nack\|unwritable\|flapping` | how a node treats configs |
//! | `copy N` | a second process subscribes from a copy of the node's directory |
//! | `rollback masters` | the masters restart from directories as old as the last backup |
//! | `expect outside N`, `expect converged`, `expect no-copies` | no chain has N; the cluster is as desired; every copy has exited |
//! | `delay N MS`, `commits MS` | how long a message, or a commit, takes |
//! | `op add N`, `op remove N`, `op recover N` | what an operator asks for; the last one accepts the loss of what only others have |
//! | `op drain N`, `op undrain N`, `op rest` | no chain is to have N, or it may have its share again; places stay as they are |
//! | `op move F T`, `op order A,B,C` | a member gives its place to another node; the members stand in another order |
//! | `op settings good\|bad`, `op settings pause\|resume` | new settings begin their way through the cluster; it is paused, or goes on |
//! | `load N none\|usual` | whether anybody asks a node anything |
//! | `backup masters`, `restore masters`, `op thaw` | the masters' state is kept; new masters begin with it; they wait for nobody any more |
//! | `store down\|up\|empty\|garbage\|back` | the snapshot store |

use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::control::{PLACEMENT, removal_evidence};
use catena_master::state::rollout::RolloutStep;
use catena_master::state::{ChainStep, Change, Command, Controller, DesiredNodeState, Removal};
use catena_proto::ids::{NodeId, ShardId};

use super::agent::Mode;
use super::{Masters, duplicates, rollouts};

impl Masters {
    /// Plays a command of the masters; `None` if it is none.
    pub(in crate::sim) fn play(
        &mut self,
        world: &mut World,
        shard: ShardId,
        words: &[&str],
    ) -> Option<()> {
        match words {
            ["lead", m, rest @ ..] => self.elect(world, m, rest, true)?,
            ["usurp", m, rest @ ..] => self.elect(world, m, rest, false)?,
            ["deposed"] => self.depose(world, 0, false),
            ["mcrash", m] => {
                let m = self.index(m)?;
                if self.leader == Some(m) {
                    self.depose(world, 0, true);
                }
                self.end_term(m, world.now);
                self.masters[m].up = false;
            }
            ["mstart", m] => {
                let m = self.index(m)?;
                self.masters[m].up = true;
            }
            ["mcut", n, m] => {
                let pair = (n.parse().ok()?, self.index(m)?);
                self.cut.insert(pair);
            }
            ["mheal", n, m] => {
                let pair = (n.parse().ok()?, self.index(m)?);
                self.cut.remove(&pair);
            }
            ["mheal"] => self.cut.clear(),
            ["alone", m] => {
                let m = self.index(m)?;
                self.cut.extend(world.nodes.keys().map(|n| (*n, m)));
            }
            ["mlag", m] => {
                let m = self.index(m)?;
                self.masters[m].lags = true;
            }
            ["mgo", m] => {
                let m = self.index(m)?;
                self.masters[m].lags = false;
            }
            ["mode", n, mode] => {
                let n: u64 = n.parse().ok()?;
                let mode = match *mode {
                    "normal" => Mode::Normal,
                    "deaf" => Mode::Deaf,
                    "nack" => Mode::Nack,
                    "unwritable" => Mode::Unwritable,
                    "flapping" => Mode::Flapping,
                    _ => return None,
                };
                let agent = self.agents.get_mut(&n)?;
                agent.mode = mode;
                world.set_ignores_configs(n, mode == Mode::Deaf);
                if world.is_up(n) {
                    agent.put_in_force(n, world);
                }
            }
            ["delay", n, ms] => {
                let delay = Duration::from_millis(ms.parse().ok()?);
                self.links.delays.insert(n.parse().ok()?, delay);
            }
            ["commits", ms] => self.commit_takes = Duration::from_millis(ms.parse().ok()?),
            ["op", "remove", n] => self.operator_removes(world, shard, n.parse().ok()?),
            ["op", "add", n] => {
                let node = NodeId::new(n.parse().ok()?);
                self.ask(world, Change::WantMember { shard, node });
            }
            ["op", "recover", n] => {
                let node = NodeId::new(n.parse().ok()?);
                let change = Change::ReconfigureChain {
                    shard,
                    expected_epoch: world.chain_of(shard)?.epoch,
                    step: ChainStep::Recover { node },
                };
                self.ask(world, change);
            }
            ["op", "drain", n] => self.wish(world, n, DesiredNodeState::Drain)?,
            ["op", "undrain", n] => self.wish(world, n, DesiredNodeState::Return)?,
            ["op", "rest"] => {
                let name = PLACEMENT.to_owned();
                self.ask(world, Change::SwitchController { name, paused: true });
            }
            ["op", "move", from, to] => {
                let (from, to) = (from.parse().ok()?, to.parse().ok()?);
                let (from, to) = (NodeId::new(from), Some(NodeId::new(to)));
                self.ask(world, Change::MoveMember { shard, from, to });
            }
            ["op", "order", nodes] => {
                let nodes = nodes.split(',').map(|n| n.parse().map(NodeId::new));
                let order = nodes.collect::<Result<_, _>>().ok()?;
                self.ask(world, Change::OrderChain { shard, order });
            }
            ["op", "settings", what] => self.settings(world, what)?,
            ["op", "thaw"] => self.ask(world, Change::StopWaiting),
            ["load", n, load] => {
                let agent = self.agents.get_mut(&n.parse().ok()?)?;
                agent.load.idle = match *load {
                    "none" => true,
                    "usual" => false,
                    _ => return None,
                };
            }
            ["backup", "masters"] => self.back_up(),
            ["restore", "masters"] => self.restore(world),
            ["rollback", "masters"] => self.roll_back(world),
            ["copy", n] => {
                self.copies.insert(n.parse().ok()?);
            }
            ["expect", what @ ..] => self.expect(world, what)?,
            ["store", "down"] => self.store.down = true,
            ["store", "up"] => self.store.down = false,
            ["store", "empty"] => self.store.empty(),
            ["store", "garbage"] => self.store.fill_with_garbage(),
            ["store", "back"] => self.store.roll_back(),
            _ => return None,
        }
        Some(())
    }

    /// Checks a liveness condition that a directed schedule has waited for.
    fn expect(&self, world: &mut World, what: &[&str]) -> Option<()> {
        let (rule, violation) = match what {
            ["outside", n] => {
                let node = NodeId::new(n.parse().ok()?);
                let mut chains = self.truth.config()?.chains.values();
                let chain = chains.find(|chain| chain.position(node).is_some());
                let violation = chain.map(|c| format!("node {node} is in shard {}", c.shard));
                ("a stale member is removed, like a dead one", violation)
            }
            ["converged"] => ("the masters converge", self.lacks(world)),
            ["no-copies"] => {
                let running = self.copies.first();
                (
                    duplicates::RULE,
                    running.map(|n| format!("a copy of node {n} runs")),
                )
            }
            _ => return None,
        };
        if let Some(violation) = violation {
            world.oracle.report_violation(rule, violation);
        }
        Some(())
    }

    fn settings(&mut self, world: &mut World, what: &str) -> Option<()> {
        let version = || Some(self.truth.rollout()?.1.settings.version);
        let change = match what {
            "good" | "bad" => rollouts::begin(&self.truth, what == "bad"),
            "pause" | "resume" => match version() {
                Some(version) => Change::Rollout(RolloutStep::Pause {
                    version,
                    paused: what == "pause",
                }),
                None => return Some(()),
            },
            _ => return None,
        };
        self.ask(world, change);
        Some(())
    }

    fn wish(&mut self, world: &mut World, n: &str, wish: DesiredNodeState) -> Option<()> {
        let node = NodeId::new(n.parse().ok()?);
        let wish = Some(wish);
        self.ask(world, Change::WishNode { node, wish });
        Some(())
    }

    /// What `catena chain remove-member` makes of it, if the leader has the evidence that M2 wants.
    fn operator_removes(&mut self, world: &mut World, shard: ShardId, n: u64) {
        let node = NodeId::new(n);
        let Some(master) = self.leader.and_then(|m| self.masters.get(m)) else {
            return;
        };
        let Some((term, chain)) = master.term.as_ref().zip(
            master
                .state
                .config()
                .and_then(|config| config.chains.get(&shard)),
        ) else {
            return;
        };
        let seen = term.leader.observed();
        let Ok(evidence) = removal_evidence(&master.state, seen, shard, node, world.now) else {
            return;
        };
        let change = Change::ReconfigureChain {
            shard,
            expected_epoch: chain.epoch,
            step: ChainStep::Remove(vec![Removal { node, evidence }]),
        };
        self.ask(world, change);
    }

    fn ask(&mut self, world: &mut World, change: Change) {
        if let Some(leader) = self.leader {
            self.judge.note_known(world, leader, &change);
        }
        let command = Command {
            at: Self::wall(world.now),
            by: Controller::Operator,
            cause: "an operator wants it".to_owned(),
            change,
        };
        self.asked
            .push_back((world.now.plus(self.commit_takes), command));
    }

    fn index(&self, word: &str) -> Option<usize> {
        word.parse().ok().filter(|m| *m < self.masters.len())
    }

    /// A new leader: what the old one had under way is committed before anything of the new one, or lost.
    fn elect(&mut self, world: &mut World, m: &str, rest: &[&str], knows: bool) -> Option<()> {
        let m = self.index(m)?;
        let late = match rest {
            [] => 0,
            ["late", k] => k.parse().ok()?,
            _ => return None,
        };
        if self.leader == Some(m) || !self.masters[m].up {
            return Some(());
        }
        self.depose(world, late, knows);
        // Whoever was deposed before and is elected again has learnt of it.
        self.end_term(m, world.now);
        let master = &mut self.masters[m];
        master.lags = false;
        // Raft's barrier: it has applied everything of the terms before.
        for command in &self.log[master.applied..] {
            master.state.apply(command);
        }
        master.applied = self.log.len();
        master.begin(world.now, self.bug);
        self.leader = Some(m);
        Some(())
    }

    fn depose(&mut self, world: &mut World, late: usize, knows: bool) {
        let Some(old) = self.leader.take() else {
            return;
        };
        let proposing = self.masters[old]
            .term
            .as_ref()
            .map(|t| t.proposing.clone())
            .unwrap_or_default();
        for command in proposing.into_iter().take(late) {
            self.commit(world, command);
        }
        self.asked.clear();
        if knows {
            self.end_term(old, world.now);
        } else if let Some(term) = &mut self.masters[old].term {
            term.deposed = Some(world.now);
        }
    }
}
