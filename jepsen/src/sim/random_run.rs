//! One seeded run: checks safety under random faults, then heals them and checks liveness.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::rng::Rng;
use catena_proto::time::Mono;

use super::cluster::Cluster;
use super::config_source::ScriptedConfigs;
use super::failure::Failure;
use super::faults::disaster::{Disaster, Stage};
use super::faults::disks::DiskFaultTargets;
use super::faults::floors::FloorSetter;
use super::faults::intruder::Intruder;
use super::faults::kinds::{Fault, Faults};
use super::faults::masters as master_faults;
use super::faults::merger::Merger;
use super::faults::replicas::ReplicasSetter;
use super::faults::slowdowns::Slowdown;
use super::faults::splitter::Splitter;
use super::faults::{self, Rates};
use super::loader::Loader;
use super::setup::{ConfigSource, Outcome, Setup};
use super::trace::Trace;
use super::transactor::Transactor;
use super::workload::Workload;
use super::{healing, lost_disk, patterns, rolling};

/// The maximum number of steps for which a reconfiguration counts as in progress.
const CHANGE_STEPS_MAX: u64 = 120;
/// A watcher moves to another node once in this many steps: often enough to coincide with every
/// kind of change.
const WATCHER_MOVES_ONE_IN: u64 = 25;
/// The number of watchers per shard.
const WATCHERS: u64 = 2;
/// The maximum delay that [`Fault::Delay`] adds to a message.
const DELAY_MS_MAX: u64 = 3_000;

struct Sim {
    world: Cluster,
    trace: Trace,
    workload: Workload,
    configs: ScriptedConfigs,
    rng: Rng,
    /// A separate generator for watchers, so that they do not affect the rest of the run.
    watchers: Rng,
    intruder: Option<Intruder>,
    loader: Option<Loader>,
    splitter: Option<Splitter>,
    merger: Option<Merger>,
    transactor: Option<Transactor>,
    slowdowns: Vec<Slowdown>,
    floor_setter: Option<FloorSetter>,
    replicas_setter: Option<ReplicasSetter>,
    disaster: Option<Disaster>,
    rates: Rates,
    /// The fault kinds drawn for this run.
    faults: Faults,
    injected: BTreeMap<Fault, u64>,
    /// Delayed links, each with the time until which it delivers nothing.
    slow: BTreeMap<(u64, u64), Mono>,
    change_steps_left: u64,
    config_source: ConfigSource,
    /// The number of epochs of all chains at the previous step.
    epochs: u64,
    digest: crc32fast::Hasher,
}

/// A violated rule and its details.
#[derive(Debug)]
struct RuleViolation {
    rule: String,
    what: String,
}

/// Runs the simulation for one seed, and returns its statistics.
///
/// # Errors
/// Returns a [`Failure`] if an invariant is violated, a chain does not recover, replicas differ, or
/// the history is not linearizable.
pub fn simulate(seed: u64, setup: &Setup) -> Result<Outcome, Box<Failure>> {
    let is_only = |kind| setup.faults == Faults::only([kind]);
    if is_only(Fault::LostDisk) {
        return simulate_each_moment(seed, setup, lost_disk::play);
    }
    if is_only(Fault::Rolling) {
        return simulate_each_moment(seed, setup, rolling::play);
    }
    let played = play_once(seed, setup, |sim| {
        if is_only(Fault::Patterns) {
            sim.inject_fault(Fault::Patterns, patterns::script(seed))
        } else {
            sim.run(seed, setup.steps)
        }
    });
    played.map(|(outcome, ())| outcome)
}

/// Runs a case of an enumeration once for each of its moments. The outcome has the sums of these runs,
/// and the script of the last.
fn simulate_each_moment(
    seed: u64,
    setup: &Setup,
    case: fn(&mut Sim, u64, u64) -> Result<bool, RuleViolation>,
) -> Result<Outcome, Box<Failure>> {
    let play = |moment| play_once(seed, setup, |sim| case(sim, seed, moment));
    let ((mut sum, mut is_last), mut moment) = (play(0)?, 0);
    while !is_last {
        moment += 1;
        let (outcome, was_last) = play(moment)?;
        (sum, is_last) = (outcome.after(sum), was_last);
    }
    Ok(sum)
}

