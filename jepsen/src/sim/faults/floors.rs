//! The fault `min-copies`: the chains have a floor, which the other faults take them below.

use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;
use crate::sim::config_source::{self, list, members};

/// One in this many runs has a floor, if it has a chain of several members.
const RUNS_ONE_IN: u64 = 2;
/// The floors with which a run begins.
const FLOORS: [usize; 4] = [2, 2, 2, 3];
/// In the runs that change their floor, that happens once in this many steps.
const CHANGES_ONE_IN: u64 = 250;

/// The source of floors. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(in crate::sim) struct FloorSetter {
    rng: Rng,
    /// The highest floor that the cluster can meet.
    min_copies_max: usize,
    is_changing: bool,
    /// Without masters, a chain below its floor may get a member once in this many steps.
    refills_one_in: u64,
}

impl FloorSetter {
    /// Draws the setter of a run, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(12) ^ 13);
        let is_drawn = faults.has(Fault::MinCopies) && rng.one_in(RUNS_ONE_IN);
        is_drawn.then(|| Self {
            min_copies_max: 1,
            is_changing: rng.one_in(4),
            refills_one_in: [10, 40, 150][rng.index(3)],
            rng,
        })
    }

    /// Returns the commands that set the first floor of a new cluster, if it can have one.
    pub(in crate::sim) fn setup_commands(&mut self, world: &Cluster) -> Option<Vec<String>> {
        let chains = world.shards().into_iter().filter_map(|s| world.chain_of(s));
        let longest = chains.map(|chain| chain.members.len()).max();
        let replicas = world.masters.as_ref().map(|masters| masters.replicas());
        self.min_copies_max = replicas.or(longest)?.min(3);
        let min_copies = self.rng.pick(&FLOORS)?.min(self.min_copies_max);
        (min_copies > 1).then(|| vec![set(world, min_copies), "run 200".to_owned()])
    }

    /// Occasionally draws another floor, or a new member for a chain that is below its own.
    pub(in crate::sim) fn command(
        &mut self,
        world: &mut Cluster,
        faults: &Faults,
    ) -> Option<String> {
        let rng = &mut self.rng;
        if self.min_copies_max == 1 {
            return None;
        }
        if self.is_changing && rng.one_in(CHANGES_ONE_IN) {
            return Some(set(world, 1 + rng.index(self.min_copies_max)));
        }
        if world.masters.is_some() || !rng.one_in(self.refills_one_in) {
            return None;
        }
        let refills = world.at(rng.pick(&world.shards())?, refills);
        let command = refills.get(rng.index(refills.len().max(1)))?;
        let to = config_source::recipients(world, faults.has(Fault::LateConfigs), rng);
        Some(format!("{command} to {to}"))
    }
}

fn set(world: &Cluster, min_copies: usize) -> String {
    let by = if world.masters.is_some() { "op " } else { "" };
    format!("{by}min-copies {min_copies}")
}

/// Returns the commands that could append a member to the current shard, if it has too few.
pub(in crate::sim) fn refills(world: &Cluster) -> Vec<String> {
    let members = members(world);
    if members.len() >= world.min_copies() || !world.is_settled() {
        return Vec::new();
    }
    let outside = (world.nodes.keys()).filter(|n| !members.contains(n) && world.is_up(**n));
    let append = |n| world.for_current_shard(&format!("config {},{n}", list(&members)));
    outside.map(append).collect()
}
