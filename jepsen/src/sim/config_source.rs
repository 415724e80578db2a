//! A scripted source of configs that keeps to rules M1 to M5, and likes bad moments.

use catena_chainnode::sim::World;
use catena_proto::config::Member;
use catena_proto::ids::{NodeId, Seq};
use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::fault_kinds::{Fault, Faults};

/// What the source remembers.
#[derive(Debug, Default)]
pub(super) struct Configs {
    /// Longest chain that it makes.
    length_max: usize,
    /// It appends whoever is outside, without waiting for it to follow first.
    hasty: bool,
}

/// Members of the newest config.
pub(super) fn members(world: &World) -> Vec<u64> {
    world
        .chain()
        .map(|c| c.members.iter().map(|m| m.node.get()).collect())
        .unwrap_or_default()
}

/// The head of the newest config.
pub(super) fn head(world: &World) -> Option<u64> {
    world.chain()?.head().map(|m| m.node).map(NodeId::get)
}

/// Members whose disks hold all that is committed.
pub(super) fn whole(world: &World) -> Vec<u64> {
    let of = |m: &&Member| world.has_all_committed(m);
    world
        .chain()
        .map(|c| c.members.iter().filter(of).map(|m| m.node.get()).collect())
        .unwrap_or_default()
}

/// Nodes as a script lists them.
pub(super) fn list(nodes: &[u64]) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(",")
}

fn nodes(world: &World) -> Vec<u64> {
    world.nodes.keys().copied().collect()
}

impl Configs {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self {
            length_max: 2 + rng.index(4),
            hasty: rng.one_in(4),
        }
    }

    /// Something that a master may do now, or a delivery of something that it did; as a command, with its kind.
    pub(super) fn act(
        &self,
        cluster: &Cluster,
        faults: &Faults,
        rng: &mut Rng,
    ) -> Option<(Fault, String)> {
        let late = faults.has(Fault::LateConfigs);
        let kind = match rng.below(16) {
            8..=11 => Fault::LateConfigs,
            12 | 13 => Fault::OldConfigs,
            _ => Fault::Changes,
        };
        if !faults.has(kind) {
            return None;
        }
        let world: &World = cluster;
        let command = match kind {
            Fault::LateConfigs => Some(format!("offer {}", rng.pick(&nodes(world))?)),
            Fault::OldConfigs => {
                // An older config finds its way to somebody (FAULTS 5).
                let newest = world.chain()?.epoch.get();
                let epoch = 1 + rng.below(newest);
                Some(format!("again {} {epoch}", rng.pick(&nodes(world))?))
            }
            _ => match rng.below(10) {
                0..=3 => Self::remove(world, late, rng),
                4..=7 => self.append(cluster, late, rng),
                _ => follow(cluster, rng),
            },
        };
        command.map(|command| (kind, cluster.here(&command)))
    }

    /// M2: any subset goes, as long as somebody who holds everything stays.
    fn remove(world: &World, late: bool, rng: &mut Rng) -> Option<String> {
        let members = members(world);
        let one = rng.pick(&members);
        let way = rng.below(4);
        let hears = |n: u64| {
            one.is_some_and(|m| {
                n == m || !(world.is_partitioned(n, m) || world.is_partitioned(m, n))
            })
        };
        let goes = |n: &u64, rng: &mut Rng| match way {
            0 | 1 => Some(*n) == one,
            // As a master on one side of a cut does: whoever it does not hear goes.
            2 => !hears(*n),
            _ => rng.one_in(2),
        };
        let stay: Vec<u64> = members.iter().copied().filter(|n| !goes(n, rng)).collect();
        let whole = whole(world);
        let safe = whole.iter().any(|n| stay.contains(n));
        let chain = world.chain().into_iter().flat_map(|c| &c.members);
        let left = chain.filter(|m| stay.contains(&m.node.get())).copied();
        let safe = safe && !world.starts_with_restored_disk(&left.collect::<Vec<Member>>());
        (safe && stay.len() < members.len()).then(|| make(world, late, rng, &stay))
    }

    /// M1, M4: one tail at a time, only when everybody before it is in sync, and mostly one that has followed.
    fn append(&self, world: &Cluster, late: bool, rng: &mut Rng) -> Option<String> {
        let mut members = members(world);
        let waits = whole(world).len() < members.len() && !world.joins_at_once();
        if members.len() >= self.length_max || waits {
            return None;
        }
        let outside: Vec<u64> = nodes(world)
            .into_iter()
            .filter(|n| !members.contains(n) && world.is_up(*n))
            .filter(|n| self.hasty || world.learners.contains(&(world.shard(), *n)))
            .collect();
        let joiner = rng.pick(&outside)?;
        members.push(joiner);
        Some(make(world, late, rng, &members))
    }
}

/// M4, M5: a node outside follows, or deletes its replica.
fn follow(world: &Cluster, rng: &mut Rng) -> Option<String> {
    let members = members(world);
    let outside: Vec<u64> = nodes(world)
        .into_iter()
        .filter(|n| !members.contains(n) && world.is_up(*n))
        .collect();
    let n = rng.pick(&outside)?;
    if world.learners.contains(&(world.shard(), n)) && rng.one_in(4) {
        return Some(format!("learn {n} off"));
    }
    let has_data = world.nodes.get(&n)?.disk.durable() > Seq::ZERO;
    if has_data && rng.one_in(3) {
        // M5: mostly for the newest epoch, otherwise a permission that arrives late.
        let newest = world.chain()?.epoch.get();
        let late = if rng.one_in(3) { rng.below(newest) } else { 0 };
        return Some(format!("delete {n} {}", newest - late));
    }
    Some(format!("learn {n}"))
}

fn make(world: &World, late: bool, rng: &mut Rng, members: &[u64]) -> String {
    // Some hear of it at once, others later or from each other (C3); now and then nobody.
    let few = 1 + rng.below(4);
    let to: Vec<u64> = nodes(world)
        .into_iter()
        .filter(|_| !late || !rng.one_in(few))
        .collect();
    let to = if to.is_empty() {
        "nobody".to_owned()
    } else {
        list(&to)
    };
    format!("config {} to {to}", list(members))
}

/// Everybody is told the newest config; who cannot become in sync by itself is taken out: a replaced disk (C4),
/// and whoever has nobody whole above it (M3).
pub(super) fn heal(world: &Cluster) -> Vec<String> {
    let all = list(&nodes(world));
    let mut commands = vec![world.here(&format!("offer {all}"))];
    let Some(chain) = world.chain() else {
        return commands;
    };
    let first = chain
        .members
        .iter()
        .position(|m| world.has_all_committed(m));
    let stays = |m: &&Member| world.is_disk_of(m);
    let above = chain.members.iter().skip(first.unwrap_or(0));
    let stay: Vec<u64> = above.filter(stays).map(|m| m.node.get()).collect();
    if first.is_some() && stay.len() < chain.members.len() {
        commands.push(world.here(&format!("config {} to {all}", list(&stay))));
    }
    commands
}
