//! The fault `shard-merge`: neighbors are merged while clients write and the other faults go on.
//!
//! With masters, an operator asks for the merges. Otherwise this module takes the masters' steps,
//! at any moment that rules J1, J7 and J8 allow.

use catena_proto::rng::Rng;

use super::kinds::{Fault, Faults};
use crate::sim::cluster::Cluster;
use crate::sim::config_source::{self, list, members};

/// One in this many runs with splits has merges.
const RUNS_ONE_IN: u64 = 2;
/// The most plans in a run.
const PLANS_MAX: usize = 6;

/// The source of merges. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(in crate::sim) struct Merger {
    rng: Rng,
    /// The merger acts once in this many steps.
    steps_one_in: u64,
    /// The merger takes one in this many of its chances to end a plan, so that some plans last.
    ends_one_in: u64,
}

impl Merger {
    /// Draws the merger of a run with splits, if the run has one.
    pub(in crate::sim) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(16) ^ 9);
        let is_drawn = faults.has(Fault::ShardMerge) && rng.one_in(RUNS_ONE_IN);
        is_drawn.then(|| Self {
            steps_one_in: [4, 12, 30][rng.index(3)],
            ends_one_in: [1, 3, 12][rng.index(3)],
            rng,
        })
    }

    /// Occasionally draws a step of a merge. A plan counts as an injected fault.
    pub(in crate::sim) fn command(
        &mut self,
        world: &mut Cluster,
        faults: &Faults,
    ) -> Option<(Option<Fault>, String)> {
        if !self.rng.one_in(self.steps_one_in) {
            return None;
        }
        let shard = self.rng.pick(&world.shards())?;
        let may_merge = world.within(shard, |world| world.may_merge());
        let to = config_source::recipients(world, faults.has(Fault::LateConfigs), &mut self.rng);
        let (kind, command) = world.at(shard, |world| {
            let is_due = world.merge_counts().0 < PLANS_MAX && world.left_neighbor().is_some();
            Some(if world.masters.is_some() {
                match self.rng.below(24) {
                    0..=5 if is_due => (Some(Fault::ShardMerge), "op merge".to_owned()),
                    6 if world.is_merging() => (None, "op withdraw".to_owned()),
                    _ => return None,
                }
            } else if world.is_retired(shard) {
                (None, self.disturb_retired(world)?)
            } else if world.is_merging() {
                (None, self.continue_merge(world, &to)?)
            } else if is_due && may_merge {
                (Some(Fault::ShardMerge), format!("merge to {to}"))
            } else {
                (None, self.align(world).filter(|_| is_due)?)
            })
        })?;
        Some((kind, format!("s{shard} {command}")))
    }

    /// Takes a step toward the members of the left neighbor, as a move does.
    fn align(&mut self, world: &Cluster) -> Option<String> {
        let wanted = world.left_neighbor()?.members.iter();
        let (wanted, held) = (
            Vec::from_iter(wanted.map(|member| member.node.get())),
            members(world),
        );
        let mut rest = held.iter();
        let kept = wanted
            .iter()
            .take_while(|n| rest.any(|node| node == *n))
            .count();
        if held == wanted || !world.is_settled() {
            return self.rng.one_in(4).then(|| "run 300".to_owned());
        }
        let next = if kept == 0 || kept == held.len() {
            [&held[..], &[wanted[kept]]].concat()
        } else {
            wanted[..kept].to_vec()
        };
        (next.iter().all(|n| world.is_up(*n))).then(|| format!("config {}", list(&next)))
    }

    /// Ends the plan of the current shard, or lets the nodes take a few steps with it.
    fn continue_merge(&mut self, world: &Cluster, to: &str) -> Option<String> {
        let rng = &mut self.rng;
        let chain = world.chain()?;
        let is_right = (world.pending_merge()).is_some_and(|(right, _)| right == chain.shard);
        let ends = is_right && rng.one_in(self.ends_one_in);
        Some(match rng.below(12) {
            0..=3 if ends && world.may_complete_merge() => format!("merged to {to}"),
            0..=3 if ends && world.may_cancel_merge() => format!("cancel to {to}"),
            4 if ends && world.merge_allows(&chain.members) => {
                format!("config {} to {to}", list(&members(world)))
            }
            5 if world.may_void_merge() && (world.is_sealed() || rng.one_in(4)) => {
                format!("thaw to {to}")
            }
            6 if rng.one_in(3) => "stabilize".to_owned(),
            7 => format!("offer {}", rng.pick(&members(world))?),
            _ => return None,
        })
    }

    /// Sends a node an old config of a retired shard, or lets it delete what it has of that.
    fn disturb_retired(&mut self, world: &Cluster) -> Option<String> {
        let rng = &mut self.rng;
        let n = rng.pick(&Vec::from_iter(world.nodes.keys().copied()))?;
        let shard = world.shard();
        let held = world
            .replicas(n)
            .remove(&shard)
            .and_then(|replica| replica.newest_config());
        let epoch = held
            .map(|chain| chain.epoch)
            .or(rng.pick(&world.epochs()))?;
        match rng.below(12) {
            0 => Some(format!("delete {n} {epoch}")),
            1 => Some(format!("again {n} {}", rng.pick(&world.epochs())?)),
            _ => None,
        }
    }
}
