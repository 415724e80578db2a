//! Explanations of chains and nodes that are short of disk space.

use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;
use catena_proto::report::DISK_LOW;

use super::Explanation;
use crate::control::limits::{FULL_REPLACED_AFTER, FULL_TIMES_MAX, FULL_WINDOW};
use crate::control::membership::admission::budget::TransferBudget;
use crate::control::membership::admission::candidates::describe_no_candidate;
use crate::control::membership::remedies::full_disk::{Remedy, Spares};
use crate::control::round::Round;
use crate::state::ShardRecord;

/// Explains each full member of a chain, and its replacement.
pub(super) fn chain(
    round: &Round<'_>,
    budget: &TransferBudget,
    chain: &ChainConfig,
    record: &ShardRecord,
    explanation: &mut Explanation,
) {
    let members = chain.members.iter().map(|member| member.node);
    for node in members.filter(|node| round.full.contains_key(node)) {
        let line = format!("writes are refused: the disk of node {node} is full");
        explanation.blocked_by.push(line);
        let line = format!("free space on node {node}, or delete keys");
        explanation.to_do.push(line);
        let seconds = FULL_REPLACED_AFTER.as_secs();
        let line = match Spares::of(round).remedy(round, chain, record, node) {
            Remedy::Remove => {
                format!("node {node} is replaced once it has been full for {seconds} s")
            }
            Remedy::Move => format!("a spare node joins before node {node} leaves"),
            Remedy::Wait => format!("node {node} stays until the chain can do without it"),
            Remedy::NoSpare => {
                let budget = budget.clone().without_budget();
                Explanation::add(
                    &mut explanation.blocked_by,
                    describe_no_candidate(round, chain, record, &budget),
                );
                Explanation::add(
                    &mut explanation.to_do,
                    "start a node with free space".to_owned(),
                );
                continue;
            }
        };
        explanation.waits_for.push(line);
    }
}

/// Explains what a shortage of disk space means for a node.
pub(super) fn node(round: &Round<'_>, node: NodeId, explanation: &mut Explanation) {
    let last = round
        .observed
        .node(node)
        .and_then(|seen| seen.last.as_ref());
    let mut alarms = last.iter().flat_map(|last| &last.report.alarms);
    if let Some((_, detail)) = alarms.find(|(name, _)| name == DISK_LOW) {
        let line = format!("it is given no new replicas: {detail}");
        explanation.blocked_by.push(line);
    }
    if round.is_short_of_space(node) {
        explanation.to_do.push(format!("free space on node {node}"));
    }
    let times = round.logged_alarms.times_full(node);
    if times >= FULL_TIMES_MAX {
        explanation.budgets.push(format!(
            "its disk filled {times} times within {} minutes: it replaces no full member",
            FULL_WINDOW.as_secs() / 60
        ));
    }
}
