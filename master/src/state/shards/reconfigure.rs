//! The reconfiguration rules: a chain's next config as a pure function of the chain and the step.
//!
//! This module implements rules M1 to M4 and C4, which `docs/internals/reconfiguration.md`
//! explains. `master/tests/state/table.md` tabulates every case. The expected epoch and the
//! operators' requests are checked earlier, in `chains.rs`.

use std::collections::BTreeSet;

use catena_proto::config::{ChainConfig, ChainPhase, Learner, Member, NodeInfo};
use catena_proto::ids::{DiskId, NodeId};
use catena_proto::limits;
use catena_proto::shared_map::SharedMap;

use crate::state::bootstrap;
use crate::state::command::{ChainStep, Controller, Evidence, Refused, Removal};

/// The state that a step is checked against, besides the chain itself.
#[derive(Clone, Copy, Debug)]
pub struct StepContext<'a> {
    /// The members that are in sync in their current membership period.
    pub in_sync: &'a BTreeSet<NodeId>,
    /// The originator of the step.
    pub by: &'a Controller,
    /// The registered nodes, with their current disks (C4).
    pub nodes: &'a SharedMap<NodeId, NodeInfo>,
    /// The shard's learners. Only a learner can be appended (M4).
    pub learners: &'a [Learner],
}

/// Returns the config of `chain` after `step`, in the next epoch.
///
/// # Errors
/// [`Refused::Rule`] if a rule forbids the step, [`Refused::NoNode`] for an unregistered node, or
/// [`Refused::Invalid`] if the step does not fit the chain.
pub fn next_chain_config(
    chain: &ChainConfig,
    step: &ChainStep,
    context: &StepContext<'_>,
) -> Result<ChainConfig, Refused> {
    let members = match step {
        ChainStep::Remove(removals) => remove(chain, removals, context)?,
        ChainStep::Append { node, disk } => append(chain, *node, *disk, context)?,
        ChainStep::Reissue => chain.members.clone(),
        ChainStep::Recover { node, .. } => recover(chain, *node, context)?,
    };
    let epoch = chain.epoch.next();
    let recovered = match step {
        ChainStep::Recover { .. } => epoch,
        _ => chain.recovered,
    };
    Ok(ChainConfig {
        epoch,
        recovered,
        members,
        ..chain.clone()
    })
}

/// Returns the serving epoch that follows a `creating` one (C4).
///
/// # Errors
/// [`Refused::Rule`] if a member is not confirmed in sync, or [`Refused::Invalid`] if the chain
/// already serves.
pub fn begin_serving(
    chain: &ChainConfig,
    in_sync: &BTreeSet<NodeId>,
) -> Result<ChainConfig, Refused> {
    let next = bootstrap::next_serving_epoch(chain).ok_or_else(|| {
        Refused::Invalid(format!(
            "shard {} is already serving, in epoch {}",
            chain.shard, chain.epoch
        ))
    })?;
    let missing = outside(chain, in_sync);
    if !missing.is_empty() {
        return Err(rule(
            "C4",
            format!(
                "not every member of the new chain is confirmed in sync ({} missing): start \
                 or remove the missing members",
                named(&missing)
            ),
        ));
    }
    Ok(next)
}

