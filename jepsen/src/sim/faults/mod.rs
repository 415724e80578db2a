//! The random schedule of a run: step rates drawn from the seed, and fault injection for nodes and
//! the network.

pub(super) mod disaster;
pub(super) mod disks;
pub(super) mod floors;
pub(super) mod intruder;
pub(super) mod kinds;
pub(super) mod masters;
pub(super) mod merger;
pub(super) mod replicas;
pub(super) mod slowdowns;
pub(super) mod splitter;

use catena_chainnode::sim::World;
use catena_proto::rng::Rng;

use self::disks::{self as disk_faults, DiskFaultTargets};
use self::kinds::{Fault, Faults};
use super::cluster::Cluster;
use super::config_source::{self, list};
use super::random_run::Choice;

/// The faults that [`inject`] draws from. The other kinds are drawn by the steps that they affect.
const INJECTED_KINDS: &[Fault] = &[
    Fault::Crash,
    Fault::Crash,
    Fault::PowerCut,
    Fault::Partition,
    Fault::OneWay,
    Fault::Loss,
    Fault::Split,
    Fault::Bounce,
    Fault::Pause,
    Fault::LateSync,
    Fault::TornWrite,
    Fault::Kill,
    Fault::FailedSync,
    Fault::HungDisk,
    Fault::OldDisk,
    Fault::SwappedDisks,
    Fault::BitRot,
    Fault::HangUp,
    Fault::ClosedSession,
    Fault::SessionLimit,
];

/// The relative weight of each kind of step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rates {
    deliver: u64,
    sync: u64,
    apply: u64,
    tick: u64,
    writes: u64,
    reads: u64,
    run: u64,
    configs: u64,
    /// The weight of fault injection; all weights together are in the order of a thousand.
    faults: u64,
    recoveries: u64,
    settings: u64,
    trims: u64,
    /// The usual maximum time that a tick step advances the clocks by, in milliseconds. A few ticks
    /// are longer.
    tick_ms_max: u64,
}

impl Rates {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            deliver: 200 + rng.below(400),
            sync: 60 + rng.below(150),
            apply: 20 + rng.below(60),
            tick: 30 + rng.below(120),
            writes: 40 + rng.below(100),
            reads: 30 + rng.below(100),
            run: [0, 2, 10][rng.index(3)],
            configs: rng.below(30),
            faults: rng.below(30),
            recoveries: 10 + rng.below(60),
            trims: [2, 20][rng.index(2)],
            settings: if rng.one_in(3) { 3 } else { 0 },
            tick_ms_max: [3, 10, 40, 130][rng.index(4)],
        }
    }

    /// Adjusts the rates for a run with masters, whose control loop takes seconds for a change that
    /// the scripted config source makes instantly.
    pub(super) fn with_masters(self, rng: &mut Rng) -> Self {
        Self {
            run: 10 + rng.below(40),
            configs: 5 + rng.below(30),
            faults: rng.below(20),
            settings: 0,
            tick_ms_max: [10, 40, 130, 400][rng.index(4)],
            ..self
        }
    }

    /// Returns the rates for a reconfiguration in progress, while old leases run and links are
    /// being established: more requests, changes and faults in less time.
    pub(super) const fn during_change(self) -> Self {
        Self {
            reads: self.reads * 3,
            writes: self.writes * 2,
            configs: self.configs * 6,
            faults: self.faults * 3,
            run: 0,
            tick_ms_max: 8,
            ..self
        }
    }

    /// Draws the next step.
    pub(super) fn choose(&self, rng: &mut Rng) -> Choice {
        let weights = [
            (Choice::Deliver, self.deliver),
            (Choice::Sync, self.sync),
            (Choice::Apply, self.apply),
            (Choice::Tick, self.tick),
            (Choice::Write, self.writes),
            (Choice::Read, self.reads),
            (Choice::Run, self.run),
            (Choice::Change, self.configs),
            (Choice::Fault, self.faults),
            (Choice::Recover, self.recoveries),
            (Choice::Trim, self.trims),
            (Choice::Setting, self.settings),
        ];
        let mut roll = rng.below(weights.iter().map(|(_, weight)| weight).sum());
        for (choice, weight) in weights {
            if roll < weight {
                return choice;
            }
            roll -= weight;
        }
        Choice::Tick
    }

    pub(super) fn tick_ms(&self, rng: &mut Rng) -> u64 {
        match rng.below(40) {
            0 => 1 + rng.below(2_500),
            1..=3 => 1 + rng.below(200),
            _ => 1 + rng.below(self.tick_ms_max),
        }
    }
}

