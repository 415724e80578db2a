//! Remedies for stale nodes short of exclusion: repeating a push, and reissuing a chain.

use std::collections::BTreeSet;

use catena_proto::ids::{NodeId, ShardId};

use crate::control::alarms::Subject;
use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{PUSH_RETRY_AFTER, REISSUE_INTERVAL, STALE_EXCLUDED_AFTER};
use crate::control::round::Round;
use crate::state::ChainStep;
use crate::state::ledger::is_within;

/// Repeats the push to each stale node, which is the mildest remedy.
pub(crate) fn retry_pushes(round: &mut Round<'_>) {
    let late: BTreeSet<NodeId> = round
        .found
        .iter()
        .filter(|d| round.age(d) >= PUSH_RETRY_AFTER)
        .filter_map(Discrepancy::lagging_node)
        .collect();
    for node in late {
        // The discrepancy keeps its age after a repeated push, so its age alone would repeat the
        // push in every round.
        let sent_at = round.observed.node(node).and_then(|seen| seen.sent_at);
        if sent_at.is_none_or(|at| round.now.since(at) >= PUSH_RETRY_AFTER) {
            round.push_again(node);
        }
    }
}

/// Returns true if the node is reporting and has had enough time to accept its push. A master that
/// is slow to push must not blame the node. Silent nodes are left to failure detection.
pub(crate) fn had_time_to_accept(round: &Round<'_>, node: NodeId) -> bool {
    round.observed.node(node).is_some_and(|seen| {
        // An acknowledgment precedes the report that shows whether the config is in effect.
        let due = round.observed.position_due(node, round.desired.position());
        let has_it = seen.last.as_ref().is_some_and(|last| {
            let (acked, effective) = (last.report.acked, last.report.effective);
            // While the config keeps changing, no report is of the newest one.
            acked >= due || (seen.acked >= due && effective < acked)
        });
        let unacked_since = seen.unanswered_since;
        let long = unacked_since.is_some_and(|at| round.now.since(at) >= STALE_EXCLUDED_AFTER);
        let refuses = seen.refusal.is_some();
        seen.is_reporting(round.now)
            && !seen.is_catching_up(round.now)
            && (has_it || long || refuses)
    })
}

/// Returns the last in-sync members that have long been stale. They cannot be excluded.
fn last_in_sync(round: &Round<'_>) -> Vec<(ShardId, NodeId)> {
    let stale = round.found.iter().filter_map(|found| match *found {
        Discrepancy::LastInSyncStale { shard, node } => {
            (round.age(found) >= STALE_EXCLUDED_AFTER).then_some((shard, node))
        }
        _ => None,
    });
    stale.collect()
}

/// Reissues, in a new epoch, each chain whose last in-sync member is stale.
pub(crate) fn reissue(round: &mut Round<'_>) {
    for (shard, node) in last_in_sync(round) {
        let reissued_at = round.ledger.shards.get(&shard).and_then(|e| e.reissued_at);
        if !is_within(reissued_at, REISSUE_INTERVAL, round.wall) {
            let reason = describe_lag(round, node);
            let cause = format!("{reason}; shard {shard} is reissued for its last in-sync member");
            round.reconfigure(shard, cause, ChainStep::Reissue);
        }
    }
}

/// Raises an alarm for each chain whose last in-sync member is stale.
pub(crate) fn raise_alarms(round: &mut Round<'_>) {
    for (shard, node) in last_in_sync(round) {
        let cause = format!(
            "{}; it is the last in-sync member of shard {shard} and is not excluded: fix or \
             restart it",
            describe_lag(round, node)
        );
        round.alarms.alarm(Subject::Replica(shard, node), cause);
    }
}

/// Describes how a node lags, for an event's cause. A refusal is the most specific description,
/// then a replica's epoch, then the config version.
pub(crate) fn describe_lag(round: &Round<'_>, node: NodeId) -> String {
    let rank = |d: &Discrepancy| match d {
        Discrepancy::Refusing { .. } => 0,
        Discrepancy::ReplicaStale { .. } => 1,
        _ => 2,
    };
    let all = round
        .found
        .iter()
        .filter(|d| d.lagging_node() == Some(node));
    all.min_by_key(|d| rank(d))
        .map_or_else(|| format!("node {node} is stale"), ToString::to_string)
}
