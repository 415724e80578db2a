//! Disk fault injection in a random run. The production log runs on these disks.

use std::collections::BTreeSet;

use catena_proto::rng::Rng;

use super::kinds::Fault;
use super::masters as master_faults;
use crate::sim::cluster::Cluster;
use crate::sim::config_source;

/// The nodes whose disks may lose data now, because the chain of every shard can recover from it.
#[derive(Debug)]
pub(in crate::sim) struct DiskFaultTargets {
    /// Nodes that may lose all their data.
    pub(in crate::sim) can_lose: BTreeSet<u64>,
    /// Nodes whose disk may be rolled back to its last backup.
    can_roll_back: BTreeSet<u64>,
    /// Nodes that are the head of a chain with further members.
    heads: BTreeSet<u64>,
    /// Pairs of nodes that may swap their disks.
    swap: Vec<(u64, u64)>,
}

impl DiskFaultTargets {
    pub(in crate::sim) fn of(world: &mut Cluster) -> Self {
        let nodes: BTreeSet<u64> = world.nodes.keys().copied().collect();
        let pairs = nodes
            .iter()
            .flat_map(|a| nodes.range(a + 1..).map(|b| (*a, *b)));
        let mut targets = Self {
            swap: pairs.collect(),
            can_roll_back: nodes.clone(),
            can_lose: nodes,
            heads: BTreeSet::new(),
        };
        if world.masters.is_some() {
            // Masters trust a member's report, and could leave a rolled-back member as the only one
            // (M2).
            targets.can_roll_back.clear();
            targets.swap.clear();
        }
        for shard in world.shards() {
            if world.is_retired(shard) {
                continue;
            }
            world.at(shard, |world| {
                // The records that a rolled-back member lacks must stay available upstream.
                let is_settled = !world.is_catching_up();
                targets
                    .can_lose
                    .retain(|n| is_settled && can_lose(world, *n));
                targets
                    .can_roll_back
                    .retain(|n| is_settled && world.may_restore_disk(*n));
                let heads = world.nodes.keys().copied();
                let heads = heads.filter(|n| world.successor_of_head(*n).is_some());
                targets.heads.extend(heads);
                let may_swap = |(a, b): &(u64, u64)| is_settled && world.may_swap(*a, *b);
                targets.swap.retain(may_swap);
            });
        }
        targets
    }
}

/// Returns true if the disk of node `n` may be lost without losing a committed record.
fn can_lose(world: &Cluster, n: u64) -> bool {
    let member = config_source::members(world).contains(&n);
    // The other member must be up: what a torn write left is known only at the next start.
    let is_healthy = |m: &u64| *m != n && world.is_up(*m);
    let others = config_source::complete_members(world)
        .iter()
        .any(is_healthy);
    match &world.masters {
        // The parent's own check has covered the rest.
        _ if world.can_fork_without(n) => true,
        Some(masters) if member => master_faults::can_lose(masters, world, n),
        // The only copy may be on this former member, from which an operator would recover it.
        Some(_) => others,
        None => others || !member,
    }
}

/// Returns the commands for a disk fault of this kind, or `None` if no node is eligible now.
pub(in crate::sim) fn inject(
    kind: Fault,
    world: &Cluster,
    rng: &mut Rng,
    targets: &DiskFaultTargets,
) -> Option<Vec<String>> {
    let nodes = world.nodes.keys().copied();
    let running = nodes.filter(|n| world.is_running(*n) && !world.is_held(*n));
    let running: Vec<u64> = running.collect();
    let n = rng.pick(&running)?;
    let number = rng.below(1 << 20);
    Some(match kind {
        Fault::TornWrite => vec![format!("crash {n} torn {number}")],
        // The power may fail before the process restarts.
        Fault::Kill if rng.one_in(2) => vec![format!("kill {n}"), format!("crash {n}")],
        Fault::Kill => vec![format!("kill {n}")],
        // Sync immediately; otherwise the armed fault would fire at an arbitrary later access.
        Fault::FailedSync if world.unsynced(n) > 0 => {
            let what = ["sync", "write"][rng.index(2)];
            vec![format!("fail {n} {what}"), format!("persist {n}")]
        }
        Fault::HungDisk => vec![format!("hang {n}")],
        // Restart immediately, because no node can report corruption that it has not detected (M2).
        // Flip one bit rather than a sector: zeros at the end of a log look like a torn write.
        Fault::BitRot if targets.can_lose.contains(&n) => vec![
            format!("crash {n}"),
            format!("flip {n} {number}"),
            format!("restart {n}"),
        ],
        Fault::OldDisk => {
            let old = running.iter().filter(|n| targets.can_roll_back.contains(n));
            let n = rng.pick(&old.copied().collect::<Vec<u64>>())?;
            // A head is repaired only if its successor restarts too (L6), as after a power cut.
            let up = world.nodes.keys().filter(|m| world.is_up(**m));
            let crashed = up.filter(|m| **m == n || targets.heads.contains(&n));
            let crashed = crashed.map(u64::to_string).collect::<Vec<_>>().join(",");
            vec![
                format!("crash {crashed}"),
                format!("restore {n}"),
                format!("restart {crashed}"),
            ]
        }
        Fault::SwappedDisks => {
            let both = |(a, b): &&(u64, u64)| running.contains(a) && running.contains(b);
            let pairs: Vec<(u64, u64)> = targets.swap.iter().filter(both).copied().collect();
            let (a, b) = rng.pick(&pairs)?;
            vec![
                format!("crash {a},{b}"),
                format!("swap {a}-{b}"),
                format!("restart {a},{b}"),
            ]
        }
        _ => return None,
    })
}