/// Draws a command that restarts or resumes a node, or heals a partition.
pub(super) fn recover(
    world: &Cluster,
    targets: &DiskFaultTargets,
    faults: &Faults,
    rng: &mut Rng,
) -> Option<(Option<Fault>, String)> {
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let down: Vec<u64> = nodes.iter().copied().filter(|n| !world.is_up(*n)).collect();
    if !down.is_empty() && rng.one_in(2) {
        let n = rng.pick(&down)?;
        if faults.has(Fault::DamagedLog) && targets.can_lose.contains(&n) && rng.one_in(6) {
            return Some((Some(Fault::DamagedLog), format!("restart {n} damaged")));
        }
        return Some((None, format!("restart {n}")));
    }
    let stopped: Vec<u64> = nodes
        .into_iter()
        .filter(|n| world.is_up(*n) && !world.is_running(*n))
        .collect();
    if !stopped.is_empty() && rng.one_in(2) {
        return Some((None, format!("resume {}", rng.pick(&stopped)?)));
    }
    let (a, b) = rng.pick(&partitions(world))?;
    Some((None, format!("heal {a}-{b}")))
}

/// Draws the fault kinds of one run (swarm testing): some runs have no crashes, some no partitions.
pub(super) fn draw(allowed: &Faults, rng: &mut Rng) -> Faults {
    let mut drawn = allowed.clone();
    // Draw for every kind, so that restricting `allowed` does not shift the random sequence.
    // The kinds from `ForeignSession` on have their own generators.
    let has_own = |kind: &Fault| *kind >= Fault::ForeignSession;
    let roll = |kind: &Fault| has_own(kind) || !rng.one_in(4);
    let rolls: Vec<bool> = Fault::ALL.iter().map(roll).collect();
    drawn.retain(|kind| rolls.get(*kind as usize).copied().unwrap_or(true));
    drawn
}

/// Draws a fault and returns its commands, or `None` if the run excludes its kind or no node is
/// eligible.
pub(super) fn inject(
    world: &Cluster,
    targets: &DiskFaultTargets,
    faults: &Faults,
    rng: &mut Rng,
) -> Option<(Fault, Vec<String>)> {
    let kind = rng.pick(INJECTED_KINDS).filter(|kind| faults.has(*kind))?;
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let commands = match kind {
        Fault::Crash => {
            let up: Vec<u64> = nodes.into_iter().filter(|n| world.is_up(*n)).collect();
            let victim = rng.pick(&up)?;
            let mut commands = vec![crash(world, rng, victim)];
            let member = config_source::members(world).contains(&victim);
            let rare = if member { 4 } else { 2 };
            if faults.has(Fault::EmptyDisk)
                && targets.can_lose.contains(&victim)
                && rng.one_in(rare)
            {
                commands.push(format!("empty {victim}"));
                return Some((Fault::EmptyDisk, commands));
            }
            commands
        }
        Fault::PowerCut => {
            let up = nodes.into_iter().filter(|n| world.is_up(*n));
            up.map(|n| crash(world, rng, n)).collect()
        }
        Fault::Partition | Fault::OneWay => partition(rng, &nodes, kind == Fault::Partition),
        Fault::Loss => break_stream(world, rng),
        Fault::Split => split(rng, &nodes),
        Fault::Bounce => bounce(world, rng, &nodes),
        Fault::Pause => {
            let running: Vec<u64> = nodes.into_iter().filter(|n| world.is_running(*n)).collect();
            vec![format!("pause {}", rng.pick(&running)?)]
        }
        Fault::ClosedSession => {
            let head = config_source::head(world).filter(|head| world.is_running(*head))?;
            let open = world.nodes.get(&head)?.disk.state.sessions.keys();
            let open: Vec<u64> = open.map(|session| session.get()).collect();
            vec![world.for_current_shard(&format!("at {head} close {}", rng.pick(&open)?))]
        }
        Fault::SessionLimit => {
            let (sessions, slots) = (2 + rng.below(3), 2 + rng.below(6));
            vec![format!("sessions {sessions} {slots}")]
        }
        Fault::TornWrite
        | Fault::Kill
        | Fault::FailedSync
        | Fault::HungDisk
        | Fault::BitRot
        | Fault::OldDisk
        | Fault::SwappedDisks => disk_faults::inject(kind, world, rng, targets)?,
        Fault::HangUp => {
            let hangup = format!("hangup {}", rng.pick(&nodes)?);
            vec!["arrive".into(), "delay".into(), hangup]
        }
        _ => slow_disk(world, rng),
    };
    (!commands.is_empty()).then_some((kind, commands))
}

