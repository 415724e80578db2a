//! A scripted source of chain configs, which replaces the masters in some runs. It must obey the
//! membership rules M1 to M5, but times its changes adversarially.

use catena_chainnode::sim::World;
use catena_proto::config::Member;
use catena_proto::ids::{Epoch, NodeId, Seq};
use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::faults::kinds::{Fault, Faults};

/// The parameters of the config source in one run.
#[derive(Debug, Default)]
pub(super) struct ScriptedConfigs {
    /// The maximum chain length.
    length_max: usize,
    /// True if the source also appends nodes that were not learners first.
    skips_learning: bool,
}

/// Returns the members of the newest config.
pub(super) fn members(world: &World) -> Vec<u64> {
    world
        .chain()
        .map(|c| c.members.iter().map(|m| m.node.get()).collect())
        .unwrap_or_default()
}

/// Returns the head of the newest config.
pub(super) fn head(world: &World) -> Option<u64> {
    world.chain()?.head().map(|m| m.node).map(NodeId::get)
}

/// Returns the members whose disks hold every committed record.
pub(super) fn complete_members(world: &World) -> Vec<u64> {
    let of = |m: &&Member| world.has_all_committed(m);
    world
        .chain()
        .map(|c| c.members.iter().filter(of).map(|m| m.node.get()).collect())
        .unwrap_or_default()
}

/// Formats nodes as a script argument: `1,2,3`.
pub(super) fn list(nodes: &[u64]) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(",")
}

fn nodes(world: &World) -> Vec<u64> {
    world.nodes.keys().copied().collect()
}

impl ScriptedConfigs {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self {
            length_max: 2 + rng.index(4),
            skips_learning: rng.one_in(4),
        }
    }

    /// Draws a config change that a master could make now, or a delivery of an earlier one. Returns
    /// the fault kind and the script command.
    pub(super) fn draw_action(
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
        if !faults.has(kind) || cluster.is_retired(cluster.shard()) {
            return None;
        }
        let world: &World = cluster;
        let command = match kind {
            Fault::LateConfigs => Some(format!("offer {}", rng.pick(&nodes(world))?)),
            Fault::OldConfigs => {
                // A node receives an old config again.
                let newest = world.chain()?.epoch.get();
                let epoch = 1 + rng.below(newest);
                // A shard that was split off lacks the first epochs.
                world.config_at(Epoch::new(epoch))?;
                Some(format!("again {} {epoch}", rng.pick(&nodes(world))?))
            }
            _ => match rng.below(10) {
                0..=3 => Self::remove(world, late, rng),
                4..=7 => self.append(cluster, late, rng),
                _ => change_non_member(cluster, rng),
            },
        };
        command.map(|command| (kind, cluster.for_current_shard(&command)))
    }

    /// M2: removes any subset of members, provided that one with all committed records stays.
    fn remove(world: &World, late: bool, rng: &mut Rng) -> Option<String> {
        let members = members(world);
        let one = rng.pick(&members);
        let strategy = rng.below(4);
        let reaches = |n: u64| {
            one.is_some_and(|m| {
                n == m || !(world.is_partitioned(n, m) || world.is_partitioned(m, n))
            })
        };
        let is_removed = |n: &u64, rng: &mut Rng| match strategy {
            0 | 1 => Some(*n) == one,
            // Like a master on one side of a partition: removes the members on the other side.
            2 => !reaches(*n),
            _ => rng.one_in(2),
        };
        let stay: Vec<u64> = members
            .iter()
            .copied()
            .filter(|n| !is_removed(n, rng))
            .collect();
        let complete = complete_members(world);
        let safe = complete.iter().any(|n| stay.contains(n));
        let chain = world.chain().into_iter().flat_map(|c| &c.members);
        let left = chain.filter(|m| stay.contains(&m.node.get())).copied();
        let left: Vec<Member> = left.collect();
        let safe = safe && !world.starts_with_restored_disk(&left) && world.keeps_a_forker(&left);
        let safe = safe && world.merge_allows(&left);
        (safe && stay.len() < members.len()).then(|| config_command(world, late, rng, &stay))
    }

    /// M1, M4: appends one tail, only when all members are in sync, and usually a learner.
    fn append(&self, world: &Cluster, late: bool, rng: &mut Rng) -> Option<String> {
        let mut members = members(world);
        let waits = complete_members(world).len() < members.len() && !world.appends_while_joining();
        let is_busy = world.is_splitting() || world.pending_merge().is_some();
        if members.len() >= self.length_max || waits || is_busy {
            return None;
        }
        let outside: Vec<u64> = nodes(world)
            .into_iter()
            .filter(|n| !members.contains(n) && world.is_up(*n))
            .filter(|n| self.skips_learning || world.learners.contains(&(world.shard(), *n)))
            .collect();
        let joiner = rng.pick(&outside)?;
        members.push(joiner);
        Some(config_command(world, late, rng, &members))
    }
}

/// M4, M5: makes a non-member start or stop learning, or delete its replica.
fn change_non_member(world: &Cluster, rng: &mut Rng) -> Option<String> {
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

fn config_command(world: &World, late: bool, rng: &mut Rng, members: &[u64]) -> String {
    format!(
        "config {} to {}",
        list(members),
        recipients(world, late, rng)
    )
}

/// Draws the nodes that get a new config now. With `late`, the others, possibly all, get it later or
/// from a peer (C3).
pub(super) fn recipients(world: &World, late: bool, rng: &mut Rng) -> String {
    let few = 1 + rng.below(4);
    let to: Vec<u64> = nodes(world)
        .into_iter()
        .filter(|_| !late || !rng.one_in(few))
        .collect();
    if to.is_empty() {
        "nobody".to_owned()
    } else {
        list(&to)
    }
}

/// Returns the commands that end a run: every node gets the newest config, and members that cannot
/// get in sync are removed. These are members with a replaced disk (C4) and members without a
/// complete replica upstream (M3).
///
/// With `spares_splits`, the child of a pending split keeps its members, which may still fork.
/// Otherwise a member that blocks a merge is removed too (J6).
pub(super) fn heal(world: &Cluster, spares_splits: bool) -> Vec<String> {
    let all = list(&nodes(world));
    let mut commands = vec![world.for_current_shard(&format!("offer {all}"))];
    let is_spared = spares_splits && world.awaits_forks();
    let Some(chain) = world.chain().filter(|_| !is_spared) else {
        return commands;
    };
    let first = chain
        .members
        .iter()
        .position(|m| world.has_all_committed(m));
    let blocks = |m: &Member| !spares_splits && world.is_merging() && !world.has_all_committed(m);
    let stays = |m: &&Member| world.is_disk_of(m) && !blocks(m);
    let above = chain.members.iter().skip(first.unwrap_or(0));
    let stay: Vec<u64> = above.filter(stays).map(|m| m.node.get()).collect();
    if first.is_some() && stay.len() < chain.members.len() {
        commands.push(world.for_current_shard(&format!("config {} to {all}", list(&stay))));
    }
    commands
}
