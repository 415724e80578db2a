//! The script commands for the control plane. `catena_chainnode` defines those for nodes.
//!
//! | command | effect |
//! |---|---|
//! | `masters 3 REPLICAS [ZONES]` | starts three masters, with 0 as leader; they create a cluster of the nodes |
//! | `lead M [late K]` | M is elected; the old leader steps down, and K of its proposals still commit |
//! | `usurp M [late K]` | the same, but the old leader does not notice |
//! | `deposed` | there is no leader, as if a majority were down |
//! | `mcrash M`, `mstart M` | crashes or starts a master |
//! | `mcut N M`, `mheal N M` | partitions node N from master M, or heals that |
//! | `alone M`, `mheal` | partitions M from all nodes and relays; heals all partitions of masters |
//! | `hosts 1,2,3` | the masters run on the hosts of these nodes, and hold their own elections |
//! | `block A->B node\|master`, `unblock …` | host A, or `*` for all, cannot dial this port of host B |
//! | `mlag M`, `mgo M` | a master stops or resumes applying commands |
//! | `mode N normal\|deaf\|nack\|unwritable\|flapping` | sets how a node handles configs |
//! | `copy N` | a second process subscribes from a copy of the node's directory |
//! | `delay N MS`, `commits MS` | sets the delay of a node's messages, or of a commit |
//! | `pushes MS` | limits the leader to one push in that time |
//! | `load N none\|usual` | sets whether a node gets requests |
//! | `store down\|up\|empty\|garbage\|back` | changes the snapshot store |
//! | `backup masters`, `restore masters` | takes a backup; starts new masters from it |
//! | `rollback masters` | the masters restart from directories as old as the last backup |
//! | `op thaw` | restored masters stop waiting for reports |
//! | `op add N`, `op remove N` | an operator adds or removes a member |
//! | `op recover N` | an operator recovers the chain from N, accepting the loss of what N lacks |
//! | `op recover suggested` | the same from the node that `catena why` names, which must lack no acknowledged write |
//! | `op min-copies N [here]` | an operator sets the floor of all chains, or of the shard's |
//! | `op replicas N`, `expect replicas N` | an operator sets the number of replicas; checks that number |
//! | `op permit N` | an operator takes the permit to stop N, if it may stop |
//! | `op drain N`, `op undrain N`, `op rest`, `op wake` | drains or undrains a node; pauses or resumes placement |
//! | `op move F T`, `op order A,B,C` | replaces member F with node T; reorders the members |
//! | `op split KEY` | an operator splits the shard |
//! | `op merge`, `op withdraw` | an operator asks to merge the shard into its left neighbor; takes that back |
//! | `op settings good\|bad\|pause\|resume` | starts, pauses or resumes a settings rollout |
//! | `expect outside N`, `expect inside N` | checks that no chain has N, or that the shard's chain has |
//! | `expect epoch N EPOCH` | checks that the config of node N has the chain in this or a later epoch |
//! | `expect may-stop N`, `expect ready N` | checks that N may stop; that it is ready after a restart |
//! | `expect converged`, `expect no-duplicates` | checks the desired state; that all duplicates exited |

use std::time::Duration;

use catena_chainnode::StartPhase;
use catena_chainnode::sim::World;
use catena_master::control::{PLACEMENT, check_split, removal_evidence};
use catena_master::state::rollout::RolloutStep;
use catena_master::state::{ChainStep, Change, Command, Controller, DesiredNodeState, Removal};
use catena_proto::ids::{NodeId, ShardId};

use super::agent::Mode;
use super::{Masters, duplicates, gates, rollouts};

