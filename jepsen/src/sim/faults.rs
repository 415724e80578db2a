//! What goes wrong, and what goes on: one command at a time, with rates drawn from the seed.

use catena_chainnode::sim::World;
use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::config_source::{self, list};
use super::disk_faults::{self, Chances};
use super::fault_kinds::{Fault, Faults};
use super::random_run::Choice;

/// Faults that come one at a time, at any moment; the others are drawn where they belong.
const AT_ANY_MOMENT: &[Fault] = &[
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

/// How often each kind of thing happens, as weights.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rates {
    deliver: u64,
    sync: u64,
    apply: u64,
    tick: u64,
    writes: u64,
    reads: u64,
    calm: u64,
    configs: u64,
    /// Of a hundred steps, roughly.
    faults: u64,
    mends: u64,
    settings: u64,
    trims: u64,
    /// A tick is at most this long, mostly.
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
            calm: [0, 2, 10][rng.index(3)],
            configs: rng.below(30),
            faults: rng.below(30),
            mends: 10 + rng.below(60),
            trims: [2, 20][rng.index(2)],
            settings: if rng.one_in(3) { 3 } else { 0 },
            tick_ms_max: [3, 10, 40, 130][rng.index(4)],
        }
    }

    /// With masters: their loop takes seconds for what a scripted source of configs does at once.
    pub(super) fn with_masters(self, rng: &mut Rng) -> Self {
        Self {
            calm: 10 + rng.below(40),
            configs: 5 + rng.below(30),
            faults: rng.below(20),
            settings: 0,
            tick_ms_max: [10, 40, 130, 400][rng.index(4)],
            ..self
        }
    }

    /// While a change is half done: leases still run, links are being made; more of everything, in little time.
    pub(super) const fn hurried(self) -> Self {
        Self {
            reads: self.reads * 3,
            writes: self.writes * 2,
            configs: self.configs * 6,
            faults: self.faults * 3,
            calm: 0,
            tick_ms_max: 8,
            ..self
        }
    }

    /// What happens next.
    pub(super) fn choose(&self, rng: &mut Rng) -> Choice {
        let weights = [
            (Choice::Deliver, self.deliver),
            (Choice::Sync, self.sync),
            (Choice::Apply, self.apply),
            (Choice::Tick, self.tick),
            (Choice::Write, self.writes),
            (Choice::Read, self.reads),
            (Choice::Calm, self.calm),
            (Choice::Change, self.configs),
            (Choice::Fault, self.faults),
            (Choice::Mend, self.mends),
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

/// A stopped process starts, or a cut wire heals.
pub(super) fn mend(
    world: &Cluster,
    chances: &Chances,
    faults: &Faults,
    rng: &mut Rng,
) -> Option<(Option<Fault>, String)> {
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let down: Vec<u64> = nodes.iter().copied().filter(|n| !world.is_up(*n)).collect();
    if !down.is_empty() && rng.one_in(2) {
        let n = rng.pick(&down)?;
        if faults.has(Fault::DamagedLog) && chances.lose.contains(&n) && rng.one_in(6) {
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
    let (a, b) = rng.pick(&cuts(world))?;
    Some((None, format!("heal {a}-{b}")))
}

/// Which kinds a run has: some runs are without crashes, some without partitions.
pub(super) fn draw(allowed: &Faults, rng: &mut Rng) -> Faults {
    let mut drawn = allowed.clone();
    // Every kind is rolled for, so that a shorter list leaves the rest of the run as it was.
    let rolls: Vec<bool> = Fault::ALL.iter().map(|_| !rng.one_in(4)).collect();
    drawn.retain(|kind| rolls.get(*kind as usize).copied().unwrap_or(true));
    drawn
}

/// Something breaks, if the run has this kind and the moment allows it.
pub(super) fn inject(
    world: &Cluster,
    chances: &Chances,
    faults: &Faults,
    rng: &mut Rng,
) -> Option<(Fault, Vec<String>)> {
    let kind = rng.pick(AT_ANY_MOMENT).filter(|kind| faults.has(*kind))?;
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let commands = match kind {
        Fault::Crash => {
            let up: Vec<u64> = nodes.into_iter().filter(|n| world.is_up(*n)).collect();
            let victim = rng.pick(&up)?;
            let mut commands = vec![crash(world, rng, victim)];
            let member = config_source::members(world).contains(&victim);
            let rare = if member { 4 } else { 2 };
            if faults.has(Fault::EmptyDisk) && chances.lose.contains(&victim) && rng.one_in(rare) {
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
            vec![world.here(&format!("at {head} close {}", rng.pick(&open)?))]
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
        | Fault::SwappedDisks => disk_faults::strike(kind, world, rng, chances)?,
        Fault::HangUp => vec![format!("hangup {}", rng.pick(&nodes)?)],
        _ => slow_disk(world, rng),
    };
    (!commands.is_empty()).then_some((kind, commands))
}

/// Of what was not synced nothing survives, or all, or the first part of it.
fn crash(world: &Cluster, rng: &mut Rng, n: u64) -> String {
    let unsynced = world.unsynced(n);
    match rng.below(3) {
        0 => format!("crash {n} keep"),
        1 if unsynced > 1 => format!("crash {n} keep {}", rng.below(unsynced as u64)),
        _ => format!("crash {n}"),
    }
}

/// Settings that come and go: the lease's length, how often rounds start, and a disk without room.
pub(super) fn setting(n: u64, rng: &mut Rng) -> (Fault, String) {
    match rng.below(4) {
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

/// Pairs of nodes with a cut wire between them.
pub(super) fn cuts(world: &World) -> Vec<(u64, u64)> {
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
    let hears = rng.one_in(2);
    let cut = |b: u64| match (both, hears) {
        (true, _) => format!("partition {a}-{b}"),
        (false, true) => format!("oneway {a}->{b}"),
        (false, false) => format!("oneway {b}->{a}"),
    };
    if rng.one_in(3) {
        // From everybody.
        return others.into_iter().map(cut).collect();
    }
    rng.pick(&others).map(cut).into_iter().collect()
}

/// Two sides that do not hear each other.
fn split(rng: &mut Rng, nodes: &[u64]) -> Vec<String> {
    let (here, there): (Vec<u64>, Vec<u64>) = nodes.iter().partition(|_| rng.one_in(2));
    let pairs = here
        .iter()
        .flat_map(|a| there.iter().map(move |b| format!("partition {a}-{b}")));
    pairs.collect()
}

/// Processes die and are back before anybody's lease is over.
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

/// A sync is over, and its completion is late.
fn slow_disk(world: &World, rng: &mut Rng) -> Vec<String> {
    let nodes = world.nodes.keys().copied();
    let waiting = nodes.filter(|n| world.is_up(*n) && world.unsynced(*n) > 0);
    let waiting: Vec<u64> = waiting.collect();
    let held = rng.pick(&waiting).map(|n| format!("hold {n}"));
    held.into_iter().collect()
}

/// The first nodes and their clocks, within ρ (R2).
pub(super) fn beginning(faults: &Faults, rng: &mut Rng) -> Vec<String> {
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
        // Another order, so that a node is head here and tail there.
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

/// Where the key space is split: in half of the runs nowhere, else once or twice. Clients write on all sides.
pub(super) fn shards(rng: &mut Rng) -> Vec<&'static str> {
    let mut keys = vec!["b", "c", "m", "o"];
    let count = [0, 0, 1, 2][rng.index(4)];
    while keys.len() > count {
        keys.remove(rng.index(keys.len()));
    }
    keys
}

/// A rate for each node's clock: exact, or at a limit of ρ.
pub(super) fn clocks(count: u64, faults: &Faults, rng: &mut Rng) -> Vec<String> {
    let rates = (1..=count).map(|n| (n, [-1_000, 0, 1_000][rng.index(3)]));
    let rates: Vec<(u64, i64)> = rates.collect();
    let wrong = rates.iter().filter(|_| faults.has(Fault::ClockRates));
    wrong.map(|(n, ppm)| format!("clock {n} {ppm}")).collect()
}