/// Returns the members that remain after `removals`. Any subset may be removed if an in-sync member
/// stays and each removal has evidence (M1, M2).
fn remove(
    chain: &ChainConfig,
    removals: &[Removal],
    context: &StepContext<'_>,
) -> Result<Vec<Member>, Refused> {
    let gone: BTreeSet<NodeId> = removals.iter().map(|r| r.node).collect();
    if gone.is_empty() || gone.len() != removals.len() {
        return Err(Refused::Invalid(
            "a removal must name at least one member, and no member twice".into(),
        ));
    }
    for node in &gone {
        if chain.position(*node).is_none() {
            return Err(no_member(chain, *node));
        }
    }
    let stay: Vec<Member> = chain
        .members
        .iter()
        .filter(|m| !gone.contains(&m.node))
        .copied()
        .collect();
    if stay.is_empty() {
        return Err(rule(
            "M2",
            "no member would be left: append another one first".into(),
        ));
    }
    if chain.phase == ChainPhase::Creating {
        // C4: the chain has never served, so a removal loses nothing and needs no evidence. The
        // next epoch is `creating` again, and all remaining members must be confirmed. Otherwise a
        // node that died between its registration and its first report would block its shards
        // forever.
        return Ok(stay);
    }
    if context.in_sync.is_empty() {
        return Err(rule(
            "M3",
            format!(
                "no member is in sync, so the chain waits for one to come back; \
                 `catena why chain/{}` shows how to recover with data loss",
                chain.shard
            ),
        ));
    }
    // Only an in-sync member is known to have every committed write.
    if !stay.iter().any(|m| context.in_sync.contains(&m.node)) {
        return Err(rule(
            "M2",
            format!(
                "no in-sync member would be left (in sync: {}): wait until another member is in sync",
                named(context.in_sync)
            ),
        ));
    }
    let stays_in_sync =
        |node: &NodeId| context.in_sync.contains(node) && stay.iter().any(|m| m.node == *node);
    // The leader has checked this too, but a member may have lost its sync status while the command
    // was in flight, and a bug in a controller must not lose data.
    for removal in removals {
        check_evidence(chain, removal, context.in_sync, stays_in_sync)?;
    }
    Ok(stay)
}

/// M2: checks the evidence for one removal.
fn check_evidence(
    chain: &ChainConfig,
    removal: &Removal,
    in_sync: &BTreeSet<NodeId>,
    stays_in_sync: impl Fn(&NodeId) -> bool,
) -> Result<(), Refused> {
    let node = removal.node;
    let refuse = |reason: String| Err(rule("M2", format!("removing node {node}: {reason}")));
    match &removal.evidence {
        Evidence::SeemsDead {
            survivor,
            survivor_reported,
            last_sign,
            witness,
        } => {
            if !stays_in_sync(survivor) {
                return refuse(format!(
                    "node {survivor} is not an in-sync member that stays: name one that is"
                ));
            }
            if *witness == node {
                return refuse("a node cannot confirm its own failure: name another node".into());
            }
            if survivor_reported <= last_sign {
                return refuse(format!(
                    "its last contact is not older than the last report of node {survivor}, \
                     so it may be the one that is alive: wait for a newer report"
                ));
            }
        }
        Evidence::Lives {
            fellow: peer,
            epoch,
            ..
        } => {
            if !stays_in_sync(peer) {
                return refuse(format!(
                    "node {peer} is not an in-sync member that stays: name one that is"
                ));
            }
            if *epoch != chain.epoch {
                return refuse(format!(
                    "node {peer} reported epoch {epoch}, but the chain is at epoch {}: wait \
                     until it has caught up",
                    chain.epoch
                ));
            }
        }
        Evidence::Unsynced => {
            if in_sync.contains(&node) {
                return refuse(
                    "it is in sync, so the removal needs evidence that it is dead or alive".into(),
                );
            }
        }
    }
    Ok(())
}

