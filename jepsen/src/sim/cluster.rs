//! The script interpreter: a simulated cluster of nodes, clients and, optionally, masters.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use catena_chainnode::sim::{ScriptError, World, address, execute};
use catena_proto::ids::ShardId;

use super::clients::Clients;
use super::final_checks;
use super::goal::Goal;
use super::masters::Masters;
use super::mutants::{AnyMutant, ControlMutant};
use super::patterns::checks;
use crate::check::model::Model;
use crate::check::report::Verdict;
use crate::check::{Options, check_history};

/// The interval at which all messages are delivered during a `run` command.
const RUN_STEP: Duration = Duration::from_millis(10);

/// The simulated nodes, disks and network, the clients, and the masters once a script starts them.
#[derive(Debug)]
pub(super) struct Cluster {
    world: World,
    pub(super) masters: Option<Masters>,
    pub(super) clients: Clients,
    /// The replicas, as (shard, node), that are configured as learners in a run without masters. A
    /// replica stays in this set across restarts.
    pub(super) learners: BTreeSet<(ShardId, u64)>,
    any_mutant: Option<AnyMutant>,
}

impl Deref for Cluster {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Cluster {
    pub(super) fn new(any_mutant: Option<AnyMutant>) -> Self {
        Self {
            world: World::with_mutant(any_mutant.and_then(AnyMutant::replica)),
            masters: None,
            clients: Clients::new(any_mutant.and_then(AnyMutant::client)),
            learners: BTreeSet::new(),
            any_mutant,
        }
    }

    /// Executes one script command for the nodes, the masters or the clients. `end` heals all
    /// faults and runs the final checks.
    pub(super) fn execute(&mut self, line: &str) -> Result<(), ScriptError> {
        let Some((shard, words)) = address(&self.world, line) else {
            // The nodes' interpreter reports the syntax error.
            return execute(&mut self.world, line);
        };
        match words[..] {
            ["masters", count, replicas, ref zones @ ..] => {
                if let (Ok(count), Ok(replicas)) = (count.parse(), replicas.parse()) {
                    let mut masters = Masters::new(count, replicas, &self.world, self.any_mutant);
                    masters.zones = zones
                        .first()
                        .and_then(|word| word.parse().ok())
                        .unwrap_or(0);
                    self.masters.get_or_insert(masters);
                }
            }
            ["tick", ms] => self.advance(ms.parse().unwrap_or(0), false),
            ["run", ms] => self.advance(ms.parse().unwrap_or(0), true),
            ["end"] => final_checks::end(self),
            ["until", what, ms] if let Some(goal) = Goal::of(what) => {
                goal.wait(self, ms.parse().unwrap_or(0));
            }
            ["write", "everywhere"] => super::healing::write_everywhere(self)?,
            ["heals", n, ms] if let (Ok(n), Ok(ms)) = (n.parse(), ms.parse()) => {
                super::healing::wait(self, n, ms);
            }
            ["serves", ms] if let Ok(ms) = ms.parse() => checks::serves(self, ms)?,
            ["stop", n] if let Ok(n) = n.parse() => super::rolling::stop(self, n),
            ["settles"] => checks::settles(self)?,
            ["watcher", watcher, n] => {
                if let (Ok(watcher), Ok(n)) = (watcher.parse(), n.parse()) {
                    let watchers = &mut self.clients.watchers;
                    let connect = |world: &mut World| watchers.connect(world, watcher, n);
                    self.world.within(shard, connect);
                }
            }
            _ => {
                let world = &mut self.world;
                let of_clients = self.clients.play(world, &words);
                let masters = self.masters.as_mut().filter(|_| of_clients.is_none());
                let of_masters = masters.and_then(|masters| masters.play(world, shard, &words));
                if of_clients.or(of_masters).is_none() {
                    self.execute_on_nodes(line, shard, &words)?;
                }
            }
        }
        self.settle();
        Ok(())
    }

