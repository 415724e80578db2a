//! What happens to disks of a random run: the production log lies on them.

use std::collections::BTreeSet;

use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::config_source;
use super::fault_kinds::Fault;
use super::master_faults;

/// Whose disks may suffer now: the chain would make it good, in each shard.
#[derive(Debug)]
pub(super) struct Chances {
    /// All that they hold may be lost.
    pub(super) lose: BTreeSet<u64>,
    /// They may become their last copy.
    go_back: BTreeSet<u64>,
    /// They may come back with each other's.
    swap: Vec<(u64, u64)>,
}

impl Chances {
    pub(super) fn of(world: &mut Cluster) -> Self {
        let nodes: BTreeSet<u64> = world.nodes.keys().copied().collect();
        let pairs = nodes
            .iter()
            .flat_map(|a| nodes.range(a + 1..).map(|b| (*a, *b)));
        let mut chances = Self {
            swap: pairs.collect(),
            go_back: nodes.clone(),
            lose: nodes,
        };
        if world.masters.is_some() {
            // They take a member by its word, and would let one go on alone that forgot what it had (M2).
            chances.go_back.clear();
            chances.swap.clear();
        }
        for shard in world.shards() {
            world.at(shard, |world| {
                // What one lacks that went back is with those above it: they keep it.
                let calm = !world.is_catching_up();
                chances.lose.retain(|n| calm && can_lose(world, *n));
                chances
                    .go_back
                    .retain(|n| calm && world.may_restore_disk(*n));
                let may_swap = |(a, b): &(u64, u64)| calm && world.may_swap(*a, *b);
                chances.swap.retain(may_swap);
            });
        }
        chances
    }
}

/// Another member holds everything: this node's disk may be lost.
fn can_lose(world: &Cluster, n: u64) -> bool {
    let member = config_source::members(world).contains(&n);
    // One that runs: what a torn disk has is known at its next start.
    let sound = |m: &u64| *m != n && world.is_up(*m);
    let others = config_source::whole(world).iter().any(sound);
    match &world.masters {
        Some(masters) if member => master_faults::can_lose(masters, world, n),
        // Masters may have left the data to somebody who was a member: an operator will look for it there.
        Some(_) => others,
        None => others || !member,
    }
}

/// A fault of this kind strikes a node's disk, if the moment allows it.
pub(super) fn strike(
    kind: Fault,
    world: &Cluster,
    rng: &mut Rng,
    chances: &Chances,
) -> Option<Vec<String>> {
    let nodes = world.nodes.keys().copied();
    let running = nodes.filter(|n| world.is_running(*n) && !world.is_held(*n));
    let running: Vec<u64> = running.collect();
    let n = rng.pick(&running)?;
    let number = rng.below(1 << 20);
    Some(match kind {
        Fault::TornWrite => vec![format!("crash {n} torn {number}")],
        // Power may be lost before it is back.
        Fault::Kill if rng.one_in(2) => vec![format!("kill {n}"), format!("crash {n}")],
        Fault::Kill => vec![format!("kill {n}")],
        // At once: a fault that is armed would strike whenever the disk is used next.
        Fault::FailedSync if world.unsynced(n) > 0 => {
            let what = ["sync", "write"][rng.index(2)];
            vec![format!("fail {n} {what}"), format!("persist {n}")]
        }
        Fault::HungDisk => vec![format!("hang {n}")],
        // Found at once: what is damaged and not found yet is beyond what anybody can report (M2). A bit, and no whole
        // sector: zeros at a log's end are a torn write to whoever reads them.
        Fault::BitRot if chances.lose.contains(&n) => vec![
            format!("crash {n}"),
            format!("flip {n} {number}"),
            format!("restart {n}"),
        ],
        Fault::OldDisk => {
            let old = running.iter().filter(|n| chances.go_back.contains(n));
            let n = rng.pick(&old.copied().collect::<Vec<u64>>())?;
            vec![
                format!("crash {n}"),
                format!("restore {n}"),
                format!("restart {n}"),
            ]
        }
        Fault::SwappedDisks => {
            let both = |(a, b): &&(u64, u64)| running.contains(a) && running.contains(b);
            let pairs: Vec<(u64, u64)> = chances.swap.iter().filter(both).copied().collect();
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
