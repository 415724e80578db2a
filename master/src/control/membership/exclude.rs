//! Exclusion of failed members: finds suspects, requires enough certainty, and applies the rate and
//! quantity budgets.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::NodeInfo;
use catena_proto::ids::{NodeId, ShardId};

use super::evidence::{NoEvidence, evidence};
use super::stale::describe_lag;
use super::{full_disk, slow};
use crate::control::discrepancy::{AbsenceReason, Discrepancy};
use crate::control::limits::{
    ALARM_AFTER, EXCLUSION_INTERVAL, LINK_BROKEN_AFTER, NEW_LEADER_GRACE, OVERLOAD_PATIENCE,
    STALE_EXCLUDED_AFTER, THROTTLE_PATIENCE, UNFORKED_EXCLUDED_AFTER, out_of_service_max,
};
use crate::control::observe::failure_detector::{
    Unconfirmed, choose_link_end, confirming_peers, lost_to_all_peers,
};
use crate::control::observe::history::wall_distance;
use crate::control::round::Round;
use crate::control::split;
use crate::state::{ChainStep, Evidence, Mutant, Removal};

/// The prefix of a hold's cause in the event log, which operators search for.
const HOLD: &str = "SUSPICION_HOLD";
pub(crate) const OVERRIDE: &str = "`catena chain remove-member SHARD NODE` overrides this";

/// A node that should be excluded.
pub(super) struct Suspect {
    pub(super) node: NodeId,
    /// The cause, for the event log.
    pub(super) why: String,
    /// The age of the discrepancy.
    pub(super) age: Duration,
    /// The shards to remove the node from; `None` means all.
    pub(super) shards: Option<BTreeSet<ShardId>>,
}

/// Excludes at most one node, from every chain that can spare it. Raises a hold for each exclusion
/// that is withheld.
pub(crate) fn run(round: &mut Round<'_>) {
    let mut suspects = unrecoverable(round);
    suspects.extend(dead(round));
    suspects.extend(partitioned(round));
    suspects.extend(stale(round));
    suspects.extend(full(round));
    suspects.extend(slow::suspects(round));
    blocked(round);
    let mut named = BTreeSet::new();
    let mut excluded = false;
    for suspect in suspects {
        if named.insert(suspect.node) {
            excluded |= exclude(round, &suspect, excluded);
        }
    }
}

/// Returns members that can never recover: entries with a replaced disk (C4), heads that lost
/// their data (S2), and members that ceded keys (P5). The node itself reported this, so no peer
/// needs to confirm it.
fn unrecoverable(round: &Round<'_>) -> Vec<Suspect> {
    let mut suspects: Vec<Suspect> = Vec::new();
    for discrepancy in round.found {
        let (Discrepancy::WrongDisk { shard, node, .. }
        | Discrepancy::Ceded { shard, node }
        | Discrepancy::HeadUnsynced { shard, node }) = discrepancy
        else {
            continue;
        };
        let may_fork = matches!(discrepancy, Discrepancy::HeadUnsynced { .. })
            && split::creating(round.desired, *shard)
                .is_some_and(|it| round.desired.awaited_forks(it).any(|other| other == *node));
        if may_fork && round.age(discrepancy) < UNFORKED_EXCLUDED_AFTER {
            continue;
        }
        if let Some(held) = suspects.iter_mut().find(|s| s.node == *node) {
            held.shards.get_or_insert_default().insert(*shard);
            continue;
        }
        suspects.push(Suspect {
            node: *node,
            why: discrepancy.to_string(),
            age: round.age(discrepancy),
            shards: Some(BTreeSet::from([*shard])),
        });
    }
    suspects
}