    /// Executes a command for the nodes. Records reads and writes in the history, and tracks which
    /// nodes are learners.
    fn execute_on_nodes(
        &mut self,
        line: &str,
        shard: ShardId,
        words: &[&str],
    ) -> Result<(), ScriptError> {
        if let ["at", _, what @ ..] = words {
            self.clients.record_direct_write(what);
        }
        execute(&mut self.world, line)?;
        let node = words.get(1).and_then(|n| n.parse::<u64>().ok());
        let response = std::mem::take(&mut self.world.answers).pop();
        let readers = &mut self.clients.readers;
        match (words, node) {
            (["admit", _, what, ..], Some(n))
                if self.world.shards_with_pending_read(n).contains(&shard) =>
            {
                readers.begin((shard, n), what, &mut self.clients.history);
            }
            (["read", _, what, ..], Some(n)) if response.is_some() => {
                readers.begin((shard, n), what, &mut self.clients.history);
                readers.end((shard, n), response.as_ref(), &mut self.clients.history);
            }
            (["answer", ..], Some(n)) => {
                readers.end((shard, n), response.as_ref(), &mut self.clients.history);
            }
            // A recovery ends all watches of its shard.
            (["recover", _, "lossy"], _) => self.clients.watchers.clear(),
            (["merged", ..], _) => self.learners.retain(|(of, _)| *of != shard),
            (["learn", _], Some(n)) => drop(self.learners.insert((shard, n))),
            (["learn", _, "off"], Some(n)) => drop(self.learners.remove(&(shard, n))),
            (["config", members, ..], _) => {
                for member in members.split(',').filter_map(|n| n.parse::<u64>().ok()) {
                    self.learners.remove(&(shard, member));
                }
            }
            (["restart", nodes, ..], _) if self.masters.is_none() => {
                let started = nodes.split(',').filter_map(|n| n.parse::<u64>().ok());
                let started: Vec<u64> = started.collect();
                for (shard, n) in &self.learners {
                    if started.contains(n) {
                        self.world.within(*shard, |world| world.learn(*n));
                    }
                }
            }
            _ => {}
        }
        self.clients.record_versions(response.as_ref());
        Ok(())
    }

    /// Advances time by `ms`, running masters, nodes and clients as their timers fire. With
    /// `deliver`, messages are delivered too.
    pub(super) fn advance(&mut self, ms: u64, deliver: bool) {
        let end = self.world.now.plus(Duration::from_millis(ms));
        while self.world.now < end {
            if deliver {
                let left = end.since(self.world.now).min(RUN_STEP);
                self.world.run(millis(left));
            } else {
                let turn = self.masters.as_ref().map(Masters::next_iteration);
                let next = [turn, self.clients.next_due(), Some(end)];
                let next = next.into_iter().flatten().min().unwrap_or(end);
                self.world.tick(millis(next.since(self.world.now)));
            }
            self.settle();
        }
    }

    fn settle(&mut self) {
        if let Some(masters) = &mut self.masters {
            masters.settle(&mut self.world);
        }
        self.clients.settle(&mut self.world);
        self.world.collect_violations();
    }

    /// Calls `query` with `shard` as the current shard.
    pub(super) fn at<T>(&mut self, shard: ShardId, query: impl FnOnce(&Self) -> T) -> T {
        let before = self.world.select_shard(shard);
        let result = query(self);
        self.world.select_shard(before);
        result
    }

    /// Returns `command` addressed to the current shard.
    pub(super) fn for_current_shard(&self, command: &str) -> String {
        match self.world.shards().len() {
            1 => command.to_owned(),
            _ => format!("s{} {command}", self.world.shard()),
        }
    }

    /// Returns the reason why the masters have not reached the desired state, if any.
    pub(super) fn divergence(&mut self) -> Option<String> {
        self.masters.as_ref()?.divergence(&mut self.world)
    }

    /// Checks the clients' history for linearizability, and reports a violation to the oracle.
    pub(super) fn check_history(&mut self) {
        let report = check_history(&self.clients.history, Model::Catena, &Options::default());
        let broken = match report {
            Ok(report) if report.verdict() == Verdict::Linearizable => return,
            Ok(report) => report.to_text(),
            Err(error) => error.to_string(),
        };
        self.world
            .oracle
            .report_violation("linearizability per key", broken);
    }

    /// Returns true if the run's mutant lets a tail be appended while another is still joining,
    /// which disables M1 and the safeguard in S1.
    pub(super) fn appends_while_joining(&self) -> bool {
        self.any_mutant == Some(AnyMutant::Control(ControlMutant::AppendWhileJoining))
    }

    /// Returns the membership rule (M1 to M5) that the script itself has violated, unless the
    /// mutant intends that. After such a violation, a broken invariant is no evidence against the
    /// code under test.
    pub(super) fn invalid_step(&self) -> Option<&'static str> {
        let is_intended =
            |rule: &&str| self.appends_while_joining() && rule.starts_with("M1: no member");
        self.world.invalid_step().filter(|rule| !is_intended(rule))
    }
}

/// Rounds up to whole milliseconds, at least one.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000))
        .unwrap_or(u64::MAX)
        .max(1)
}