/// Returns the command for a crash of node `n` that keeps none, all, or a prefix of its unsynced
/// writes.
fn crash(world: &Cluster, rng: &mut Rng, n: u64) -> String {
    let unsynced = world.unsynced(n);
    match rng.below(3) {
        0 => format!("crash {n} keep"),
        1 if unsynced > 1 => format!("crash {n} keep {}", rng.below(unsynced as u64)),
        _ => format!("crash {n}"),
    }
}

/// Draws a change of a node's lease duration and round interval, or fills or frees its disk.
pub(super) fn setting(n: u64, rng: &mut Rng) -> (Fault, String) {
    match rng.below(4) {
        0 if rng.one_in(2) => {
            let reserve = if n.is_multiple_of(2) {
                "tight"
            } else {
                "spent"
            };
            (Fault::FullDisk, format!("full {n} {reserve}"))
        }
        0 => (Fault::FullDisk, format!("full {n}")),
        1 => (Fault::FullDisk, format!("room {n}")),
        _ => {
            let lease_ms = [20, 100, 500, 1_000, 2_000][rng.index(5)];
            let round_ms = 1 + rng.below(lease_ms / 2);
            let command = format!("settings {n} {lease_ms} {round_ms}");
            (Fault::LeaseSettings, command)
        }
    }
}

/// Returns the pairs of nodes that are partitioned in at least one direction.
pub(super) fn partitions(world: &World) -> Vec<(u64, u64)> {
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let pairs = nodes
        .iter()
        .flat_map(|a| nodes.iter().map(move |b| (*a, *b)));
    pairs
        .filter(|(a, b)| a < b && (world.is_partitioned(*a, *b) || world.is_partitioned(*b, *a)))
        .collect()
}

fn partition(rng: &mut Rng, nodes: &[u64], both: bool) -> Vec<String> {
    let Some(a) = rng.pick(nodes) else {
        return Vec::new();
    };
    let others: Vec<u64> = nodes.iter().copied().filter(|b| *b != a).collect();
    let reaches = rng.one_in(2);
    let command = |b: u64| match (both, reaches) {
        (true, _) => format!("partition {a}-{b}"),
        (false, true) => format!("oneway {a}->{b}"),
        (false, false) => format!("oneway {b}->{a}"),
    };
    if rng.one_in(3) {
        // Isolate the node from all others.
        return others.into_iter().map(command).collect();
    }
    rng.pick(&others).map(command).into_iter().collect()
}