/// Returns the unreachable nodes whose failure a peer confirms.
fn dead(round: &mut Round<'_>) -> Vec<Suspect> {
    let is_early = !is_grace_over(round);
    let gone: Vec<(NodeId, AbsenceReason, Duration)> = round
        .found
        .iter()
        .filter_map(|d| match d {
            Discrepancy::SeemsDead { node, sign } => Some((*node, *sign, round.age(d))),
            _ => None,
        })
        .collect();
    let serving = round.serving.len();
    // If most nodes are unreachable at once, this master is more likely the partitioned one.
    if gone.len() * 2 > serving {
        if !is_early && gone.iter().any(|(_, _, age)| *age >= ALARM_AFTER) {
            let nodes = join_ids(gone.iter().map(|(node, _, _)| *node));
            let cause = format!(
                "{HOLD}: this leader cannot reach {} of {serving} nodes in service ({nodes}): \
                 it may be partitioned itself, and excludes none of them; {OVERRIDE}",
                gone.len()
            );
            round.alarms.hold("cluster".to_owned(), cause);
        }
        return Vec::new();
    }
    let mut judged: BTreeSet<NodeId> = gone.iter().map(|(node, _, _)| *node).collect();
    if is_early {
        judged = lost_to_all_peers(round.config, round.observed, judged, round.now);
        if round.desired.has_mutant(Mutant::LostNodeAwaited) {
            judged.clear();
        }
    }
    let mut confirmations = confirming_peers(round.config, round.observed, &judged, round.now);
    let mut suspects = Vec::new();
    for (node, sign, age) in gone {
        let may_be_throttled = sign == AbsenceReason::Silent
            && round.health(node).is_throttled
            && age < THROTTLE_PATIENCE;
        let Some(confirmation) = confirmations.remove(&node).filter(|_| !may_be_throttled) else {
            continue;
        };
        let missed = format!("node {node} {}", sign.as_str());
        match confirmation {
            Ok(by) => suspects.push(Suspect {
                node,
                why: format!("{missed}, and node {by} reports a broken link to it"),
                age,
                shards: None,
            }),
            Err(_) if round.desired.has_mutant(Mutant::UnwitnessedExclusion) => {
                suspects.push(Suspect {
                    node,
                    why: missed,
                    age,
                    shards: None,
                })
            }
            Err(why) if age >= ALARM_AFTER && !is_early => {
                let why = match why {
                    Unconfirmed::StillReachable(by) => format!("node {by} can still reach it"),
                    Unconfirmed::NoPeer => "no peer confirms the failure".to_owned(),
                };
                let cause = format!("{HOLD}: {missed}, but {why}: it is not excluded; {OVERRIDE}");
                round.alarms.hold(format!("node {node}"), cause);
            }
            Err(_) => {}
        }
    }
    suspects
}

/// Returns true if this leader may declare nodes dead: its grace period is over, or all nodes have
/// subscribed.
fn is_grace_over(round: &Round<'_>) -> bool {
    let mut registered = round.config.nodes.keys();
    round.now.since(round.observed.leader_since()) >= NEW_LEADER_GRACE
        || registered.all(|node| round.observed.node(*node).is_some())
}

/// Returns one end of each link that is broken although both ends report to this master.
fn partitioned(round: &Round<'_>) -> Vec<Suspect> {
    let age: Vec<(&Discrepancy, (NodeId, NodeId))> = round
        .found
        .iter()
        .filter_map(|d| match d {
            Discrepancy::LinkBroken { low, high } => Some((d, (*low, *high))),
            _ => None,
        })
        .filter(|(d, (low, high))| {
            round.age(d) >= LINK_BROKEN_AFTER + patience(round, *low).max(patience(round, *high))
        })
        .collect();
    let broken: BTreeSet<(NodeId, NodeId)> = age.iter().map(|(_, link)| *link).collect();
    let suspects = age.iter().map(|(discrepancy, link)| {
        let end = choose_link_end(round.config, &broken, *link);
        let (node, stays) = (end.excluded, end.stays);
        Suspect {
            node,
            why: format!(
                "the link between nodes {node} and {stays} is broken although both report; node {node} {}",
                end.reason
            ),
            age: round.age(discrepancy),
            shards: None,
        }
    });
    suspects.collect()
}

/// Returns the additional time that a node gets because it is overloaded.
fn patience(round: &Round<'_>, node: NodeId) -> Duration {
    if round.health(node).is_overloaded {
        OVERLOAD_PATIENCE
    } else {
        Duration::ZERO
    }
}

/// Returns the connected nodes that are stale or refuse pushes, after repeated attempts.
fn stale(round: &mut Round<'_>) -> Vec<Suspect> {
    let mut suspects: Vec<Suspect> = Vec::new();
    for discrepancy in round.found {
        let Some(node) = discrepancy
            .lagging_node()
            .filter(|node| round.serving.contains(node))
        else {
            continue;
        };
        let age = round.age(discrepancy);
        let late =
            age >= STALE_EXCLUDED_AFTER + patience(round, node) && had_time_to_accept(round, node);
        if late && suspects.iter().all(|s| s.node != node) {
            suspects.push(Suspect {
                node,
                why: describe_lag(round, node),
                age,
                shards: None,
            });
        }
    }
    // If most nodes fail to accept a push, the push is more likely at fault.
    let serving = round.serving.len();
    if suspects.len() * 2 > serving && serving > 1 {
        let nodes = join_ids(suspects.iter().map(|s| s.node));
        let cause = format!(
            "{HOLD}: {} of {} nodes in service are stale or refuse the config ({nodes}): the \
             config may be at fault, so none of them is excluded; {OVERRIDE}",
            suspects.len(),
            serving
        );
        round.alarms.hold("pushes".to_owned(), cause);
        return Vec::new();
    }
    suspects
}

