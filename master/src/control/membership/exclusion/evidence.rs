//! Builds the evidence that rule M2 requires for removing a member, from the leader's observations.

use catena_proto::config::{ChainConfig, ChainPhase};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::time::Mono;

use crate::control::observe::reachability::{PeerEvidence, Reachability};
use crate::control::observe::{Observed, ObservedNode};
use crate::control::round::Round;
use crate::control::split;
use crate::state::{Evidence, MasterState, Mutant, PendingSplit, TooFewCopies};

/// The reason why a removal has no evidence. Its message includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoEvidence {
    #[error("node {node} is not a member of shard {shard}: see `catena chain show {shard}`")]
    NotMember { shard: ShardId, node: NodeId },
    #[error("node {node} is the only member of shard {shard}: append another one first")]
    OnlyMember { shard: ShardId, node: NodeId },
    #[error(
        "M2 forbids it: node {node} is the last in-sync member of shard {shard}; append \
         another member first, or wait until one is in sync"
    )]
    LastInSync { shard: ShardId, node: NodeId },
    #[error(
        "M3 forbids it: no member of shard {shard} is in sync, so the chain waits for one; \
         see `catena why chain/{shard}`"
    )]
    NoneInSync { shard: ShardId },
    #[error(
        "P1 forbids it for now: shard {shard} has no data until the split of shard {parent} \
         commits; remove the node from shard {parent} first"
    )]
    NotForked { shard: ShardId, parent: ShardId },
    #[error(
        "M2 forbids it for now: no other in-sync member of shard {shard} has reported epoch \
         {epoch} to this leader since its last contact with node {node}; retry in a second"
    )]
    NoReport {
        shard: ShardId,
        node: NodeId,
        epoch: Epoch,
    },
    #[error(transparent)]
    BelowFloor(#[from] TooFewCopies),
}

/// Returns the evidence that allows `node` to be removed from `shard` (M2). Controllers and
/// operator requests both use it.
///
/// An unreachable node whose failure a peer confirms gives [`Evidence::SeemsDead`]. Any other
/// in-sync node gives [`Evidence::Lives`], from a peer that currently reports the chain's epoch.
/// Such a removal is voluntary, and is refused if the chain's floor needs the node. The caller
/// decides whether the node should be removed.
///
/// # Errors
/// A message for operators with the violated rule or the missing report, and the remedy.
pub fn removal_evidence(
    desired: &MasterState,
    observed: &Observed,
    shard: ShardId,
    node: NodeId,
    now: Mono,
) -> Result<Evidence, String> {
    let sources = Sources {
        desired,
        observed,
        reachability: &Reachability::of(desired, observed, now),
        now,
    };
    gather_voluntary(sources, shard, node).map_err(|error| error.to_string())
}

/// Like [`removal_evidence`], for the removal of one member by a controller.
pub(in crate::control) fn evidence(
    round: &Round<'_>,
    shard: ShardId,
    node: NodeId,
) -> Result<Evidence, NoEvidence> {
    gather_voluntary(Sources::of(round), shard, node)
}

/// Returns true if the chain's floor allows `node` to leave although it works.
pub(in crate::control) fn keeps_floor(
    round: &Round<'_>,
    chain: &ChainConfig,
    node: NodeId,
) -> bool {
    check_floor(Sources::of(round), chain.shard, node).is_ok()
}

/// Returns the evidence for an exclusion, in which several members may leave at once, regardless of
/// the floor. The evidence comes from a member for which `stays` returns true.
pub(super) fn evidence_among(
    round: &Round<'_>,
    shard: ShardId,
    node: NodeId,
    stays: impl Fn(NodeId) -> bool,
) -> Result<Evidence, NoEvidence> {
    gather(Sources::of(round), shard, node, stays)
}

/// The knowledge from which evidence is built.
#[derive(Clone, Copy)]
struct Sources<'a> {
    desired: &'a MasterState,
    observed: &'a Observed,
    reachability: &'a Reachability,
    now: Mono,
}

impl<'a> Sources<'a> {
    const fn of(round: &'a Round<'_>) -> Self {
        Self {
            desired: round.desired,
            observed: round.observed,
            reachability: &round.reachability,
            now: round.now,
        }
    }
}

/// Checks that the chain keeps its floor without `node`. Unlike the state machine, this also leaves
/// out the members that have just failed or are shutting down.
fn check_floor(sources: Sources<'_>, shard: ShardId, node: NodeId) -> Result<(), TooFewCopies> {
    let in_sync = sources.desired.shard(shard).map(|record| record.in_sync());
    let Some(in_sync) = in_sync.filter(|in_sync| in_sync.contains(&node)) else {
        return Ok(());
    };
    let stays = |other: &&NodeId| {
        let seen = sources.observed.node(**other);
        let has_lost_data = seen
            .and_then(|s| s.replica(shard))
            .is_some_and(|r| !r.synced);
        **other != node
            && sources.reachability.reaches_anyone(**other)
            && !seen.is_some_and(ObservedNode::is_leaving)
            && !has_lost_data
    };
    let copies = in_sync.iter().filter(stays).count();
    sources.desired.check_copies(shard, node, copies)
}

