//! Why a node is as it is, and what its emptying waits for.

use catena_proto::ids::{NodeId, ShardId};

use super::chain::joins;
use super::{Why, drop_overrides, full_disk, notes, switches, told};
use crate::control::round::Turn;
use crate::control::membership::budget::Copies;
use crate::control::membership::deletion;
use crate::control::discrepancy::Discrepancy;
use crate::control::membership::evidence::evidence;
use crate::state::NodeWish;

pub(super) fn why(turn: &Turn<'_>, node: NodeId) -> Option<Why> {
    turn.config.nodes.get(&node)?;
    let chains = turn.config.chains.values();
    let member = chains
        .filter(|chain| chain.position(node).is_some())
        .count();
    let follows = turn
        .config
        .learners
        .iter()
        .filter(|l| l.node == node)
        .count();
    let lives = turn.observed.is_reporting(node, turn.now);
    let reports = match lives {
        true => "it reports",
        false => "it does not report",
    };
    let mut why = Why {
        state: format!("{reports}; member of {member} chains, learner of {follows}"),
        ..Why::default()
    };
    let about = turn.found.iter().filter(|d| match d {
        Discrepancy::LinkBroken { low, high } => *low == node || *high == node,
        other => other.node() == Some(node),
    });
    for discrepancy in about {
        why.waits_for.push(told(turn, discrepancy));
    }
    full_disk::node(turn, node, &mut why);
    let flap_wait = turn.history.flap_wait(node, turn.wall);
    if let Some(left) = flap_wait {
        why.budgets.push(format!(
            "it was excluded again and again, and is taken in again in {} s at the earliest",
            left.as_secs() + 1
        ));
    }
    let blocked = blocked_shard_of(turn, node);
    match turn.desired.wish(node) {
        _ if blocked.is_some() => {}
        Some(NodeWish::Return) => {
            let line = "it gets its share of the chains, as soon as all of them are whole";
            why.waits_for.push(line.to_owned());
        }
        Some(_) => why.to_do.push(format!("`catena why drain/{node}`")),
        None if !lives && member == 0 => why.to_do.push(format!(
            "start it; if it is lost permanently: `catena node forget {node}`"
        )),
        None if !lives => why.to_do.push(format!(
            "start it; if it is lost permanently: `catena node decommission {node}`"
        )),
        None if turn.is_short_of_space(node) => {}
        None if !turn.serving.contains(&node) && follows == 0 && flap_wait.is_none() => {
            let line = "no chain lacks a member: it is spare";
            why.waits_for.push(line.to_owned());
        }
        None => {}
    }
    for replica in deletion::removed(turn.observed, node) {
        let checked = deletion::check(turn.desired, turn.observed, (node, replica), turn.now);
        if let Err(kept) = checked {
            let shard = replica.shard;
            let line = format!("its removed replica of shard {shard} is kept (M5): {kept}");
            why.waits_for.push(line);
        }
    }
    let subject = format!("node {node}");
    notes(turn, &mut why, |about| {
        about == subject || about.ends_with(&format!(" {subject}"))
    });
    if let Some(shard) = blocked {
        drop_overrides(&mut why);
        why.to_do.push(format!(
            "shard {shard} has no running member that is in sync: see `catena why chain/{shard}`"
        ));
    }
    Some(why)
}

/// Returns a shard that lists `node` and has no running member in sync. No member can leave it.
fn blocked_shard_of(turn: &Turn<'_>, node: NodeId) -> Option<ShardId> {
    turn.found.iter().find_map(|discrepancy| match discrepancy {
        Discrepancy::Blocked { shard } => {
            let chain = turn.config.chains.get(shard)?;
            chain.position(node).map(|_| *shard)
        }
        _ => None,
    })
}

/// The chains that a node is still in, each with what it waits for.
pub(super) fn drain(turn: &Turn<'_>, copies: &Copies, node: NodeId) -> Option<Why> {
    turn.config.nodes.get(&node)?;
    let chains = turn.config.chains.values();
    let left: Vec<_> = chains
        .filter(|chain| chain.position(node).is_some())
        .collect();
    let state = match (turn.desired.is_emptied(node), left.len()) {
        (false, _) => format!("node {node} is not to be emptied"),
        (true, 0) => format!("node {node} is in no chain: it is drained"),
        (true, 1) => format!("node {node} is still in 1 chain"),
        (true, count) => format!("node {node} is still in {count} chains"),
    };
    let mut why = Why {
        state,
        ..Why::default()
    };
    if !turn.desired.is_emptied(node) {
        return Some(why);
    }
    if left.is_empty() {
        why.to_do.push(match turn.desired.wish(node) {
            Some(NodeWish::Decommission) => {
                format!("stop its process, then `catena node forget {node}`")
            }
            _ => format!("do what it was drained for, then `catena node undrain {node}`"),
        });
        return Some(why);
    }
    switches(turn, &mut why);
    for chain in left {
        let shard = chain.shard;
        let Some(record) = turn.desired.shard(shard) else {
            continue;
        };
        let mut short = turn
            .found
            .iter()
            .filter(|d| matches!(d, Discrepancy::Short { .. }) && d.shard() == Some(shard));
        let mut others = chain.members.iter().filter(|m| m.node != node);
        if let Some(short) = short.next() {
            joins(turn, copies, chain, record, short, &mut why);
        } else if let Some(other) = others.find(|m| !record.in_sync().contains(&m.node)) {
            let line = format!("shard {shard}: node {} is not in sync yet", other.node);
            why.waits_for.push(line);
        } else {
            let found = evidence(turn.desired, turn.observed, shard, node, turn.now);
            why.waits_for.push(match found {
                Ok(_) => format!("shard {shard}: node {node} is taken out"),
                Err(rule) => rule.to_string(),
            });
        }
    }
    Some(why)
}
