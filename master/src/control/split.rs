//! Splits in the control loop: when one may start, and what a pending one waits for (rule P1).
//!
//! The child of a pending split has no data on a member until that member commits the parent's
//! split record. This is not a failure for as long as the parent can commit.

use catena_proto::config::{ChainConfig, ConfigPosition};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::time::Mono;

use super::alarms::Subject;
use super::discrepancy::Discrepancy;
use super::limits::SPLIT_ALARM_AFTER;
use super::observe::Observed;
use super::round::Round;
use crate::state::{MasterState, PendingSplit};

/// Checks that `shard` may be split now: the state allows it, and every member reports that it is
/// in sync with the current config in effect, and has finished earlier splits and merges.
///
/// # Errors
/// A message for operators with the precondition and the remedy.
pub fn check_split(
    desired: &MasterState,
    observed: &Observed,
    shard: ShardId,
    now: Mono,
) -> Result<(), String> {
    desired.check_split(shard).map_err(|why| why.to_string())?;
    let Some((config, chain)) = desired
        .config()
        .and_then(|c| Some((c, c.chains.get(&shard)?)))
    else {
        return Ok(());
    };
    let unready = unready_member(observed, chain, Some(config.position), now);
    unready.map_or(Ok(()), |(node, obstacle)| {
        Err(format!(
            "P1 forbids it for now: node {node} of shard {shard} {obstacle}; see `catena why \
             chain/{shard}`, and retry"
        ))
    })
}

/// Returns a member whose report forbids a change of the chain's range, with text that follows
/// "node 3". With a `position`, every member must have that config in effect.
pub(super) fn unready_member(
    observed: &Observed,
    chain: &ChainConfig,
    position: Option<ConfigPosition>,
    now: Mono,
) -> Option<(NodeId, &'static str)> {
    chain.members.iter().find_map(|member| {
        let seen = observed.node(member.node);
        let seen = seen.filter(|seen| seen.is_reporting(now) && seen.disk == member.disk);
        let replica = seen.and_then(|seen| seen.replica(chain.shard));
        let replica = replica.filter(|replica| replica.epoch == chain.epoch && replica.in_sync);
        let obstacle = match (seen, replica) {
            (None, _) => "does not report",
            (Some(seen), _) if seen.is_leaving() => "is shutting down",
            (Some(seen), _) if seen.is_full() => "has a full disk",
            (Some(seen), _) if Some(seen.effective) < position => {
                "does not have the current config in effect"
            }
            (_, None) => "is not in sync",
            (_, Some(replica)) if replica.is_merging => "has not flushed its last merge yet",
            (_, Some(replica)) if replica.data_range.is_some() => {
                "has not completed its last split yet"
            }
            _ => return None,
        };
        Some((member.node, obstacle))
    })
}

/// Returns the pending split whose child is `shard`.
pub(super) fn creating(desired: &MasterState, shard: ShardId) -> Option<PendingSplit> {
    desired
        .pending_split(shard)
        .filter(|split| split.child == shard)
}

/// Returns true if `shard` is the child of a pending split, and a running node that is in sync in
/// the parent has yet to be confirmed in it. A recovered parent may have lost the child's keys, so
/// nothing is expected of it.
pub(super) fn expects_fork(
    desired: &MasterState,
    observed: &Observed,
    shard: ShardId,
    now: Mono,
) -> bool {
    let recovered = |shard| Some(desired.config()?.chains.get(&shard)?.recovered);
    let split =
        creating(desired, shard).filter(|split| recovered(split.parent) <= recovered(shard));
    split.is_some_and(|split| {
        let parent = desired.shard(split.parent);
        desired.awaited_forks(split).any(|node| {
            let seen = observed.node(node);
            parent.is_some_and(|record| record.in_sync().contains(&node))
                && seen.is_some_and(|seen| seen.is_connected() && !seen.is_silent(now))
        })
    })
}

/// Returns true if the replica of `shard` on `node` may be empty only because the node has not
/// committed the parent's split record yet. The head is the last member to commit it.
pub(super) fn is_before_fork(
    desired: &MasterState,
    observed: &Observed,
    shard: ShardId,
    node: NodeId,
) -> bool {
    let Some(split) = creating(desired, shard) else {
        return false;
    };
    if !desired.awaited_forks(split).any(|awaited| awaited == node) {
        return false;
    }
    // A node that has forked has committed the record in both logs, which bounds its position.
    let bounds = observed.nodes().filter_map(|(_, seen)| {
        let child = seen.replica(shard).filter(|replica| replica.synced)?;
        // Without a replica of the parent, the node got the child's data long after the record.
        let parent = seen.replica(split.parent);
        Some(parent.map_or(Seq::ZERO, |parent| parent.commit.min(child.commit)))
    });
    let parent = observed
        .node(node)
        .and_then(|seen| seen.replica(split.parent));
    let positions = parent.zip(bounds.min());
    positions.is_none_or(|(parent, bound)| parent.commit < bound)
}

/// Describes the members that a pending split waits for.
pub(super) fn describe_wait(desired: &MasterState, split: PendingSplit) -> String {
    let nodes: Vec<String> = desired
        .awaited_forks(split)
        .map(|node| node.to_string())
        .collect();
    let PendingSplit { parent, child } = split;
    if nodes.is_empty() {
        format!("no member of shard {child} is in shard {parent}, which has its data")
    } else {
        format!(
            "shard {child} is not in sync on node {} yet",
            nodes.join(", ")
        )
    }
}

/// Raises an alarm for each split that takes too long. A blocked child has its own alarm.
pub(super) fn raise_alarms(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::Splitting { parent, child } = *discrepancy else {
            continue;
        };
        if round.age(discrepancy) < SPLIT_ALARM_AFTER
            || round.found.contains(&Discrepancy::Blocked { shard: child })
        {
            continue;
        }
        let cause = format!(
            "the split of shard {parent} has not completed: {}; see `catena why chain/{parent}`",
            describe_wait(round.desired, PendingSplit { parent, child })
        );
        round.alarms.alarm(Subject::Shard(child), cause);
    }
}

/// Returns a member that has a seal, or has not flushed a merge into this chain yet.
pub(crate) fn merging_member(
    observed: &Observed,
    chain: &ChainConfig,
    now: Mono,
) -> Option<NodeId> {
    let mut nodes = chain.members.iter().map(|member| member.node);
    nodes.find(|node| {
        let seen = observed.node(*node).filter(|seen| seen.is_reporting(now));
        let replica = seen.and_then(|seen| seen.replica(chain.shard));
        replica.is_some_and(|replica| replica.is_merging)
    })
}

/// Returns true if a merge keeps learners out of the chain. They could not pass its record (J6).
pub(super) fn bars_learners(round: &Round<'_>, chain: &ChainConfig) -> bool {
    round.desired.pending_merge(chain.shard).is_some()
        || merging_member(round.observed, chain, round.now).is_some()
}