/// M1, M4: appends one tail, if all members are in sync and the node is a learner with this disk.
fn append(
    chain: &ChainConfig,
    node: NodeId,
    disk: DiskId,
    context: &StepContext<'_>,
) -> Result<Vec<Member>, Refused> {
    if chain.phase == ChainPhase::Creating {
        return Err(rule(
            "C4",
            "the chain is being created: append once it serves".into(),
        ));
    }
    let info = context.nodes.get(&node).ok_or(Refused::NoNode(node))?;
    if chain.position(node).is_some() {
        return Err(entry_exists(chain, info));
    }
    if chain.members.len() >= limits::CHAIN_MEMBERS_MAX {
        return Err(full(chain));
    }
    // M1 names only the previous joiner, the last member. But any member that is not in sync either
    // is a joiner or precedes one that depends on it for records, and a corrupt member (S1) repairs
    // from its predecessor in the same way. So all members must be in sync.
    let missing = outside(chain, context.in_sync);
    if !missing.is_empty() {
        return Err(rule(
            "M1",
            format!(
                "not every member is in sync ({} missing): wait, or remove the missing members",
                named(&missing)
            ),
        ));
    }
    if info.disk != disk {
        return Err(rule(
            "C4",
            format!(
                "node {node} has registered another disk: it must catch up as a learner with that disk"
            ),
        ));
    }
    // Writes wait for a new tail, so a node that had not caught up first would block the chain for
    // a whole state transfer.
    let follows = |l: &Learner| (l.shard, l.node, l.disk) == (chain.shard, node, disk);
    if !context.learners.iter().any(follows) {
        return Err(rule(
            "M4",
            format!("node {node} is not a learner of the chain: add it as a learner first"),
        ));
    }
    let mut members = chain.members.clone();
    // A new membership period keeps a returning node from counting as in sync with its old log
    // (S1).
    members.push(Member {
        node,
        disk,
        joined_epoch: chain.epoch.next(),
    });
    Ok(members)
}

/// M3: only an operator may recover. The node becomes the only member, in a new membership period.
fn recover(
    chain: &ChainConfig,
    node: NodeId,
    context: &StepContext<'_>,
) -> Result<Vec<Member>, Refused> {
    if *context.by != Controller::Operator {
        return Err(rule(
            "M3",
            "only an operator may choose which data to lose".into(),
        ));
    }
    if chain.phase == ChainPhase::Creating {
        return Err(rule(
            "C4",
            "the chain has never served, so there is nothing to recover: remove the members that are gone".into(),
        ));
    }
    let info = context.nodes.get(&node).ok_or(Refused::NoNode(node))?;
    if let Some(at) = chain.position(node)
        && info.disk != chain.members[at].disk
    {
        return Err(rule(
            "C4",
            format!(
                "node {node} has registered another disk: the data that it had as a member is gone"
            ),
        ));
    }
    // The node need not be a member: one that was removed just before the others were lost may
    // still have the data.
    Ok(vec![Member {
        node,
        disk: info.disk,
        joined_epoch: chain.epoch.next(),
    }])
}

/// Returns the refusal for adding a node that already has a member entry (C4).
pub(in crate::state) fn entry_exists(chain: &ChainConfig, info: &NodeInfo) -> Refused {
    match chain.member(info.node, info.disk) {
        Some(_) => Refused::Invalid(format!(
            "node {} is already a member of shard {}",
            info.node, chain.shard
        )),
        None => rule(
            "C4",
            format!(
                "node {} is still listed with its former disk: remove that entry first",
                info.node
            ),
        ),
    }
}

pub(in crate::state) fn full(chain: &ChainConfig) -> Refused {
    Refused::Invalid(format!(
        "shard {} already has the maximum of {} members: remove one first",
        chain.shard,
        chain.members.len()
    ))
}

pub(in crate::state) fn rule(rule: &str, why: String) -> Refused {
    Refused::Rule {
        rule: rule.into(),
        why,
    }
}

pub(in crate::state) fn no_member(chain: &ChainConfig, node: NodeId) -> Refused {
    Refused::Invalid(format!(
        "node {node} is not a member of shard {}: see `catena chain show {}`",
        chain.shard, chain.shard
    ))
}

/// Returns the members that are not in sync.
pub(in crate::state) fn outside(
    chain: &ChainConfig,
    in_sync: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let nodes = chain.members.iter().map(|m| m.node);
    nodes.filter(|n| !in_sync.contains(n)).collect()
}

pub(in crate::state) fn named(nodes: &BTreeSet<NodeId>) -> String {
    let list: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    let word = if list.len() == 1 { "node" } else { "nodes" };
    format!("{word} {}", list.join(", "))
}
