//! The sizes, request rates and key samples in a node's report.

use std::cmp::Reverse;

use catena_proto::load::{NodeLoad, SAMPLED_SHARDS_MAX, ShardLoad};

use super::alarms::OverdueLock;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::state::topology::{Topology, scope_of};
use crate::runtime::storage::disk_space::SpaceState;

/// The number of largest shards that every report samples, and the number of busiest ones. The
/// other shards take turns, so that those which cannot be split do not hide them forever.
const ALWAYS_SAMPLED: usize = 6;

/// Returns the load for the report with the number `no`.
pub(super) fn node_load(
    topology: &Topology,
    space: &SpaceState,
    metrics: &Metrics,
    no: u64,
) -> NodeLoad {
    let local: Vec<_> = topology.shards.read().values().cloned().collect();
    let (mut shards, mut meters, mut heads) = (Vec::new(), Vec::new(), Vec::new());
    let config = topology.config();
    for shard in &local {
        let replica = shard.replica.read();
        let Some(mut load) = shard.load(&replica) else {
            continue;
        };
        if scope_of(&replica).is_some_and(|scope| scope.is_head) {
            heads.push(shards.len());
            load.blocking_shard = OverdueLock::of(&replica, &config).map(|lock| lock.home);
        }
        shards.push(load);
        meters.push(&shard.meter);
    }
    for at in choose_sampled(&shards, heads, no) {
        meters[at].add_samples(&mut shards[at]);
    }
    let space = space.measured();
    NodeLoad {
        disk_free_bytes: space.free_bytes,
        disk_total_bytes: space.total_bytes,
        shards,
        utilization_percent: metrics.utilization_percent.get().try_into().ok(),
    }
}

/// Returns those of the indices `rest` whose shards get samples in report `no`.
fn choose_sampled(shards: &[ShardLoad], mut rest: Vec<usize>, no: u64) -> Vec<usize> {
    if rest.len() <= SAMPLED_SHARDS_MAX {
        return rest;
    }
    let measures: [fn(&ShardLoad) -> u64; 2] = [
        |load| load.bytes,
        |load| load.writes_per_s.saturating_add(load.reads_per_s),
    ];
    let mut chosen = Vec::new();
    for measure in measures {
        rest.select_nth_unstable_by_key(ALWAYS_SAMPLED, |at| (Reverse(measure(&shards[*at])), *at));
        chosen.extend(rest.drain(..ALWAYS_SAMPLED));
    }
    rest.sort_unstable();
    let turns: Vec<_> = rest.chunks(SAMPLED_SHARDS_MAX - chosen.len()).collect();
    chosen.extend(turns[(no % turns.len() as u64) as usize]);
    chosen
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_largest_and_busiest_shards_are_always_sampled_and_the_others_in_turn() {
        let load = |no: u64| ShardLoad {
            bytes: no,
            writes_per_s: 100 - no,
            ..ShardLoad::default()
        };
        let shards: Vec<_> = (0..100).map(load).collect();
        let mut seen = BTreeSet::new();
        for no in 0..22 {
            let chosen = choose_sampled(&shards, (0..100).collect(), no);
            assert!(chosen.len() <= SAMPLED_SHARDS_MAX);
            assert!((0..6).chain(94..100).all(|at| chosen.contains(&at)));
            seen.extend(chosen);
        }
        assert_eq!(seen.len(), 100);
    }
}
