//! The fault `replicas`: an operator changes the number of replicas.

use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;

/// One in this many runs with masters changes the number.
const RUNS_ONE_IN: u64 = 3;
/// Such a run changes it once in this many steps.
const CHANGES_ONE_IN: u64 = 200;
/// The lowest number. The final checks make a member fail, and expect its chains to go on.
const REPLICAS_MIN: usize = 2;

/// The source of changes. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(in crate::sim) struct ReplicasSetter(Rng);

impl ReplicasSetter {
    /// Draws the setter of a run, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(21) ^ 17);
        (faults.has(Fault::Replicas) && rng.one_in(RUNS_ONE_IN)).then_some(Self(rng))
    }

    /// Occasionally draws another number, up to that of the nodes.
    pub(in crate::sim) fn command(&mut self, world: &Cluster) -> Option<String> {
        if world.masters.is_none() || !self.0.one_in(CHANGES_ONE_IN) {
            return None;
        }
        let replicas = self
            .0
            .pick(&Vec::from_iter(REPLICAS_MIN..=world.nodes.len()))?;
        Some(format!("op replicas {replicas}"))
    }
}
