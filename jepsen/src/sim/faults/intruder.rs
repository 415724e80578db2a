//! The fault `foreign-session`: a user who writes in the sessions of others and closes them.

use catena_proto::ids::ShardId;
use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;

/// One in this many runs has an intruder. The clients of the other runs are anonymous.
const RUNS_ONE_IN: u64 = 4;
/// The intruder sends a request once in this many steps.
const STEPS_ONE_IN: u64 = 30;

/// A user who opens no session. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(in crate::sim) struct Intruder(Rng);

impl Intruder {
    /// Draws the intruder of a run, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(32) ^ 1);
        (faults.has(Fault::ForeignSession) && rng.one_in(RUNS_ONE_IN)).then_some(Self(rng))
    }

    /// Occasionally draws a request to the node that considers itself the head of a shard.
    pub(in crate::sim) fn request(&mut self, world: &mut Cluster) -> Option<String> {
        if !self.0.one_in(STEPS_ONE_IN) {
            return None;
        }
        let shard: ShardId = self.0.pick(&world.shards())?;
        world.at(shard, |world| request(world, &mut self.0))
    }
}

/// Draws a node that considers itself the head of the current shard.
pub(in crate::sim) fn presumed_head(world: &Cluster, rng: &mut Rng) -> Option<u64> {
    let heads = world.nodes.iter().filter_map(|(n, node)| {
        let head = node.replica.as_ref()?.chain()?.head()?;
        (head.node.get() == *n).then_some(*n)
    });
    rng.pick(&heads.collect::<Vec<_>>())
}

fn request(world: &Cluster, rng: &mut Rng) -> Option<String> {
    let n = presumed_head(world, rng)?;
    let node = world.nodes.get(&n)?;
    let stored: Vec<_> = node.disk.state.sessions.values().collect();
    let (session, no) = match rng.pick(&stored).filter(|_| !rng.one_in(4)) {
        Some(stored) => {
            let used = stored.slots.iter().find(|state| state.slot.get() == 0);
            (stored.session.get(), used.map_or(1, |state| state.no.get()))
        }
        // The last record may open a session that is not committed or applied yet.
        None => (node.replica.as_ref()?.last().get(), 1),
    };
    let request = match rng.below(3) {
        0 => format!("close {session}"),
        // Repeat the slot's request to get its outcome, or send the next one to fill the slot. The
        // workload does not use the key.
        ahead => {
            let start = world.range().start;
            let key = String::from_utf8_lossy(&start);
            format!("del {key}_ @{session}/0/{}", no + ahead - 1)
        }
    };
    Some(world.for_current_shard(&format!("at {n} {request} by=intruder")))
}