impl Masters {
    /// Executes a control plane command. Returns `None` if `words` is not one.
    pub(in crate::sim) fn play(
        &mut self,
        world: &mut World,
        shard: ShardId,
        words: &[&str],
    ) -> Option<()> {
        match words {
            ["lead", m, rest @ ..] => self.elect(world, self.index(m)?, late(rest)?, true),
            ["usurp", m, rest @ ..] => self.elect(world, self.index(m)?, late(rest)?, false),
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
            [verb @ ("mcut" | "mheal"), n, m] => {
                let (n, m) = (n.parse().ok()?, self.index(m)?);
                self.network.set_partitioned(n, m, *verb == "mcut");
            }
            ["mheal"] => self.network.heal(),
            ["alone", m] => {
                let m = self.index(m)?;
                for n in world.nodes.keys() {
                    self.network.set_partitioned(*n, m, true);
                }
                let others = (0..self.masters.len()).filter(|other| *other != m);
                (self.network.master_to_master).extend(others.map(|other| (m, other)));
            }
            ["hosts", nodes] => {
                let hosts = nodes.split(',').map(|n| n.parse().ok());
                let hosts = hosts.collect::<Option<Vec<u64>>>();
                self.network.hosts = hosts.filter(|hosts| hosts.len() == self.masters.len())?;
            }
            ["block", link, port] => self.block(world, (link, port), true)?,
            ["unblock", link, port] => self.block(world, (link, port), false)?,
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
                    "deaf" => Mode::Unresponsive,
                    "nack" => Mode::Nack,
                    "unwritable" => Mode::Unwritable,
                    "flapping" => Mode::Flapping,
                    _ => return None,
                };
                let agent = self.agents.get_mut(&n)?;
                agent.mode = mode;
                world.set_ignores_configs(n, mode == Mode::Unresponsive);
                if world.is_up(n) {
                    agent.apply_config(n, world);
                }
            }
            ["delay", n, ms] => {
                let delay = Duration::from_millis(ms.parse().ok()?);
                self.links.delays.insert(n.parse().ok()?, delay);
            }
            ["pushes", ms] => self.links.push_interval = Duration::from_millis(ms.parse().ok()?),
            ["commits", ms] => self.commit_delay = Duration::from_millis(ms.parse().ok()?),
            ["op", "remove", n] => self.operator_removes(world, shard, n.parse().ok()?),
            ["op", "add", n] => {
                let node = NodeId::new(n.parse().ok()?);
                self.submit(world, Change::WantMember { shard, node });
            }
            ["op", "min-copies", copies, scope @ ..] if matches!(scope, [] | ["here"]) => {
                let (shard, min_copies) = (scope.first().map(|_| shard), copies.parse().ok()?);
                self.submit(world, Change::SetMinCopies { shard, min_copies });
            }
            ["op", "replicas", replicas] => {
                let replicas = replicas.parse().ok()?;
                self.submit(world, Change::SetReplicas { replicas });
            }
            ["op", "permit", n] => self.take_stop_permit(world, n.parse().ok()?),
            ["op", "recover", "suggested"] => self.recover_as_suggested(world, shard),
            ["op", "recover", n] => {
                let node = NodeId::new(n.parse().ok()?);
                let change = Change::ReconfigureChain {
                    shard,
                    expected_epoch: world.chain_of(shard)?.epoch,
                    step: ChainStep::Recover {
                        node,
                        version_target: Self::version_target(world.now),
                    },
                };
                self.submit(world, change);
            }
            ["op", "drain", n] => self.set_desired_state(world, n, DesiredNodeState::Drain)?,
            ["op", "undrain", n] => self.set_desired_state(world, n, DesiredNodeState::Return)?,
            ["op", switch @ ("rest" | "wake")] => {
                let (name, paused) = (PLACEMENT.to_owned(), *switch == "rest");
                self.submit(world, Change::SwitchController { name, paused });
            }
            ["op", "move", from, to] => {
                let (from, to) = (from.parse().ok()?, to.parse().ok()?);
                let (from, to) = (NodeId::new(from), Some(NodeId::new(to)));
                self.submit(world, Change::MoveMember { shard, from, to });
            }
            ["op", "order", nodes] => {
                let nodes = nodes.split(',').map(|n| n.parse().map(NodeId::new));
                let order = nodes.collect::<Result<_, _>>().ok()?;
                self.submit(world, Change::OrderChain { shard, order });
            }
            ["op", "split", key] => self.operator_splits(world, shard, key),
            ["op", "merge"] => {
                let left = world.within(shard, |world| Some(world.left_neighbor()?.shard));
                if let Some(left) = left {
                    self.submit(world, Change::MergeShards { left, right: shard });
                }
            }
            ["op", "withdraw"] => self.submit(world, Change::WithdrawMerge { shard }),
            ["op", "settings", what] => self.settings(world, what)?,
            ["op", "thaw"] => self.submit(world, Change::StopWaiting),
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
                self.duplicates.insert(n.parse().ok()?);
            }
            ["expect", what @ ..] => self.expect(world, shard, what)?,
            ["store", "down"] => self.store.down = true,
            ["store", "up"] => self.store.down = false,
            ["store", "empty"] => self.store.empty(),
            ["store", "garbage"] => self.store.fill_with_garbage(),
            ["store", "back"] => self.store.roll_back(),
            _ => return None,
        }
        Some(())
    }

    /// Executes an `expect` command: reports a violation unless the named condition holds now.
    fn expect(&self, world: &mut World, shard: ShardId, what: &[&str]) -> Option<()> {
        let (rule, violation) = match what {
            ["outside", n] => {
                let node = NodeId::new(n.parse().ok()?);
                let mut chains = self.truth.config()?.chains.values();
                let chain = chains.find(|chain| chain.position(node).is_some());
                let violation = chain.map(|c| format!("node {node} is in shard {}", c.shard));
                ("a stale member is removed, like a dead one", violation)
            }
            ["inside", n] => {
                let node = NodeId::new(n.parse().ok()?);
                let position = self.truth.config()?.chains.get(&shard)?.position(node);
                let violation = position.is_none().then(|| format!("node {node} has left"));
                ("a removal waits for the members that stay", violation)
            }
            ["epoch", n, epoch] => {
                let chain = self.agents.get(&n.parse().ok()?)?.config.chains.get(&shard);
                let held = chain.map_or(0, |chain| chain.epoch.get());
                let is_behind = held < epoch.parse::<u64>().ok()?;
                let violation = is_behind.then(|| format!("node {n} has epoch {held}"));
                ("a throttled node gets its push in its turn", violation)
            }
            ["replicas", replicas] => {
                let held = self.replicas();
                let violation =
                    (held != replicas.parse::<usize>().ok()?).then(|| format!("it is {held}"));
                ("the number of replicas survives a restore", violation)
            }
            ["may-stop", n] => (gates::RULE, self.stop_obstacle(world, n.parse().ok()?)),
            ["ready", n] => (
                gates::RULE,
                self.unready(world, n.parse().ok()?, StartPhase::Restarted),
            ),
            ["converged"] => ("the masters converge", self.divergence(world)),
            ["no-copies"] => {
                let running = self.duplicates.first();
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
        self.submit(world, change);
        Some(())
    }

    fn set_desired_state(
        &mut self,
        world: &mut World,
        n: &str,
        desired: DesiredNodeState,
    ) -> Option<()> {
        let node = NodeId::new(n.parse().ok()?);
        let desired = Some(desired);
        self.submit(
            world,
            Change::WishNode {
                node,
                wish: desired,
            },
        );
        Some(())
    }

    /// Removes a member as `catena chain remove-member` does, if the leader has the evidence for
    /// M2.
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
        self.submit(world, change);
    }

    /// Splits a shard as `catena chain split` does, if the leader finds its members ready (P1).
    fn operator_splits(&mut self, world: &mut World, shard: ShardId, key: &str) {
        let Some(master) = self.leader.and_then(|m| self.masters.get(m)) else {
            return;
        };
        let chain = master
            .state
            .config()
            .and_then(|config| config.chains.get(&shard));
        let Some((term, chain)) = master.term.as_ref().zip(chain) else {
            return;
        };
        let seen = term.leader.observed();
        if check_split(&master.state, seen, shard, world.now).is_ok() {
            let (epoch, key) = (chain.epoch, key.to_owned().into());
            self.submit(world, Change::SplitShard { shard, epoch, key });
        }
    }

    pub(super) fn submit(&mut self, world: &mut World, change: Change) {
        if let Some(leader) = self.leader {
            self.invariants
                .record_known_complete(world, leader, &change);
        }
        let command = Self::operator_command(world, change);
        self.operator_commands
            .push_back((world.now.plus(self.commit_delay), command));
    }

    pub(super) fn operator_command(world: &World, change: Change) -> Command {
        Command {
            at: Self::wall(world.now),
            by: Controller::Operator,
            cause: "requested by an operator".to_owned(),
            change,
        }
    }

    fn index(&self, word: &str) -> Option<usize> {
        word.parse().ok().filter(|m| *m < self.masters.len())
    }

    /// Elects a new leader. The old leader's proposals are committed before the new one's, or lost.
    pub(super) fn elect(&mut self, world: &mut World, m: usize, late: usize, knows: bool) {
        if self.leader == Some(m) || !self.masters[m].up {
            return;
        }
        self.depose(world, late, knows);
        // A deposed leader that is elected again has learned that its old term is over.
        self.end_term(m, world.now);
        let master = &mut self.masters[m];
        master.lags = false;
        // Raft's barrier: a new leader has applied all entries of earlier terms.
        for command in &self.log[master.applied..] {
            master.state.apply(command);
        }
        master.applied = self.log.len();
        master.begin(world.now, self.control_mutant);
        self.leader = Some(m);
    }

    pub(super) fn depose(&mut self, world: &mut World, late: usize, knows: bool) {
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
        self.operator_commands.clear();
        if knows {
            self.end_term(old, world.now);
        } else if let Some(term) = &mut self.masters[old].term {
            term.deposed = Some(world.now);
        }
    }
}

/// Parses the number of the old leader's proposals that still commit.
fn late(words: &[&str]) -> Option<usize> {
    match words {
        [] => Some(0),
        ["late", count] => count.parse().ok(),
        _ => None,
    }
}
