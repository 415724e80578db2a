//! Fault injection for the control plane in a random run: masters, their connections, the snapshot
//! store and operator commands.

use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;
use crate::sim::masters::Masters;

/// The number of masters in a run.
const MASTERS: u64 = 3;

/// Returns the commands that create the nodes and masters, with a random replication factor.
pub(in crate::sim) fn setup_commands(faults: &Faults, rng: &mut Rng) -> Vec<String> {
    let count = 2 + rng.below(4);
    let replicas = 2 + rng.below(count.min(3) - 1);
    let nodes: Vec<u64> = (1..=count).collect();
    let mut commands = super::clocks(count, faults, rng);
    let split = super::shards(rng);
    commands.extend(split.first().map(|_| format!("shards {}", split.join(","))));
    commands.push(format!("nodes {}", crate::sim::config_source::list(&nodes)));
    commands.push(format!("masters {MASTERS} {replicas}"));
    commands.push("run 1500".to_owned());
    commands
}

/// Draws a control plane fault, if the run allows its kind, or a command that ends one. The latter
/// has no fault kind.
pub(in crate::sim) fn draw_action(
    world: &Cluster,
    faults: &Faults,
    rng: &mut Rng,
) -> Option<(Option<Fault>, String)> {
    let masters = world.masters.as_ref()?;
    let m = rng.index(masters.count());
    let nodes: Vec<u64> = world.nodes.keys().copied().collect();
    let n = rng.pick(&nodes)?;
    let late = match rng.below(3) {
        0 => String::new(),
        _ => format!(" late {}", 1 + rng.below(3)),
    };
    let other = rng.pick(&nodes)?;
    let (kind, command) = match rng.below(40) {
        0..=2 => (Fault::LeaderChange, format!("lead {m}{late}")),
        3 | 4 => (Fault::StaleLeader, format!("usurp {m}{late}")),
        5 => (Fault::NoLeader, "deposed".to_owned()),
        6 => (Fault::MasterCrash, format!("mcrash {m}")),
        7 => (Fault::MasterCut, format!("mcut {n} {m}")),
        8 => {
            let leader = masters.leader().unwrap_or(m);
            (Fault::IsolatedMaster, format!("alone {leader}"))
        }
        9 => match rng.below(7) {
            0..=2 => (Fault::DeafNode, format!("mode {n} deaf")),
            3 => (Fault::RefusingNode, format!("mode {n} nack")),
            4 => (Fault::RefusingNode, format!("mode {n} unwritable")),
            5 => (Fault::RefusingNode, format!("mode {n} flapping")),
            _ => (Fault::CopiedDirectory, format!("copy {n}")),
        },
        10 => {
            let how = ["down", "empty", "garbage", "back"][rng.index(4)];
            (Fault::Store, format!("store {how}"))
        }
        11 => {
            let ms = [0, 30, 200, 800][rng.index(4)];
            (Fault::SlowReports, format!("delay {n} {ms}"))
        }
        12 => {
            let ms = [0, 50, 400, 1_500][rng.index(4)];
            (Fault::SlowCommits, format!("commits {ms}"))
        }
        13 => (Fault::LaggingMaster, format!("mlag {m}")),
        22 => (
            Fault::Operator,
            world.for_current_shard(&format!("op remove {n}")),
        ),
        23 => (
            Fault::Operator,
            world.for_current_shard(&format!("op add {n}")),
        ),
        26 => (Fault::Operator, format!("op drain {n}")),
        27 => (Fault::Operator, format!("op undrain {n}")),
        28 => (
            Fault::Operator,
            world.for_current_shard(&format!("op move {n} {other}")),
        ),
        29 => {
            let mut order = crate::sim::config_source::members(world);
            let by = rng.index(order.len().max(1));
            order.rotate_left(by);
            let order = crate::sim::config_source::list(&order);
            if order.is_empty() {
                return None;
            }
            (
                Fault::Operator,
                world.for_current_shard(&format!("op order {order}")),
            )
        }
        30 | 31 => {
            let what = ["good", "good", "bad", "pause", "resume"][rng.index(5)];
            (Fault::Operator, format!("op settings {what}"))
        }
        32 => (Fault::Restore, "restore masters".to_owned()),
        33 => (Fault::IdleNode, format!("load {n} none")),
        38 => (Fault::ClosedPort, format!("block *->{n} node")),
        other => return Some((None, recover(other, masters, (n, m)))),
    };
    faults.has(kind).then_some((Some(kind), command))
}

fn recover(roll: u64, masters: &Masters, (n, m): (u64, usize)) -> String {
    match roll {
        14 => format!("mgo {m}"),
        15 => format!("mheal {n} {m}"),
        17 | 18 => format!("mode {n} normal"),
        19 => "store up".to_owned(),
        34 | 35 => "backup masters".to_owned(),
        36 | 37 => format!("load {n} usual"),
        39 => format!("unblock *->{n} node"),
        20 | 21 => format!("mstart {m}"),
        16 => "mheal".to_owned(),
        _ if masters.leader().is_some() => "mheal".to_owned(),
        _ => format!("lead {m}"),
    }
}

/// Returns the commands that end all control plane faults.
pub(in crate::sim) fn heal(world: &Cluster) -> Vec<String> {
    let Some(masters) = world.masters.as_ref() else {
        return Vec::new();
    };
    let mut commands = Vec::from(["mheal", "store up", "commits 0", "pushes 0"].map(String::from));
    for m in 0..masters.count() {
        commands.push(format!("mstart {m}"));
        commands.push(format!("mgo {m}"));
    }
    if masters.leader().is_none() {
        commands.push("lead 0".to_owned());
    }
    for n in world.nodes.keys() {
        commands.push(format!("mode {n} normal"));
        commands.push(format!("delay {n} 0"));
        commands.push(format!("load {n} usual"));
    }
    commands
}

/// Returns the commands that undrain all nodes and resume a paused rollout. Frozen masters would
/// refuse them, so they must be thawed first.
pub(in crate::sim) fn reset_operator_state(world: &Cluster) -> Vec<String> {
    let nodes = world.nodes.keys();
    // Also for nodes that are not drained: a drain may be requested but not yet committed.
    let undrained = nodes.map(|n| format!("op undrain {n}"));
    let resumed = ["op settings resume".to_owned()];
    undrained.chain(resumed).collect()
}

/// Returns true if the disk of member `n` may be lost now: another running member has all committed
/// records and is subscribed to the leader, and no command is in flight that could remove it.
///
/// M2 guarantees no more than this, because its evidence cannot reflect a disk that is lost just
/// after its node reported.
pub(in crate::sim) fn can_lose(masters: &Masters, world: &Cluster, n: u64) -> bool {
    let others = crate::sim::config_source::complete_members(world);
    let is_healthy = |o: &u64| *o != n && world.is_running(*o) && masters.is_subscribed(*o);
    masters.in_flight() == 0 && others.iter().any(is_healthy)
}
