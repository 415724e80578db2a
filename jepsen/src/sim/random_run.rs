//! One run: safety under faults, then everything is healed and liveness is checked.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::rng::Rng;
use catena_proto::time::Mono;

use super::cluster::Cluster;
use super::config_source::Configs;
use super::disk_faults::Chances;
use super::failure::Failure;
use super::fault_kinds::{Fault, Faults};
use super::faults::{self, Rates};
use super::master_faults;
use super::mutants::AnyMutant;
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
pub enum ConfigSource {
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
    pub company: Option<ConfigSource>,
    /// The kinds of faults that the seed may choose from.
    pub faults: Faults,
    /// A bug that is planted.
    pub mutant: Option<AnyMutant>,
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
            Some(ConfigSource::Alone) => " --no-masters",
            Some(ConfigSource::Masters) => " --masters",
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
    rng: Rng,
    /// For watchers, who change nothing: with or without them a seed does the same.
    watchers: Rng,
    rates: Rates,
    /// The kinds that this run has.
    faults: Faults,
    injected: BTreeMap<Fault, u64>,
    /// Wires that deliver nothing before that moment.
    slow: BTreeMap<(u64, u64), Mono>,
    hurry: u64,
    company: ConfigSource,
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
        let mut rng = Rng::new(seed);
        let mut world = Cluster::new(setup.mutant);
        world.quiet = true;
        let drawn = [ConfigSource::Alone, ConfigSource::Masters][rng.index(2)];
        let company = setup.company.unwrap_or(drawn);
        let faults = faults::draw(&setup.faults, &mut rng);
        let (configs, workload) = (Configs::new(&mut rng), Workload::draw(&mut rng));
        let mut rates = Rates::draw(&mut rng);
        if company == ConfigSource::Masters {
            rates = rates.with_masters(&mut rng);
        }
        Self {
            world,
            trace: Trace::default(),
            workload,
            configs,
            rng,
            watchers: Rng::new(!seed),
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
            ConfigSource::Alone => faults::beginning(&self.faults, &mut self.rng),
            ConfigSource::Masters => master_faults::beginning(&self.faults, &mut self.rng),
        };
        for command in beginning {
            self.play(command)?;
        }
        let clients = Workload::beginning(&mut self.rng);
        self.play(clients)?;
        for _ in 0..steps {
            self.step()?;
            self.watch()?;
        }
        self.play("end".to_owned())
    }

    /// Now and then a watcher turns to another node, whatever that is doing.
    fn watch(&mut self) -> Result<(), Broken> {
        let rng = &mut self.watchers;
        if !rng.one_in(WATCHER_TURNS_IN) {
            return Ok(());
        }
        let nodes: Vec<u64> = self.world.nodes.keys().copied().collect();
        let node = rng.pick(&nodes).unwrap_or(1);
        let shard = rng.pick(&self.world.shards()).unwrap_or(ShardId::new(1));
        let turn = format!("watcher {} {node}", 1 + rng.below(WATCHERS));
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
        if self.company == ConfigSource::Masters {
            let epochs = self.world.config_count();
            if std::mem::replace(&mut self.epochs, epochs) != epochs {
                self.hurry = 1 + self.rng.below(HURRY_STEPS);
            }
        }
        let rates = if self.hurry > 0 {
            self.rates.hurried()
        } else {
            self.rates
        };
        let nodes: Vec<u64> = self.world.nodes.keys().copied().collect();
        let n = self.rng.pick(&nodes).unwrap_or(1);
        let shards = self.world.shards();
        let shard = self.rng.pick(&shards).unwrap_or(ShardId::new(1));
        match rates.choose(&mut self.rng) {
            Choice::Deliver => self.deliver(),
            Choice::Sync => self.sync(n),
            Choice::Apply => {
                let lazy = if self.rng.one_in(3) { "" } else { " lazy" };
                self.play(format!("apply {n}{lazy}"))
            }
            Choice::Tick => {
                let ms = rates.tick_ms(&mut self.rng);
                self.play(format!("tick {ms}"))
            }
            Choice::Write => {
                let write = self.workload.write(&self.world, &mut self.rng);
                write.map_or(Ok(()), |command| self.play(command))
            }
            Choice::Read => {
                let (workload, rng) = (&self.workload, &mut self.rng);
                let reads = self.world.at(shard, |world| workload.read(n, world, rng));
                reads.into_iter().try_for_each(|c| self.play(c))
            }
            Choice::Calm => {
                let most = match self.company {
                    ConfigSource::Alone => 400,
                    ConfigSource::Masters => 3_000,
                };
                let ms = 10 + self.rng.below(most);
                self.play(format!("run {ms}"))
            }
            Choice::Change => self.change(shard),
            Choice::Fault => self.fault(shard),
            Choice::Mend => self.mend(),
            Choice::Trim => self.trim(shard, n),
            Choice::Setting => {
                let (kind, command) = faults::setting(n, &mut self.rng);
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
        let Some((from, to)) = self.rng.pick(&wires) else {
            return Ok(());
        };
        let how_many = match self.rng.below(6) {
            0..=2 => String::new(),
            3 => " 2".to_owned(),
            4 => format!(" {}", 3 + self.rng.below(4)),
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
        if self.company == ConfigSource::Masters {
            let (faults, rng) = (&self.faults, &mut self.rng);
            return match self
                .world
                .at(shard, |world| master_faults::act(world, faults, rng))
            {
                Some((Some(kind), command)) => self.hurt(kind, vec![command]),
                Some((None, command)) => self.play(command),
                None => Ok(()),
            };
        }
        let before = self.world.config_count();
        for _ in 0..=self.rng.below(3) {
            let (configs, faults, rng) = (&self.configs, &self.faults, &mut self.rng);
            let change = |world: &Cluster| configs.act(world, faults, rng);
            let change = self.world.at(shard, change);
            if let Some((kind, command)) = change {
                self.hurt(kind, vec![command])?;
            }
        }
        if self.world.config_count() != before {
            self.hurry = 1 + self.rng.below(HURRY_STEPS);
        }
        Ok(())
    }

    fn fault(&mut self, shard: ShardId) -> Result<(), Broken> {
        if self.rng.one_in(12)
            && self.faults.has(Fault::Delay)
            && let Some(wire) = self.rng.pick(&self.world.busy_links())
        {
            let delay = Duration::from_millis(self.rng.below(DELAY_MS_MAX));
            self.slow.insert(wire, self.world.now.plus(delay));
            return self.hurt(Fault::Delay, Vec::new());
        }
        let chances = Chances::of(&mut self.world);
        let (faults, rng) = (&self.faults, &mut self.rng);
        let fault = |world: &Cluster| faults::inject(world, &chances, faults, rng);
        match self.world.at(shard, fault) {
            Some((kind, commands)) => self.hurt(kind, commands),
            None => Ok(()),
        }
    }

    fn mend(&mut self) -> Result<(), Broken> {
        let chances = Chances::of(&mut self.world);
        match faults::mend(&self.world, &chances, &self.faults, &mut self.rng) {
            Some((Some(kind), command)) => self.hurt(kind, vec![command]),
            Some((None, command)) => self.play(command),
            None => Ok(()),
        }
    }

    fn trim(&mut self, shard: ShardId, n: u64) -> Result<(), Broken> {
        if self.faults.has(Fault::OldDisk) && self.world.masters.is_none() && self.rng.one_in(2) {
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
