//! The faults `throttled-pushes` and `slow-engine`. Each has its own generator, so a run without
//! them is not affected.

use catena_proto::ids::NodeId;
use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;

/// One in this many runs has each of the faults.
const RUNS_ONE_IN: u64 = 4;
/// A fault begins, changes or ends once in this many steps.
const STEPS_ONE_IN: u64 = 80;
/// The times between two pushes. At the longest, every node waits longer than a stale one may.
const PUSH_INTERVALS_MS: [u64; 5] = [0, 100, 500, 2_000, 8_000];
/// The times between two runs of an engine: below and above the lag that a learner tolerates, and
/// beyond its longest wait.
const ENGINE_INTERVALS_MS: [u64; 5] = [0, 300, 1_500, 5_000, 600_000];

/// The source of one of the two faults.
#[derive(Debug)]
pub(in crate::sim) struct Slowdown {
    kind: Fault,
    rng: Rng,
}

impl Slowdown {
    /// Draws the slowdowns of a run.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Vec<Self> {
        let kinds = [(Fault::ThrottledPushes, 11), (Fault::SlowEngine, 12)];
        let drawn = kinds.into_iter().filter_map(|(kind, salt)| {
            let mut rng = Rng::new(!seed.rotate_left(20) ^ salt);
            (faults.has(kind) && rng.one_in(RUNS_ONE_IN)).then_some(Self { kind, rng })
        });
        drawn.collect()
    }

    /// Occasionally draws a command. One that ends the fault has no kind.
    pub(in crate::sim) fn command(&mut self, world: &Cluster) -> Option<(Option<Fault>, String)> {
        let rng = &mut self.rng;
        if !rng.one_in(STEPS_ONE_IN) {
            return None;
        }
        let (command, ms) = if self.kind == Fault::ThrottledPushes {
            world.masters.as_ref()?;
            ("pushes".to_owned(), rng.pick(&PUSH_INTERVALS_MS)?)
        } else {
            let n = engine_node(world, rng)?;
            (format!("engine {n}"), rng.pick(&ENGINE_INTERVALS_MS)?)
        };
        Some(((ms > 0).then_some(self.kind), format!("{command} {ms}")))
    }
}

/// Draws a node. Those that are down or outside a chain are preferred, since they become learners.
fn engine_node(world: &Cluster, rng: &mut Rng) -> Option<u64> {
    let chain = world.chain_of(rng.pick(&world.shards())?)?;
    let mut nodes: Vec<u64> = world.nodes.keys().copied().collect();
    if !rng.one_in(4) {
        nodes.retain(|n| !world.is_up(*n) || chain.position(NodeId::new(*n)).is_none());
    }
    rng.pick(&nodes)
}
