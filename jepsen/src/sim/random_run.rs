//! One run: safety under faults, then everything is healed and liveness is checked.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::cluster::Cluster;
use super::config_source::Configs;
use super::dice::Dice;
use super::disk_faults::Chances;
use super::failure::Failure;
use super::fault_kinds::{Fault, Faults};
use super::faults::{self, Rates};
use super::master_faults;
use super::mutants::Planted;
use super::trace::Trace;
use super::workload::Workload;

/// A change counts as half done for this many steps.
const HURRY_STEPS: u64 = 120;
/// A watcher turns to another node once in so many steps: often enough to be caught by every kind of change.
const WATCHER_TURNS_IN: u64 = 25;
/// Watchers of each shard.
const WATCHERS: u64 = 2;
/// Longest that a message is under way, apart from what else holds it up.
const DELAY_MS_MAX: u64 = 3_000;

/// Who decides about the chain in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Company {
    /// A scripted source of configs that likes bad moments.
    Alone,
    /// Three masters with the production state and loop.
    Masters,
}

/// What a run is made of, besides its seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// Steps before everything is healed.
    pub steps: u64,
    /// Who decides about the chain; `None` leaves it to the seed.
    pub company: Option<Company>,
    /// The kinds of faults that the seed may choose from.
    pub faults: Faults,
    /// A bug that is planted.
    pub mutant: Option<Planted>,
}

impl Setup {
    /// All faults, no bug, and masters as the seed wants.
    #[must_use]
    pub fn new(steps: u64) -> Self {
        Self {
            steps,
            company: None,
            faults: Faults::default(),
            mutant: None,
        }
    }

    /// The command that runs a seed again, exactly.
    #[must_use]
    pub fn command(&self, seed: u64) -> String {
        let company = match self.company {
            None => "",
            Some(Company::Alone) => " --no-masters",
            Some(Company::Masters) => " --masters",
        };
        let mutant = self.mutant.map(|mutant| format!(" --mutant {mutant}"));
        format!(
            "catena jepsen sim --seeds {seed}..{} --steps {}{company}{}{}",
            seed + 1,
            self.steps,
            self.faults.argument(),
            mutant.unwrap_or_default()
        )
    }
}

/// What a run did; equal for equal seeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Simulated time, in milliseconds.
    pub simulated_ms: u64,
    /// Nodes in it.
    pub nodes: u64,
    /// Shards, each with a chain of its own over these nodes.
    pub shards: u64,
    /// Records that were committed.
    pub committed: u64,
    /// Operations in the clients' history.
    pub operations: u64,
    /// Epochs that were made.
    pub epochs: u64,
    /// Faults by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// A digest of everything that was done and said.
    pub digest: u32,
    /// The whole run.
    pub trace: Trace,
}

struct Sim {
    world: Cluster,
    trace: Trace,
    workload: Workload,
    configs: Configs,
    dice: Dice,
    /// For watchers, who change nothing: with or without them a seed does the same.
    watchers: Dice,
    rates: Rates,
    /// The kinds that this run has.
    faults: Faults,
    injected: BTreeMap<Fault, u64>,
    /// Wires that deliver nothing before that moment.
    slow: BTreeMap<(u64, u64), Mono>,
    hurry: u64,
    company: Company,
    /// The epochs that were seen last, of all chains together.
    epochs: u64,
    digest: crc32fast::Hasher,
}

/// What a run broke, before it is told.
#[derive(Debug)]
struct Broken {
    rule: String,
    what: String,
}

/// Runs one seed.
///
/// # Errors
/// [`Failure`]: a rule was broken, the chain did not come back, replicas differ, or the history is not linearizable.
pub fn simulate(seed: u64, setup: &Setup) -> Result<Outcome, Box<Failure>> {
    let mut sim = Sim::new(seed, setup);
    // A replica that finds its own invariants broken panics: that is a finding like any other.
    let run = catch_unwind(AssertUnwindSafe(|| sim.run(setup.steps)));
    let broken = match run {
        Ok(Ok(())) => return Ok(sim.outcome()),
        Ok(Err(broken)) => broken,
        Err(panic) => Broken {
            rule: super::trace::PANIC.to_owned(),
            what: text_of(panic.as_ref()),
        },
    };
    let Broken { rule, what } = broken;
    Err(Box::new(Failure {
        seed,
        setup: setup.clone(),
        rule,
        what,
        trace: sim.trace,
    }))
}

/// Plays a seed up to its first broken rule, and tells every command, message and event.
#[must_use]
pub fn trace(seed: u64, setup: &Setup) -> String {
    let (lines, end) = match simulate(seed, setup) {
        Ok(outcome) => (outcome.trace, "every rule held".to_owned()),
        Err(failure) => (failure.trace, format!("{}: {}", failure.rule, failure.what)),
    };
    format!("{}{end}\n", lines.told(setup.mutant))
}

fn text_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