fn gather_voluntary(
    sources: Sources<'_>,
    shard: ShardId,
    node: NodeId,
) -> Result<Evidence, NoEvidence> {
    let evidence = gather(sources, shard, node, |_| true)?;
    // A dead member blocks its chain. Without it, the chain at least serves reads, even below its
    // floor.
    if matches!(evidence, Evidence::Lives { .. }) {
        check_floor(sources, shard, node)?;
    }
    Ok(evidence)
}

fn gather(
    sources: Sources<'_>,
    shard: ShardId,
    node: NodeId,
    stays: impl Fn(NodeId) -> bool,
) -> Result<Evidence, NoEvidence> {
    let Sources {
        desired,
        observed,
        reachability,
        now,
    } = sources;
    let no_member = NoEvidence::NotMember { shard, node };
    let Some((config, record)) = desired.config().zip(desired.shard(shard)) else {
        return Err(no_member);
    };
    let chain = config
        .chains
        .get(&shard)
        .filter(|c| c.position(node).is_some());
    let chain = chain.ok_or(no_member)?;
    if chain.members.len() == 1 {
        return Err(NoEvidence::OnlyMember { shard, node });
    }
    let all_members = chain.members.iter().map(|m| m.node).collect();
    let in_sync = if desired.has_mutant(Mutant::LastInSyncRemoved) {
        &all_members
    } else {
        record.in_sync()
    };
    // C4: the chain has never served, so there is nothing to lose or prove.
    if chain.phase == ChainPhase::Creating {
        return Ok(Evidence::Unsynced);
    }
    if in_sync.is_empty() {
        return Err(match split::creating(desired, shard) {
            Some(PendingSplit { parent, .. }) => NoEvidence::NotForked { shard, parent },
            None => NoEvidence::NoneInSync { shard },
        });
    }
    // Such a member is no copy, so its removal loses nothing.
    if !in_sync.contains(&node) {
        return Ok(Evidence::Unsynced);
    }
    if in_sync.len() == 1 {
        return Err(NoEvidence::LastInSync { shard, node });
    }

    let last_sign = observed.last_sign(node);
    let gone = observed.absence(node, now).is_some();
    let is_current =
        |seen: &ObservedNode| seen.replica(shard).is_some_and(|r| r.epoch == chain.epoch);
    // A survivor must be reporting with the disk in its member entry. If the suspect is
    // unreachable, that report must be newer than the suspect's last contact.
    let staying: Vec<(NodeId, &ObservedNode)> = chain
        .members
        .iter()
        .filter(|m| m.node != node && stays(m.node) && in_sync.contains(&m.node))
        .filter_map(|m| {
            let seen = observed.node(m.node)?;
            let newer = seen.last.as_ref().is_some_and(|r| r.at > last_sign);
            // The survivor may have reported a loss of sync since it was confirmed.
            let ignored = desired.has_mutant(Mutant::LastInSyncRemoved)
                || desired.has_mutant(Mutant::LostSyncIgnored);
            let synced = ignored || seen.replica(shard).is_some_and(|r| r.synced);
            let counts =
                seen.disk == m.disk && synced && seen.is_reporting(now) && (newer || !gone);
            counts.then_some((m.node, seen))
        })
        .collect();
    let current = staying.iter().find(|(_, seen)| is_current(seen));

    if let Some(PeerEvidence::Absent(witness)) = reachability.peer_evidence(node)
        // Prefer a survivor in the current epoch; all of them are in sync.
        && let Some((survivor, seen)) = current.or_else(|| staying.first())
    {
        let reported = seen.last.as_ref().map_or(last_sign, |r| r.at);
        // The leader's monotonic clock means nothing to the other masters, which check this
        // evidence again. They only need to compare the two times.
        return Ok(Evidence::SeemsDead {
            survivor: *survivor,
            survivor_reported: observed.time_in_term(reported),
            last_sign: observed.time_in_term(last_sign),
            witness,
        });
    }
    let (peer, seen) = current.ok_or(NoEvidence::NoReport {
        shard,
        node,
        epoch: chain.epoch,
    })?;
    Ok(Evidence::Lives {
        fellow: *peer,
        epoch: chain.epoch,
        incarnation: seen.incarnation,
    })
}