/// Returns the members with full disks whose removal lets their chains accept writes again.
fn full(round: &Round<'_>) -> Vec<Suspect> {
    let suspect = |(node, shards): (NodeId, BTreeSet<ShardId>)| {
        let full = Discrepancy::DiskFull { node };
        Suspect {
            node,
            why: format!("{full}, and a node with free space can replace it"),
            age: round.age(&full),
            shards: Some(shards),
        }
    };
    full_disk::removals(round)
        .into_iter()
        .map(suspect)
        .collect()
}

/// Returns true if the node is reporting and has had enough time to accept its push. A master that
/// is slow to push must not blame the node. Silent nodes are left to failure detection.
fn had_time_to_accept(round: &Round<'_>, node: NodeId) -> bool {
    round.observed.node(node).is_some_and(|seen| {
        // An acknowledgment precedes the report that shows whether the config is in effect.
        let due = round.observed.position_due(node, round.desired.position());
        let has_it = (seen.last.as_ref()).is_some_and(|last| {
            let (acked, effective) = (last.report.acked, last.report.effective);
            // While the config keeps changing, no report is of the newest one.
            acked >= due || (seen.acked >= due && effective < acked)
        });
        let unanswered = seen.unanswered_since;
        let long = unanswered.is_some_and(|at| round.now.since(at) >= STALE_EXCLUDED_AFTER);
        let refuses = seen.refusal.is_some();
        seen.is_reporting(round.now)
            && !seen.is_catching_up(round.now)
            && (has_it || long || refuses)
    })
}

/// Raises an alarm for each chain that waits for an in-sync member (M3), unless most of the cluster
/// is unreachable.
fn blocked(round: &mut Round<'_>) {
    if !is_grace_over(round) {
        return;
    }
    let gone = |d: &&Discrepancy| matches!(d, Discrepancy::SeemsDead { .. });
    let unseen = round.found.iter().filter(gone).count() * 2 > round.serving.len();
    for discrepancy in round.found {
        let Discrepancy::Blocked { shard } = discrepancy else {
            continue;
        };
        if unseen || round.age(discrepancy) < ALARM_AFTER {
            continue;
        }
        let in_sync = round.desired.shard(*shard).map(|r| r.in_sync().clone());
        let in_sync = in_sync.unwrap_or_default();
        let cause = if in_sync.is_empty() {
            format!(
                "no member of shard {shard} is in sync (M3), so it waits; \
                 `catena why chain/{shard}` shows how to recover with data loss"
            )
        } else {
            format!(
                "{discrepancy} (nodes {}): bring one of them back (M3); \
                 `catena why chain/{shard}` shows how to recover with data loss",
                join_ids(in_sync.into_iter())
            )
        };
        round.alarms.alarm(format!("shard {shard}"), cause);
    }
}

/// Removes a suspect from every chain that can spare it. Returns false if nothing was proposed.
/// `another` is true if this round has already excluded a node.
fn exclude(round: &mut Round<'_>, suspect: &Suspect, another: bool) -> bool {
    let node = suspect.node;
    let noted = suspect.age >= ALARM_AFTER;
    let mut removals: Vec<(ShardId, Evidence)> = Vec::new();
    let chains = round.config.chains.values();
    let of = |shard: &ShardId| suspect.shards.as_ref().is_none_or(|s| s.contains(shard));
    for chain in chains.filter(|c| c.position(node).is_some() && of(&c.shard)) {
        let shard = chain.shard;
        if round.is_changed(shard) {
            continue;
        }
        match evidence(round.desired, round.observed, shard, node, round.now) {
            Ok(evidence) => removals.push((shard, evidence)),
            // Another member of a new shard is about to be in sync.
            Err(_) if split::expects_fork(round.desired, round.observed, shard, round.now) => {}
            Err(NoEvidence::LastInSync { .. } | NoEvidence::OnlyMember { .. }) if noted => {
                let cause = format!(
                    "{}; it is the last in-sync member of shard {shard} and is not excluded: bring it back",
                    suspect.why
                );
                round
                    .alarms
                    .alarm(format!("shard {shard} node {node}"), cause);
            }
            // A report is missing; it arrives within a second.
            Err(_) => {}
        }
    }
    if removals.is_empty() {
        return false;
    }
    let over = rate(round, node).and_then(|()| match out_of_service(round, node) {
        // Removing a member that is not in sync loses nothing, and may be what lets the chain heal.
        // It is always allowed (M2).
        Err(_) if removals.iter().any(|(_, e)| *e == Evidence::Unsynced) => {
            removals.retain(|(_, e)| *e == Evidence::Unsynced);
            Ok(())
        }
        other => other,
    });
    if let Err(why) = over {
        if noted {
            let cause = format!("{HOLD}: {}; {}; {OVERRIDE}", suspect.why, why.text());
            round.alarms.hold(format!("node {node}"), cause);
            if let BudgetExceeded::Half { .. } = why {
                round.alarms.alarm("cluster".to_owned(), why.text());
            }
        }
        return false;
    }
    if another {
        // One node per round, so that the next round's budget includes this round's exclusion.
        return false;
    }
    for (shard, evidence) in removals {
        let removal = Removal { node, evidence };
        let step = ChainStep::Remove(vec![removal]);
        round.reconfigure(shard, suspect.why.clone(), step);
    }
    true
}