impl Sim {
    fn new(seed: u64, setup: &Setup) -> Self {
        let mut dice = Dice::new(seed);
        let mut world = Cluster::new(setup.mutant);
        world.quiet = true;
        let drawn = [Company::Alone, Company::Masters][dice.index(2)];
        let company = setup.company.unwrap_or(drawn);
        let faults = faults::draw(&setup.faults, &mut dice);
        let (configs, workload) = (Configs::new(&mut dice), Workload::draw(&mut dice));
        let mut rates = Rates::draw(&mut dice);
        if company == Company::Masters {
            rates = rates.with_masters(&mut dice);
        }
        Self {
            world,
            trace: Trace::default(),
            workload,
            configs,
            dice,
            watchers: Dice::new(!seed),
            rates,
            faults,
            injected: BTreeMap::new(),
            slow: BTreeMap::new(),
            hurry: 0,
            company,
            epochs: 0,
            digest: crc32fast::Hasher::new(),
        }
    }

    fn run(&mut self, steps: u64) -> Result<(), Broken> {
        let beginning = match self.company {
            Company::Alone => faults::beginning(&self.faults, &mut self.dice),
            Company::Masters => master_faults::beginning(&self.faults, &mut self.dice),
        };
        for command in beginning {
            self.play(command)?;
        }
        let clients = Workload::beginning(&mut self.dice);
        self.play(clients)?;
        for _ in 0..steps {
            self.step()?;
            self.watch()?;
        }
        self.play("end".to_owned())
    }

    /// Now and then a watcher turns to another node, whatever that is doing.
    fn watch(&mut self) -> Result<(), Broken> {
        let dice = &mut self.watchers;
        if !dice.one_in(WATCHER_TURNS_IN) {
            return Ok(());
        }
        let nodes: Vec<u64> = self.world.nodes.keys().copied().collect();
        let node = dice.pick(&nodes).unwrap_or(1);
        let shard = dice.pick(&self.world.shards()).unwrap_or(ShardId::new(1));
        let turn = format!("watcher {} {node}", 1 + dice.below(WATCHERS));
        let turn = self.world.at(shard, |world| world.here(&turn));
        self.play(turn)
    }

    /// Plays a command; an error is the first broken rule.
    fn play(&mut self, command: String) -> Result<(), Broken> {
        self.trace.play(&mut self.world, command);
        self.digest.update(self.world.take_transcript().as_bytes());
        let broken = |rule: &str, what: &str| {
            Err(Broken {
                rule: rule.to_owned(),
                what: what.to_owned(),
            })
        };
        if let Some(foul) = self.world.invalid_step() {
            return broken("the simulation itself", foul);
        }
        match self.world.oracle.violation() {
            Some(violation) => broken(violation.rule, &violation.what),
            None => Ok(()),
        }
    }

    /// The same for something that goes wrong, which is counted.
    fn hurt(&mut self, kind: Fault, commands: Vec<String>) -> Result<(), Broken> {
        *self.injected.entry(kind).or_insert(0) += 1;
        commands.into_iter().try_for_each(|c| self.play(c))
    }

    fn step(&mut self) -> Result<(), Broken> {
        self.hurry = self.hurry.saturating_sub(1);
        if self.company == Company::Masters {
            let epochs = self.world.config_count();
            if std::mem::replace(&mut self.epochs, epochs) != epochs {
                self.hurry = 1 + self.dice.below(HURRY_STEPS);
            }
        }
        let rates = if self.hurry > 0 {
            self.rates.hurried()
        } else {
            self.rates
        };
        let nodes: Vec<u64> = self.world.nodes.keys().copied().collect();
        let n = self.dice.pick(&nodes).unwrap_or(1);
        let shards = self.world.shards();
        let shard = self.dice.pick(&shards).unwrap_or(ShardId::new(1));
        match rates.choose(&mut self.dice) {
            Choice::Deliver => self.deliver(),
            Choice::Sync => self.sync(n),
            Choice::Apply => {
                let lazy = if self.dice.one_in(3) { "" } else { " lazy" };
                self.play(format!("apply {n}{lazy}"))
            }
            Choice::Tick => {
                let ms = rates.tick_ms(&mut self.dice);
                self.play(format!("tick {ms}"))
            }
            Choice::Write => {
                let write = self.workload.write(&self.world, &mut self.dice);
                write.map_or(Ok(()), |command| self.play(command))
            }
            Choice::Read => {
                let (workload, dice) = (&self.workload, &mut self.dice);
                let reads = self.world.at(shard, |world| workload.read(n, world, dice));
                reads.into_iter().try_for_each(|c| self.play(c))
            }
            Choice::Calm => {
                let most = match self.company {
                    Company::Alone => 400,
                    Company::Masters => 3_000,
                };
                let ms = 10 + self.dice.below(most);
                self.play(format!("run {ms}"))
            }
            Choice::Change => self.change(shard),
            Choice::Fault => self.fault(shard),
            Choice::Mend => self.mend(),
            Choice::Trim => self.trim(shard, n),
            Choice::Setting => {
                let (kind, command) = faults::setting(n, &mut self.dice);
                match self.faults.has(kind) {
                    true => self.hurt(kind, vec![command]),
                    false => Ok(()),
                }
            }
        }
    }

