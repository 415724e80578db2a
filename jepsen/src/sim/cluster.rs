//! The stage with clients, and with or without masters beside it: what a script is played on.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use catena_chainnode::replica::Input;
use catena_chainnode::sim::{ScriptError, World, address, execute};
use catena_proto::ids::ShardId;

use super::clients::Clients;
use super::final_checks;
use super::goal::Goal;
use super::masters::Masters;
use super::mutants::{AnyMutant, ControlMutant};
use crate::check::model::Model;
use crate::check::report::Verdict;
use crate::check::{Options, check_history};

/// Everything is delivered this often while a script says `run`.
const RUN_STEP: Duration = Duration::from_millis(10);

/// Replicas, disks, wires and clients; and masters, once a script has started them.
#[derive(Debug)]
pub(super) struct Cluster {
    world: World,
    pub(super) masters: Option<Masters>,
    pub(super) clients: Clients,
    /// Without masters: nodes whose config says that they follow. A restart does not change that.
    pub(super) learners: BTreeSet<(ShardId, u64)>,
    planted: Option<AnyMutant>,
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
    pub(super) fn new(planted: Option<AnyMutant>) -> Self {
        Self {
            world: World::with_mutant(planted.and_then(AnyMutant::replica)),
            masters: None,
            clients: Clients::new(planted.and_then(AnyMutant::client)),
            learners: BTreeSet::new(),
            planted,
        }
    }

    /// Plays one command, of the stage, of the masters or of clients; `end` heals everything and checks what must hold then.
    pub(super) fn execute(&mut self, line: &str) -> Result<(), ScriptError> {
        let Some((shard, words)) = address(&self.world, line) else {
            // The stage says what is wrong with it.
            return execute(&mut self.world, line);
        };
        match words[..] {
            ["masters", count, replicas] => {
                if let (Ok(count), Ok(replicas)) = (count.parse(), replicas.parse()) {
                    let masters = Masters::new(count, replicas, &self.world, self.planted);
                    self.masters.get_or_insert(masters);
                }
            }
            ["tick", ms] => self.pass(ms.parse().unwrap_or(0), false),
            ["run", ms] => self.pass(ms.parse().unwrap_or(0), true),
            ["end"] => final_checks::end(self),
            ["until", what, ms] if let Some(goal) = Goal::of(what) => {
                goal.wait(self, ms.parse().unwrap_or(0));
            }
            ["watcher", watcher, n] => {
                if let (Ok(watcher), Ok(n)) = (watcher.parse(), n.parse()) {
                    let watchers = &mut self.clients.watchers;
                    let ask = |world: &mut World| watchers.ask(world, watcher, n);
                    self.world.within(shard, ask);
                }
            }
            _ => {
                let world = &mut self.world;
                let of_clients = self.clients.play(world, &words);
                let masters = self.masters.as_mut().filter(|_| of_clients.is_none());
                let of_masters = masters.and_then(|masters| masters.play(world, shard, &words));
                if of_clients.or(of_masters).is_none() {
                    self.on_stage(line, shard, &words)?;
                }
            }
        }
        self.settle();
        Ok(())
    }

    /// A command of the stage itself; reads are written into the history, and what a node's config says is remembered.
    fn on_stage(&mut self, line: &str, shard: ShardId, words: &[&str]) -> Result<(), ScriptError> {
        if let ["at", _, what @ ..] = words {
            self.clients.note_write(what);
        }
        execute(&mut self.world, line)?;
        let node = words.get(1).and_then(|n| n.parse::<u64>().ok());
        let answer = std::mem::take(&mut self.world.answers).pop();
        let readers = &mut self.clients.readers;
        match (words, node) {
            (["admit", _, what, ..], Some(n))
                if self.world.shards_with_pending_read(n).contains(&shard) =>
            {
                readers.begin((shard, n), what, &mut self.clients.history);
            }
            (["read", _, what, ..], Some(n)) if answer.is_some() => {
                readers.begin((shard, n), what, &mut self.clients.history);
                readers.end((shard, n), answer.as_ref(), &mut self.clients.history);
            }
            (["answer", ..], Some(n)) => {
                readers.end((shard, n), answer.as_ref(), &mut self.clients.history);
            }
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
                        let follows = Input::Learn(true);
                        self.world.within(*shard, |world| world.step(*n, follows));
                    }
                }
            }
            _ => {}
        }
        self.clients.note_versions(answer.as_ref());
        Ok(())
    }

    /// Time passes; masters, nodes and clients take their turns in between. With `deliver` everything arrives as well.
    pub(super) fn pass(&mut self, ms: u64, deliver: bool) {
        let end = self.world.now.plus(Duration::from_millis(ms));
        while self.world.now < end {
            if deliver {
                let left = end.since(self.world.now).min(RUN_STEP);
                self.world.run(millis(left));
            } else {
                let turn = self.masters.as_ref().map(Masters::next_turn);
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

    /// Asks something while the stage looks at a shard.
    pub(super) fn at<T>(&mut self, shard: ShardId, ask: impl FnOnce(&Self) -> T) -> T {
        let before = self.world.select_shard(shard);
        let answer = ask(self);
        self.world.select_shard(before);
        answer
    }

    /// A command for the shard that the stage looks at.
    pub(super) fn here(&self, command: &str) -> String {
        match self.world.shards().len() {
            1 => command.to_owned(),
            _ => format!("s{} {command}", self.world.shard()),
        }
    }

    /// Why the masters' cluster is not as it is wanted yet.
    pub(super) fn lacks(&mut self) -> Option<String> {
        self.masters.as_ref()?.lacks(&mut self.world)
    }

    /// What clients were told has to be explained by one order of their operations.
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

    /// M1 is left out on purpose, with what would make up for it.
    pub(super) fn joins_at_once(&self) -> bool {
        self.planted == Some(AnyMutant::Control(ControlMutant::AppendWhileJoining))
    }

    /// What the script did against rules M, if anything that was not meant: then a broken rule proves nothing.
    pub(super) fn foul(&self) -> Option<&'static str> {
        let meant = |foul: &&str| self.joins_at_once() && foul.starts_with("M1: nobody");
        self.world.invalid_step().filter(|foul| !meant(foul))
    }
}

/// Whole milliseconds, at least one.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000))
        .unwrap_or(u64::MAX)
        .max(1)
}
