//! Explanations of chains and nodes that are short of disk space.

use catena_proto::config::ChainConfig;
use catena_proto::ids::NodeId;
use catena_proto::report::DISK_LOW;

use super::Why;
use crate::control::round::Turn;
use crate::control::membership::candidates::nobody;
use crate::control::membership::budget::Copies;
use crate::control::membership::full_disk::{Remedy, Spares};
use crate::control::limits::{FULL_REPLACED_AFTER, FULL_TIMES_MAX, FULL_WINDOW};
use crate::state::ShardRecord;

/// Explains each full member of a chain, and its replacement.
pub(super) fn chain(
    turn: &Turn<'_>,
    copies: &Copies,
    chain: &ChainConfig,
    record: &ShardRecord,
    why: &mut Why,
) {
    let members = chain.members.iter().map(|member| member.node);
    for node in members.filter(|node| turn.full.contains_key(node)) {
        let line = format!("writes are refused: the disk of node {node} is full");
        why.blocked_by.push(line);
        let line = format!("free space on node {node}, or delete keys");
        why.to_do.push(line);
        let seconds = FULL_REPLACED_AFTER.as_secs();
        let line = match Spares::of(turn).remedy(turn, chain, record, node) {
            Remedy::Remove => {
                format!("node {node} is replaced once it has been full for {seconds} s")
            }
            Remedy::Move => format!("a spare node joins before node {node} leaves"),
            Remedy::Wait => format!("node {node} stays until the chain can do without it"),
            Remedy::NoSpare => {
                let copies = copies.clone().without_budget();
                Why::add(&mut why.blocked_by, nobody(turn, chain, record, &copies));
                Why::add(&mut why.to_do, "start a node with free space".to_owned());
                continue;
            }
        };
        why.waits_for.push(line);
    }
}

/// Explains what a shortage of disk space means for a node.
pub(super) fn node(turn: &Turn<'_>, node: NodeId, why: &mut Why) {
    let last = turn.observed.node(node).and_then(|seen| seen.last.as_ref());
    let mut alarms = last.iter().flat_map(|last| &last.report.alarms);
    if let Some((_, detail)) = alarms.find(|(name, _)| name == DISK_LOW) {
        let line = format!("it is given no new replicas: {detail}");
        why.blocked_by.push(line);
    }
    if turn.is_short_of_space(node) {
        why.to_do.push(format!("free space on node {node}"));
    }
    let times = turn.history.times_full(node, turn.wall);
    if times >= FULL_TIMES_MAX {
        why.budgets.push(format!(
            "its disk filled {times} times within {} minutes: it replaces no full member",
            FULL_WINDOW.as_secs() / 60
        ));
    }
}
