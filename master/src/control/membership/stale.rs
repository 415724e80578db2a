//! Remedies for stale nodes short of exclusion: repeating a push, and reissuing a chain.

use std::collections::BTreeSet;

use catena_proto::ids::NodeId;

use crate::control::discrepancy::Discrepancy;
use crate::control::limits::{PUSH_RETRY_AFTER, REISSUE_INTERVAL, STALE_EXCLUDED_AFTER};
use crate::control::observe::history::wall_distance;
use crate::control::round::Round;
use crate::state::ChainStep;

/// Repeats the push to each stale node, which is the mildest remedy.
pub(super) fn retry_pushes(round: &mut Round<'_>) {
    let late: BTreeSet<NodeId> = round
        .found
        .iter()
        .filter(|d| round.age(d) >= PUSH_RETRY_AFTER)
        .filter_map(Discrepancy::lagging_node)
        .collect();
    for node in late {
        let sent_at = round.observed.node(node).and_then(|seen| seen.sent_at);
        if sent_at.is_none_or(|at| round.now.since(at) >= PUSH_RETRY_AFTER) {
            round.push_again(node);
        }
    }
}

/// Handles a stale last in-sync member, which cannot be excluded: raises an alarm and reissues the
/// chain in a new epoch.
pub(super) fn reissue(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::LastInSyncStale { shard, node } = discrepancy else {
            continue;
        };
        if round.age(discrepancy) < STALE_EXCLUDED_AFTER {
            continue;
        }
        let reason = describe_lag(round, *node);
        round.alarms.alarm(
            format!("shard {shard} node {node}"),
            format!(
                "{reason}; it is the last in-sync member of shard {shard} and is not \
                     excluded: fix or restart it"
            ),
        );
        let recent = round.history.reissued.get(shard);
        if recent.is_some_and(|at| wall_distance(round.wall, *at) < REISSUE_INTERVAL) {
            continue;
        }
        let cause = format!("{reason}; shard {shard} is reissued for its last in-sync member");
        round.reconfigure(*shard, cause, ChainStep::Reissue);
    }
}

/// Describes how a node lags, for an event's cause. A refusal is the most specific description,
/// then a replica's epoch, then the config version.
pub(super) fn describe_lag(round: &Round<'_>, node: NodeId) -> String {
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
