//! The end of the pending merges in a run without masters: the nodes must complete a sealed one by
//! themselves, and the masters' steps must end every other.

use catena_proto::ids::ShardId;

use super::cluster::Cluster;
use super::config_source::{complete_members, list};
use super::final_checks::{Checked, IN_SYNC_WITHIN_MS, LIVENESS, all_statuses, play, violate};

const WITHOUT_MASTERS: &str = "a sealed merge completes without the masters";

/// Completes or cancels each pending merge, once all other faults are healed.
pub(super) fn end_pending(cluster: &mut Cluster) -> Checked {
    for shard in cluster.shards() {
        let left = cluster.at(shard, |world| {
            let (right, plan) = world.pending_merge()?;
            (right == shard).then(|| plan.left())
        });
        if let Some(left) = left {
            end(cluster, left, shard)?;
        }
    }
    Ok(())
}

fn end(cluster: &mut Cluster, left: ShardId, right: ShardId) -> Checked {
    let all = list(&Vec::from_iter(cluster.nodes.keys().copied()));
    play(cluster, &format!("s{right} offer {all}"))?;
    // A removal, and a reissued config.
    for _ in 0..3 {
        play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))?;
        if cluster.at(right, |world| is_stuck(world, left)) {
            let what = all_statuses(cluster);
            return violate(cluster, WITHOUT_MASTERS, what);
        }
        let command = cluster.at(right, |world| {
            if world.may_complete_merge() {
                "merged".to_owned()
            } else if world.may_cancel_merge() {
                "cancel".to_owned()
            } else {
                format!("config {}", list(&complete_members(world)))
            }
        });
        let is_last = !command.starts_with("config");
        let is_allowed = |world: &Cluster| {
            let mut stay = world
                .chain()
                .map_or_else(Vec::new, |chain| chain.members.clone());
            stay.retain(|member| world.has_all_committed(member));
            !stay.is_empty() && world.merge_allows(&stay)
        };
        if is_last || cluster.at(right, is_allowed) {
            play(cluster, &format!("s{right} {command}"))?;
        }
        if is_last {
            return Ok(());
        }
    }
    let what = format!(
        "the plan for shard {right} has no end\n{}",
        all_statuses(cluster)
    );
    violate(cluster, LIVENESS, what)
}

/// Returns true if the current shard is sealed and all members of its plan are intact, but the left
/// shard does not serve its keys on all of them.
fn is_stuck(world: &Cluster, left: ShardId) -> bool {
    let serves = |n: &u64| {
        world.replicas(*n).get(&left).is_some_and(|replica| {
            let is_wide = replica
                .chain()
                .is_some_and(|chain| chain.range.end == world.range().end);
            is_wide && replica.status(world.clock(*n)).serving_reads
        })
    };
    // After a removal, nodes may hold a merged config that only the masters can replace.
    let planned = (world.pending_merge()).map(|(_, plan)| plan.merged.members.len());
    let members = complete_members(world);
    // F1: a chain below its floor may complete the merge, and yet serve no reads.
    let may_serve = world.is_sealed() && !world.is_below_floor();
    may_serve && planned == Some(members.len()) && !members.iter().all(serves)
}