/// Returns the commands that partition the network into two random sides.
fn split(rng: &mut Rng, nodes: &[u64]) -> Vec<String> {
    let (here, there): (Vec<u64>, Vec<u64>) = nodes.iter().partition(|_| rng.one_in(2));
    let pairs = here
        .iter()
        .flat_map(|a| there.iter().map(move |b| format!("partition {a}-{b}")));
    pairs.collect()
}

/// Returns the commands that crash nodes and restart them before any lease expires.
fn bounce(world: &World, rng: &mut Rng, nodes: &[u64]) -> Vec<String> {
    let members = config_source::members(world);
    let all = rng.one_in(2);
    let one = rng.pick(nodes);
    let bounced = |n: &u64| {
        if all {
            members.contains(n)
        } else {
            Some(*n) == one
        }
    };
    let bounced: Vec<u64> = nodes
        .iter()
        .copied()
        .filter(|n| world.is_up(*n) && bounced(n))
        .collect();
    let keep = if rng.one_in(2) { " keep" } else { "" };
    let mut commands: Vec<String> = bounced.iter().map(|n| format!("crash {n}{keep}")).collect();
    if rng.one_in(2) {
        commands.push(format!("tick {}", 1 + rng.below(20)));
    }
    commands.extend(bounced.iter().map(|n| format!("restart {n}")));
    commands
}

fn break_stream(world: &World, rng: &mut Rng) -> Vec<String> {
    let busy = world.busy_links();
    let broken = rng.pick(&busy).map(|(a, b)| format!("break {a}->{b}"));
    broken.into_iter().collect()
}

/// Returns the commands that delay the completion of a finished fsync.
fn slow_disk(world: &World, rng: &mut Rng) -> Vec<String> {
    let nodes = world.nodes.keys().copied();
    let waiting = nodes.filter(|n| world.is_up(*n) && world.unsynced(*n) > 0);
    let waiting: Vec<u64> = waiting.collect();
    let held = rng.pick(&waiting).map(|n| format!("hold {n}"));
    held.into_iter().collect()
}

/// Returns the commands that create the nodes and chains, with clock rates within ρ (R2).
pub(super) fn setup_commands(faults: &Faults, rng: &mut Rng) -> Vec<String> {
    let count = 1 + rng.below(5);
    let members = 1 + rng.below(count.min(4));
    let mut commands = clocks(count, faults, rng);
    let split = shards(rng);
    let nodes: Vec<u64> = (1..=count).collect();
    let members: Vec<u64> = (1..=members).collect();
    commands.extend(split.first().map(|_| format!("shards {}", split.join(","))));
    commands.push(format!("nodes {}", list(&nodes)));
    commands.push(format!("chain {}", list(&members)));
    for shard in 2..2 + split.len() {
        // Use another order, so that a node can be the head of one chain and the tail of another.
        let mut members = nodes.clone();
        members.rotate_left(rng.index(nodes.len()));
        members.truncate(1 + rng.index(nodes.len().min(4)));
        if rng.one_in(2) {
            members.reverse();
        }
        commands.push(format!("s{shard} chain {}", list(&members)));
    }
    commands
}

/// Draws the split keys: none in half of the runs, otherwise one or two. The workload has keys on
/// both sides of each.
pub(super) fn shards(rng: &mut Rng) -> Vec<&'static str> {
    let mut keys = vec!["b", "c", "m", "o"];
    let count = [0, 0, 1, 2][rng.index(4)];
    while keys.len() > count {
        keys.remove(rng.index(keys.len()));
    }
    keys
}

/// Draws each node's clock rate: exact, or at either limit of the drift bound ρ.
pub(super) fn clocks(count: u64, faults: &Faults, rng: &mut Rng) -> Vec<String> {
    let rates = (1..=count).map(|n| (n, [-1_000, 0, 1_000][rng.index(3)]));
    let rates: Vec<(u64, i64)> = rates.collect();
    let wrong = rates.iter().filter(|_| faults.has(Fault::ClockRates));
    wrong.map(|(n, ppm)| format!("clock {n} {ppm}")).collect()
}