    fn deliver(&mut self) -> Result<(), Broken> {
        let now = self.world.now;
        self.slow.retain(|_, until| *until > now);
        let mut wires = self.world.busy_links();
        wires.retain(|wire| !self.slow.contains_key(wire));
        let Some((from, to)) = self.dice.pick(&wires) else {
            return Ok(());
        };
        let how_many = match self.dice.below(6) {
            0..=2 => String::new(),
            3 => " 2".to_owned(),
            4 => format!(" {}", 3 + self.dice.below(4)),
            _ => " all".to_owned(),
        };
        self.play(format!("deliver {from}->{to}{how_many}"))
    }

    fn sync(&mut self, n: u64) -> Result<(), Broken> {
        if self.world.is_held(n) {
            return self.play(format!("release {n}"));
        }
        if self.world.unsynced(n) == 0 {
            return Ok(());
        }
        self.play(format!("persist {n}"))
    }

    fn change(&mut self, shard: ShardId) -> Result<(), Broken> {
        if self.company == Company::Masters {
            let (faults, dice) = (&self.faults, &mut self.dice);
            return match self
                .world
                .at(shard, |world| master_faults::act(world, faults, dice))
            {
                Some((Some(kind), command)) => self.hurt(kind, vec![command]),
                Some((None, command)) => self.play(command),
                None => Ok(()),
            };
        }
        let before = self.world.config_count();
        for _ in 0..=self.dice.below(3) {
            let (configs, faults, dice) = (&self.configs, &self.faults, &mut self.dice);
            let change = |world: &Cluster| configs.act(world, faults, dice);
            let change = self.world.at(shard, change);
            if let Some((kind, command)) = change {
                self.hurt(kind, vec![command])?;
            }
        }
        if self.world.config_count() != before {
            self.hurry = 1 + self.dice.below(HURRY_STEPS);
        }
        Ok(())
    }

    fn fault(&mut self, shard: ShardId) -> Result<(), Broken> {
        if self.dice.one_in(12)
            && self.faults.has(Fault::Delay)
            && let Some(wire) = self.dice.pick(&self.world.busy_links())
        {
            let delay = Duration::from_millis(self.dice.below(DELAY_MS_MAX));
            self.slow.insert(wire, self.world.now.plus(delay));
            return self.hurt(Fault::Delay, Vec::new());
        }
        let chances = Chances::of(&mut self.world);
        let (faults, dice) = (&self.faults, &mut self.dice);
        let fault = |world: &Cluster| faults::inject(world, &chances, faults, dice);
        match self.world.at(shard, fault) {
            Some((kind, commands)) => self.hurt(kind, commands),
            None => Ok(()),
        }
    }

    fn mend(&mut self) -> Result<(), Broken> {
        let chances = Chances::of(&mut self.world);
        match faults::mend(&self.world, &chances, &self.faults, &mut self.dice) {
            Some((Some(kind), command)) => self.hurt(kind, vec![command]),
            Some((None, command)) => self.play(command),
            None => Ok(()),
        }
    }

    fn trim(&mut self, shard: ShardId, n: u64) -> Result<(), Broken> {
        if self.faults.has(Fault::OldDisk) && self.world.masters.is_none() && self.dice.one_in(2) {
            return self.play(format!("backup {n}"));
        }
        let trim = self.world.at(shard, |world| {
            if world.is_catching_up() {
                return None;
            }
            let node = world.nodes.get(&n)?;
            let floor = node.replica.as_ref()?.log_floor();
            let floor = floor.min(node.disk.durable());
            (floor > Seq::ZERO).then(|| world.here(&format!("trim {n} {floor}")))
        });
        match trim.filter(|_| self.faults.has(Fault::Trims)) {
            Some(trim) => self.hurt(Fault::Trims, vec![trim]),
            None => Ok(()),
        }
    }

    fn outcome(mut self) -> Outcome {
        let mut digest = self.digest;
        digest.update(self.trace.to_script().as_bytes());
        let shards = self.world.shards();
        let last = |world: &Cluster| world.oracle.committed().last().map(|(seq, _)| seq.get());
        let committed = shards.iter().filter_map(|s| self.world.at(*s, last)).sum();
        Outcome {
            simulated_ms: self.world.now.as_millis(),
            nodes: self.world.nodes.len() as u64,
            shards: shards.len() as u64,
            committed,
            operations: self.world.clients.history.operations().len() as u64,
            epochs: self.world.config_count(),
            faults: self.injected,
            digest: digest.finalize(),
            trace: self.trace,
        }
    }
}

/// What a step of a run can be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Deliver,
    Sync,
    Apply,
    Tick,
    Write,
    Read,
    Calm,
    Change,
    Fault,
    Mend,
    Trim,
    Setting,
}
