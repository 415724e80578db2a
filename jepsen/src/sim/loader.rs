//! The fault `loaded-rows`: a restore that skips log positions (V1) and loads rows (V2) while
//! clients write.

use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::faults::intruder::presumed_head;
use super::faults::kinds::{Fault, Faults};

/// One in this many runs has a loader.
const RUNS_ONE_IN: u64 = 3;
/// The loader sends a request once in this many steps.
const STEPS_ONE_IN: u64 = 25;
/// The lengths of skips. The short ones end among the positions of another head's records.
const SKIPS: [u64; 5] = [1, 2, 5, 1_000, 2_000_000_000_000];

/// The source of a restore's requests. It has its own generator, so a run without it is not
/// affected.
#[derive(Debug)]
pub(super) struct Loader(Rng);

impl Loader {
    /// Draws the loader of a run, if the run has one.
    pub(super) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(16) ^ 2);
        (faults.has(Fault::LoadedRows) && rng.one_in(RUNS_ONE_IN)).then_some(Self(rng))
    }

    /// Occasionally draws a request to a node that considers itself the head of a shard.
    pub(super) fn request(&mut self, world: &mut Cluster) -> Option<String> {
        let rng = &mut self.0;
        if !rng.one_in(STEPS_ONE_IN) {
            return None;
        }
        if rng.one_in(3) {
            let shard = rng.pick(&world.shards())?;
            return world.at(shard, |world| raise(world, rng));
        }
        let shard = world.shard_of(b"t");
        world.at(shard, |world| change_rows(world, rng))
    }
}

/// Draws a head, and returns it with the end of its log.
fn head_and_last(world: &Cluster, rng: &mut Rng) -> Option<(u64, u64)> {
    let n = presumed_head(world, rng)?;
    Some((n, world.nodes.get(&n)?.replica.as_ref()?.last().get()))
}

/// Draws a raise, sometimes to a floor that the log has reached.
fn raise(world: &Cluster, rng: &mut Rng) -> Option<String> {
    let (n, last) = head_and_last(world, rng)?;
    let floor = if rng.one_in(4) {
        last.saturating_sub(rng.below(3))
    } else {
        last + rng.pick(&SKIPS)?
    };
    Some(world.for_current_shard(&format!("at {n} raise {floor}")))
}

/// Draws a load of the keys that the workload's batches use, or a change that follows or precedes
/// one. The oracle checks those keys; they are not in the history, where versions only rise.
fn change_rows(world: &Cluster, rng: &mut Rng) -> Option<String> {
    let (n, last) = head_and_last(world, rng)?;
    let (value, version) = (rng.below(100_000), 1 + rng.below(last + 1));
    let request = match rng.below(6) {
        0 => format!("load t {value} {version}"),
        1 => format!("load t {value} {version} {}", 1 + rng.below(2_000)),
        2 => format!("load t {value} {version} + u {value} {last}"),
        3 => format!("batch append t {value}, + read t + read u"),
        _ => "batch del t + del u".to_owned(),
    };
    Some(format!("at {n} {request}"))
}
