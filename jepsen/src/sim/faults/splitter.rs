//! The fault `shard-split`: shards are split while clients write and the other faults go on.

use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;
use crate::sim::config_source;

/// One in this many runs has splits.
const RUNS_ONE_IN: u64 = 4;
/// The numbers of splits that a run may have. Each shard slows every step, so most runs have few.
const SPLITS_MAX: [usize; 6] = [1, 1, 1, 2, 2, 4];
/// The split keys. The workload has keys on both sides of each, and `u` divides its batches.
const KEYS: [&str; 10] = ["b", "b", "c", "d", "f", "l", "m", "n", "t", "u"];

/// The source of splits. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(in crate::sim) struct Splitter {
    rng: Rng,
    /// The splitter tries a split once in this many steps.
    steps_one_in: u64,
    splits_max: usize,
}

impl Splitter {
    /// Draws the splitter of a run, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(48) ^ 3);
        let is_drawn = faults.has(Fault::ShardSplit) && rng.one_in(RUNS_ONE_IN);
        let steps_one_in = [10, 60, 300][rng.index(3)];
        let splits_max = SPLITS_MAX[rng.index(SPLITS_MAX.len())];
        is_drawn.then_some(Self {
            rng,
            steps_one_in,
            splits_max,
        })
    }

    /// Removes the other shards from the setup of most runs, because splits will add some.
    pub(in crate::sim) fn simplify(&mut self, setup_commands: &mut Vec<String>) {
        if !self.rng.one_in(4) {
            let is_of_others = |command: &String| {
                ["shards ", "s2 ", "s3 "]
                    .iter()
                    .any(|s| command.starts_with(s))
            };
            setup_commands.retain(|command| !is_of_others(command));
        }
    }

    /// Occasionally draws a split: an operator's request if there are masters.
    pub(in crate::sim) fn split(&mut self, world: &mut Cluster, faults: &Faults) -> Option<String> {
        let rng = &mut self.rng;
        // Each merge makes room for another split.
        let splits_max = self.splits_max + world.merge_counts().1;
        if !rng.one_in(self.steps_one_in) || world.split_count() >= splits_max {
            return None;
        }
        let key = rng.pick(&KEYS)?;
        let shard = world.shard_of(key.as_bytes());
        world.at(shard, |world| {
            let command = if world.range().start == key {
                return None;
            } else if world.masters.is_some() {
                format!("op split {key}")
            } else if world.may_split() {
                let to = config_source::recipients(world, faults.has(Fault::LateConfigs), rng);
                format!("split {key} to {to}")
            } else {
                return None;
            };
            Some(world.for_current_shard(&command))
        })
    }

    /// Occasionally draws a flush of only some of a node's batches, once a shard has been split.
    pub(in crate::sim) fn partial_flush(&mut self, world: &Cluster, n: u64) -> Option<String> {
        let is_partial = world.has_splits() && self.rng.one_in(4);
        is_partial.then(|| format!("apply {n} first {}", 1 + self.rng.below(3)))
    }
}
