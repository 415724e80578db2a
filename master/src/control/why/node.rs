//! Explains the state of a node, and the progress of its drain.

use catena_proto::ids::{NodeId, ShardId};

use super::chain::explain_join;
use super::{
    Explanation, add_open_alarms, add_paused_controllers, drop_overrides, full_disk, with_age,
};
use crate::control::discrepancy::Discrepancy;
use crate::control::membership::budget::TransferBudget;
use crate::control::membership::deletion;
use crate::control::membership::evidence::evidence;
use crate::control::round::Round;
use crate::state::DesiredNodeState;

pub(super) fn explain(round: &Round<'_>, node: NodeId) -> Option<Explanation> {
    round.config.nodes.get(&node)?;
    let chains = round.config.chains.values();
    let member = chains
        .filter(|chain| chain.position(node).is_some())
        .count();
    let follows = round
        .config
        .learners
        .iter()
        .filter(|l| l.node == node)
        .count();
    let lives = round.observed.is_reporting(node, round.now);
    let reports = match lives {
        true => "reporting",
        false => "not reporting",
    };
    let mut explanation = Explanation {
        state: format!("{reports}; member of {member} chains, learner of {follows}"),
        ..Explanation::default()
    };
    let about = round.found.iter().filter(|d| match d {
        Discrepancy::LinkBroken { low, high } => *low == node || *high == node,
        other => other.node() == Some(node),
    });
    for discrepancy in about {
        explanation.waits_for.push(with_age(round, discrepancy));
    }
    full_disk::node(round, node, &mut explanation);
    let flap_backoff = round.history.flap_backoff(node, round.wall);
    if let Some(left) = flap_backoff {
        explanation.budgets.push(format!(
            "it is flapping, and can rejoin in {} s at the earliest",
            left.as_secs() + 1
        ));
    }
    let is_evicted = lives && round.history.is_evicted(node);
    if is_evicted {
        let left = round.history.slow_backoff(node, round.wall);
        let earliest = left.map_or_else(String::new, |left| {
            format!(", in {} s at the earliest", left.as_secs() + 1)
        });
        explanation.waits_for.push(format!(
            "it was evicted as slow, and can rejoin once it is fast{earliest}"
        ));
    }
    let blocked = blocked_shard_of(round, node);
    match round.desired.desired_state(node) {
        _ if blocked.is_some() => {}
        Some(DesiredNodeState::Return) => {
            let line = "it gets its share of the chains once all chains are healthy";
            explanation.waits_for.push(line.to_owned());
        }
        Some(_) => explanation.to_do.push(format!("`catena why drain/{node}`")),
        None if round.observed.is_unknown(node, round.now) => {
            let line = "the leader is new, and has had no report from it yet";
            explanation.waits_for.push(line.to_owned());
        }
        None if !lives && member == 0 => explanation.to_do.push(format!(
            "start it; if it is lost permanently: `catena node forget {node}`"
        )),
        None if !lives => explanation.to_do.push(format!(
            "start it; if it is lost permanently: `catena node decommission {node}`"
        )),
        None if is_evicted || round.is_short_of_space(node) => {}
        None if !round.serving.contains(&node) && follows == 0 && flap_backoff.is_none() => {
            let line = "no chain needs a member: it is a spare";
            explanation.waits_for.push(line.to_owned());
        }
        None => {}
    }
    for replica in deletion::removed(round.observed, node) {
        let checked = deletion::check(round.desired, round.observed, (node, replica), round.now);
        if let Err(kept) = checked {
            let shard = replica.shard;
            let line = format!("its removed replica of shard {shard} is kept (M5): {kept}");
            explanation.waits_for.push(line);
        }
    }
    let subject = format!("node {node}");
    add_open_alarms(round, &mut explanation, |about| {
        about == subject || about.ends_with(&format!(" {subject}"))
    });
    if let Some(shard) = blocked {
        drop_overrides(&mut explanation);
        explanation.to_do.push(format!(
            "shard {shard} has no running member that is in sync: see `catena why chain/{shard}`"
        ));
    }
    Some(explanation)
}

/// Returns a shard whose chain lists `node` and has no running member in sync. No member can be
/// removed from such a chain.
fn blocked_shard_of(round: &Round<'_>, node: NodeId) -> Option<ShardId> {
    round
        .found
        .iter()
        .find_map(|discrepancy| match discrepancy {
            Discrepancy::Blocked { shard } => {
                let chain = round.config.chains.get(shard)?;
                chain.position(node).map(|_| *shard)
            }
            _ => None,
        })
}

/// Explains a drain: the chains that the node is still in, and what each waits for.
pub(super) fn drain(
    round: &Round<'_>,
    budget: &TransferBudget,
    node: NodeId,
) -> Option<Explanation> {
    round.config.nodes.get(&node)?;
    let chains = round.config.chains.values();
    let left: Vec<_> = chains
        .filter(|chain| chain.position(node).is_some())
        .collect();
    let state = match (round.desired.is_draining(node), left.len()) {
        (false, _) => format!("node {node} is not being drained"),
        (true, 0) => format!("node {node} is in no chain: it is drained"),
        (true, 1) => format!("node {node} is still in 1 chain"),
        (true, count) => format!("node {node} is still in {count} chains"),
    };
    let mut explanation = Explanation {
        state,
        ..Explanation::default()
    };
    if !round.desired.is_draining(node) {
        return Some(explanation);
    }
    if left.is_empty() {
        explanation
            .to_do
            .push(match round.desired.desired_state(node) {
                Some(DesiredNodeState::Decommission) => {
                    format!("stop its process, then run `catena node forget {node}`")
                }
                _ => format!("finish the maintenance, then run `catena node undrain {node}`"),
            });
        return Some(explanation);
    }
    add_paused_controllers(round, &mut explanation);
    for chain in left {
        let shard = chain.shard;
        let Some(record) = round.desired.shard(shard) else {
            continue;
        };
        let mut short = round
            .found
            .iter()
            .filter(|d| matches!(d, Discrepancy::Short { .. }) && d.shard() == Some(shard));
        let mut others = chain.members.iter().filter(|m| m.node != node);
        if let Some(short) = short.next() {
            explain_join(round, budget, chain, record, short, &mut explanation);
        } else if let Some(other) = others.find(|m| !record.in_sync().contains(&m.node)) {
            let line = format!("shard {shard}: node {} is not in sync yet", other.node);
            explanation.waits_for.push(line);
        } else {
            let found = evidence(round.desired, round.observed, shard, node, round.now);
            explanation.waits_for.push(match found {
                Ok(_) => format!("shard {shard}: node {node} is being removed"),
                Err(rule) => rule.to_string(),
            });
        }
    }
    Some(explanation)
}