/// The exclusion budget that is used up.
enum BudgetExceeded {
    Rate {
        node: NodeId,
    },
    Half {
        of: String,
        out: Vec<NodeId>,
        max: usize,
    },
}

impl BudgetExceeded {
    fn text(&self) -> String {
        match self {
            Self::Rate { node } => format!(
                "node {node} was excluded less than {} s ago and its chains have not healed",
                EXCLUSION_INTERVAL.as_secs()
            ),
            Self::Half { of, out, max } => format!(
                "already out of service in {of}: {}; at most {max} may be out of service at once",
                join_ids(out.iter().copied())
            ),
        }
    }
}

/// Checks the exclusion rate limit: no other node may have been excluded within
/// [`EXCLUSION_INTERVAL`], unless its chains have healed. The limit covers dead, stale and refusing
/// nodes together, and is derived from the event log.
fn rate(round: &Round<'_>, node: NodeId) -> Result<(), BudgetExceeded> {
    let recent = round.history.exclusions.iter().rev().find(|e| {
        e.node != node
            && wall_distance(round.wall, e.at) < EXCLUSION_INTERVAL
            && !has_healed(round, e.shard)
    });
    recent.map_or(Ok(()), |other| {
        Err(BudgetExceeded::Rate { node: other.node })
    })
}

/// Checks that at most half of the cluster's nodes, and of the zone's, would be out of service.
fn out_of_service(round: &Round<'_>, node: NodeId) -> Result<(), BudgetExceeded> {
    let zone = round.config.nodes.get(&node).map_or("", |info| &info.zone);
    half(round, node, "the cluster".to_owned(), |_| true)?;
    if zone.is_empty() {
        return Ok(());
    }
    half(round, node, format!("zone {zone}"), |info| {
        info.zone == zone
    })
}

fn half(
    round: &Round<'_>,
    node: NodeId,
    of: String,
    within: impl Fn(&NodeInfo) -> bool,
) -> Result<(), BudgetExceeded> {
    let nodes: Vec<NodeId> = round
        .config
        .nodes
        .values()
        .filter(|info| within(info) && !is_draining(round, info.node))
        .map(|info| info.node)
        .collect();
    let exclusions = round.history.exclusions.iter();
    let unhealed: BTreeSet<NodeId> = exclusions
        .filter(|e| !has_healed(round, e.shard))
        .map(|e| e.node)
        .collect();
    let others = nodes.iter().copied().filter(|n| *n != node);
    let out: Vec<NodeId> = others.filter(|n| is_out(round, &unhealed, *n)).collect();
    let max = out_of_service_max(nodes.len());
    if out.len() < max || round.desired.has_mutant(Mutant::HalfExceeded) {
        Ok(())
    } else {
        Err(BudgetExceeded::Half { of, out, max })
    }
}

/// Returns true if an operator has drained the node completely, so it may be shut down and does not
/// count as lost. A node that died before it was replaced still counts.
fn is_draining(round: &Round<'_>, node: NodeId) -> bool {
    round.desired.is_draining(node)
        && !round.history.out.contains(&node)
        && !round.serving.contains(&node)
}

/// Returns true if the node is out of service: excluded and either unhealthy or not yet replaced
/// (`unhealed`), or an unhealthy spare.
fn is_out(round: &Round<'_>, unhealed: &BTreeSet<NodeId>, node: NodeId) -> bool {
    let well = round.is_healthy(node);
    let excluded = round.history.out.contains(&node);
    let serving = round.serving.contains(&node);
    let is_missed = unhealed.contains(&node) && !slow::is_resting(round, node);
    (excluded && (!well || is_missed)) || (!serving && !well)
}

/// Returns true if the chain has its desired length again, with every member in sync.
pub(super) fn has_healed(round: &Round<'_>, shard: ShardId) -> bool {
    round.shard(shard).is_none_or(|(chain, record)| {
        chain.members.len() >= round.desired.replicas_wanted()
            && chain
                .members
                .iter()
                .all(|m| record.in_sync().contains(&m.node))
    })
}

fn join_ids(nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes: Vec<String> = nodes.map(|n| n.to_string()).collect();
    nodes.join(", ")
}