fn play_once<T>(
    seed: u64,
    setup: &Setup,
    script: impl FnOnce(&mut Sim) -> Result<T, RuleViolation>,
) -> Result<(Outcome, T), Box<Failure>> {
    let mut sim = Sim::new(seed, setup);
    // A replica panics when its own assertions fail; that counts as a violation.
    let broken = match catch_unwind(AssertUnwindSafe(|| script(&mut sim))) {
        Ok(Ok(result)) => return Ok((sim.outcome(), result)),
        Ok(Err(broken)) => broken,
        Err(panic) => RuleViolation {
            rule: super::trace::PANIC.to_owned(),
            what: panic_message(panic.as_ref()),
        },
    };
    let RuleViolation { rule, what } = broken;
    Err(Box::new(Failure {
        seed,
        setup: setup.clone(),
        rule,
        what,
        trace: sim.trace,
    }))
}

/// Runs a seed up to its first violation, and returns the transcript of every command, message and
/// event.
#[must_use]
pub fn trace(seed: u64, setup: &Setup) -> String {
    let (lines, end) = match simulate(seed, setup) {
        Ok(outcome) => (outcome.trace, "every rule held".to_owned()),
        Err(failure) => (failure.trace, format!("{}: {}", failure.rule, failure.what)),
    };
    format!("{}{end}\n", lines.replay_with_output(setup.mutant))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

impl Stage for Sim {
    type Error = RuleViolation;

    fn cluster(&mut self) -> &mut Cluster {
        &mut self.world
    }

    fn execute(&mut self, command: String) -> Result<(), RuleViolation> {
        self.play(command)
    }

    fn count(&mut self, kind: Fault) {
        *self.injected.entry(kind).or_insert(0) += 1;
    }
}

impl Sim {
    fn new(seed: u64, setup: &Setup) -> Self {
        let mut rng = Rng::new(seed);
        let mut world = Cluster::new(setup.mutant);
        world.quiet = true;
        let drawn = [ConfigSource::Alone, ConfigSource::Masters][rng.index(2)];
        let config_source = setup.company.unwrap_or(drawn);
        let faults = faults::draw(&setup.faults, &mut rng);
        let (configs, workload) = (ScriptedConfigs::new(&mut rng), Workload::draw(&mut rng));
        let mut rates = Rates::draw(&mut rng);
        if config_source == ConfigSource::Masters {
            rates = rates.with_masters(&mut rng);
        }
        let splitter = Splitter::draw(seed, &faults);
        Self {
            world,
            trace: Trace::default(),
            workload,
            configs,
            rng,
            watchers: Rng::new(!seed),
            intruder: Intruder::draw(seed, &faults),
            loader: Loader::draw(seed, &faults),
            merger: Merger::draw(seed, &faults).filter(|_| splitter.is_some()),
            splitter,
            transactor: Transactor::draw(seed, &faults),
            slowdowns: Slowdown::draw(seed, &faults),
            floor_setter: FloorSetter::draw(seed, &faults),
            replicas_setter: ReplicasSetter::draw(seed, &faults),
            disaster: Disaster::draw(seed, &faults)
                .filter(|_| config_source == ConfigSource::Alone),
            rates,
            faults,
            injected: BTreeMap::new(),
            slow: BTreeMap::new(),
            change_steps_left: 0,
            config_source,
            epochs: 0,
            digest: crc32fast::Hasher::new(),
        }
    }

    fn run(&mut self, seed: u64, steps: u64) -> Result<(), RuleViolation> {
        let mut setup_commands = match self.config_source {
            ConfigSource::Alone => faults::setup_commands(&self.faults, &mut self.rng),
            ConfigSource::Masters => master_faults::setup_commands(&self.faults, &mut self.rng),
        };
        if let Some(splitter) = &mut self.splitter {
            splitter.simplify(&mut setup_commands);
        }
        for command in setup_commands {
            self.play(command)?;
        }
        let setter = self.floor_setter.as_mut();
        if let Some(commands) = setter.and_then(|setter| setter.setup_commands(&self.world)) {
            self.inject_fault(Fault::MinCopies, commands)?;
        }
        let clients = Workload::setup_commands(&mut self.rng);
        self.play(clients)?;
        if self.intruder.is_some() {
            self.play("users".to_owned())?;
        }
        for _ in 0..steps {
            self.step()?;
            self.watch()?;
            if let Some(request) = self
                .intruder
                .as_mut()
                .and_then(|i| i.request(&mut self.world))
            {
                self.inject_fault(Fault::ForeignSession, vec![request])?;
            }
            let loader = self.loader.as_mut();
            if let Some(request) = loader.and_then(|loader| loader.request(&mut self.world)) {
                self.inject_fault(Fault::LoadedRows, vec![request])?;
            }
            self.split()?;
            self.merge()?;
            self.transact()?;
            self.slow_down()?;
            let setter = self.floor_setter.as_mut();
            if let Some(command) = setter.and_then(|s| s.command(&mut self.world, &self.faults)) {
                self.play(command)?;
            }
            let setter = self.replicas_setter.as_mut();
            if let Some(command) = setter.and_then(|setter| setter.command(&self.world)) {
                self.inject_fault(Fault::Replicas, vec![command])?;
            }
        }
        self.play("end".to_owned())?;
        let faults = self.faults.clone();
        healing::strike(self, seed, &faults)?;
        self.disaster
            .take()
            .map_or(Ok(()), |disaster| disaster.strike(self))
    }

    /// Occasionally splits a shard.
    fn split(&mut self) -> Result<(), RuleViolation> {
        let splitter = self.splitter.as_mut();
        let Some(split) =
            splitter.and_then(|splitter| splitter.split(&mut self.world, &self.faults))
        else {
            return Ok(());
        };
        if self.config_source == ConfigSource::Alone {
            self.change_steps_left = 1 + self.rng.below(CHANGE_STEPS_MAX);
        }
        self.inject_fault(Fault::ShardSplit, vec![split])
    }

    /// Occasionally takes a step of a merge.
    fn merge(&mut self) -> Result<(), RuleViolation> {
        let merger = self.merger.as_mut();
        let Some((kind, command)) =
            merger.and_then(|merger| merger.command(&mut self.world, &self.faults))
        else {
            return Ok(());
        };
        if let Some(kind) = kind {
            self.count(kind);
            if self.config_source == ConfigSource::Alone {
                self.change_steps_left = 1 + self.rng.below(CHANGE_STEPS_MAX);
            }
        }
        self.play(command)
    }

    /// Occasionally sends a transaction, or reads its keys.
    fn transact(&mut self) -> Result<(), RuleViolation> {
        let transactor = self.transactor.as_mut();
        match transactor.and_then(|transactor| transactor.command(&mut self.world)) {
            Some(command) => self.inject_fault(Fault::Transactions, vec![command]),
            None => Ok(()),
        }
    }

    /// Occasionally changes the rate of pushes or the speed of an engine.
    fn slow_down(&mut self) -> Result<(), RuleViolation> {
        let slowdowns = self.slowdowns.iter_mut();
        let commands = slowdowns.filter_map(|slowdown| slowdown.command(&self.world));
        for (kind, command) in Vec::from_iter(commands) {
            kind.into_iter().for_each(|kind| self.count(kind));
            self.play(command)?;
        }
        Ok(())
    }

    /// Occasionally moves a watcher to a random node, in whatever state that node is.
    fn watch(&mut self) -> Result<(), RuleViolation> {
        let rng = &mut self.watchers;
        if !rng.one_in(WATCHER_MOVES_ONE_IN) {
            return Ok(());
        }
        let nodes: Vec<u64> = self.world.nodes.keys().copied().collect();
        let node = rng.pick(&nodes).unwrap_or(1);
        let shard = rng.pick(&self.world.shards()).unwrap_or(ShardId::new(1));
        let turn = format!("watcher {} {node}", 1 + rng.below(WATCHERS));
        let turn = self.world.at(shard, |world| world.for_current_shard(&turn));
        self.play(turn)
    }

    /// Executes a command. Returns the first violation as an error.
    fn play(&mut self, command: String) -> Result<(), RuleViolation> {
        self.trace.play(&mut self.world, command);
        self.digest.update(self.world.take_transcript().as_bytes());
        let broken = |rule: &str, what: &str| {
            Err(RuleViolation {
                rule: rule.to_owned(),
                what: what.to_owned(),
            })
        };
        if let Some(rule) = self.world.invalid_step() {
            return broken("the simulation itself", rule);
        }
        match self.world.oracle.violation() {
            Some(violation) => broken(violation.rule, &violation.what),
            None => Ok(()),
        }
    }

    /// Executes the commands of a fault, and counts the fault.
    fn inject_fault(&mut self, kind: Fault, commands: Vec<String>) -> Result<(), RuleViolation> {
        *self.injected.entry(kind).or_insert(0) += 1;
        commands.into_iter().try_for_each(|c| self.play(c))
    }

    fn step(&mut self) -> Result<(), RuleViolation> {
        self.change_steps_left = self.change_steps_left.saturating_sub(1);
        if self.config_source == ConfigSource::Masters {
            let epochs = self.world.config_count();
            if std::mem::replace(&mut self.epochs, epochs) != epochs {
                self.change_steps_left = 1 + self.rng.below(CHANGE_STEPS_MAX);
            }
        }
        let rates = if self.change_steps_left > 0 {
            self.rates.during_change()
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
                let splitter = self.splitter.as_mut();
                let partial = splitter.and_then(|splitter| splitter.partial_flush(&self.world, n));
                self.play(partial.unwrap_or_else(|| format!("apply {n}{lazy}")))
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
            Choice::Run => {
                let limit = match self.config_source {
                    ConfigSource::Alone => 400,
                    ConfigSource::Masters => 3_000,
                };
                let ms = 10 + self.rng.below(limit);
                self.play(format!("run {ms}"))
            }
            Choice::Change => self.change(shard),
            Choice::Fault => self.fault(shard),
            Choice::Recover => self.recover(),
            Choice::Trim => self.trim(shard, n),
            Choice::Setting => {
                let (kind, command) = faults::setting(n, &mut self.rng);
                if self.faults.has(kind) {
                    self.inject_fault(kind, vec![command])
                } else {
                    Ok(())
                }
            }
        }
    }

    fn deliver(&mut self) -> Result<(), RuleViolation> {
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

    fn sync(&mut self, n: u64) -> Result<(), RuleViolation> {
        if self.world.is_held(n) {
            return self.play(format!("release {n}"));
        }
        if self.world.unsynced(n) == 0 {
            return Ok(());
        }
        self.play(format!("persist {n}"))
    }

    fn change(&mut self, shard: ShardId) -> Result<(), RuleViolation> {
        if self.config_source == ConfigSource::Masters {
            let (faults, rng) = (&self.faults, &mut self.rng);
            return match self.world.at(shard, |world| {
                master_faults::draw_action(world, faults, rng)
            }) {
                Some((Some(kind), command)) => self.inject_fault(kind, vec![command]),
                Some((None, command)) => self.play(command),
                None => Ok(()),
            };
        }
        let before = self.world.config_count();
        for _ in 0..=self.rng.below(3) {
            let (configs, faults, rng) = (&self.configs, &self.faults, &mut self.rng);
            let change = |world: &Cluster| configs.draw_action(world, faults, rng);
            let change = self.world.at(shard, change);
            if let Some((kind, command)) = change {
                self.inject_fault(kind, vec![command])?;
            }
        }
        if self.world.config_count() != before {
            self.change_steps_left = 1 + self.rng.below(CHANGE_STEPS_MAX);
        }
        Ok(())
    }

    fn fault(&mut self, shard: ShardId) -> Result<(), RuleViolation> {
        if self.rng.one_in(12)
            && self.faults.has(Fault::Delay)
            && let Some(wire) = self.rng.pick(&self.world.busy_links())
        {
            let delay = Duration::from_millis(self.rng.below(DELAY_MS_MAX));
            self.slow.insert(wire, self.world.now.plus(delay));
            return self.inject_fault(Fault::Delay, Vec::new());
        }
        let targets = DiskFaultTargets::of(&mut self.world);
        let (faults, rng) = (&self.faults, &mut self.rng);
        let fault = |world: &Cluster| faults::inject(world, &targets, faults, rng);
        match self.world.at(shard, fault) {
            Some((kind, commands)) => self.inject_fault(kind, commands),
            None => Ok(()),
        }
    }

    fn recover(&mut self) -> Result<(), RuleViolation> {
        let targets = DiskFaultTargets::of(&mut self.world);
        match faults::recover(&self.world, &targets, &self.faults, &mut self.rng) {
            Some((Some(kind), command)) => self.inject_fault(kind, vec![command]),
            Some((None, command)) => self.play(command),
            None => Ok(()),
        }
    }

    fn trim(&mut self, shard: ShardId, n: u64) -> Result<(), RuleViolation> {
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
            (floor > Seq::ZERO).then(|| world.for_current_shard(&format!("trim {n} {floor}")))
        });
        match trim.filter(|_| self.faults.has(Fault::Trims)) {
            Some(trim) => self.inject_fault(Fault::Trims, vec![trim]),
            None => Ok(()),
        }
    }

    fn outcome(mut self) -> Outcome {
        let mut digest = self.digest;
        digest.update(self.trace.to_script().as_bytes());
        let shards = self.world.shards();
        let count = |world: &Cluster| world.oracle.committed().count() as u64;
        let committed = shards.iter().map(|s| self.world.at(*s, count)).sum();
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

/// The kinds of steps in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Deliver,
    Sync,
    Apply,
    Tick,
    Write,
    Read,
    Run,
    Change,
    Fault,
    Recover,
    Trim,
    Setting,
}
