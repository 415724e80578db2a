//! Exclusions: who is suspected, whether that is certain enough, and whether the budget allows it.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::NodeInfo;
use catena_proto::ids::{NodeId, ShardId};

use super::evidence::{NoEvidence, evidence};
use super::full_disk;
use super::stale::describe_lag;
use crate::control::discrepancy::{AbsenceReason, Discrepancy};
use crate::control::limits::{
    ALARM_AFTER, EXCLUSION_INTERVAL, LINK_BROKEN_AFTER, NEW_LEADER_GRACE, STALE_EXCLUDED_AFTER,
    out_of_service_max,
};
use crate::control::observe::failure_detector::{Unconfirmed, choose_link_end, confirming_peer};
use crate::control::observe::history::wall_distance;
use crate::control::round::Round;
use crate::state::{ChainStep, Evidence, Mutant, Removal};

/// The words under which operators find a hold, and the way past it.
const HOLD: &str = "SUSPICION_HOLD";
pub(crate) const OVERRIDE: &str = "`catena chain remove-member SHARD NODE` overrides this";

/// A node that should go.
struct Suspect {
    node: NodeId,
    /// Why, for the event log.
    why: String,
    /// For how long.
    age: Duration,
    /// Only from these shards; `None` is all.
    shards: Option<BTreeSet<ShardId>>,
}

/// Excludes at most one node, from every chain that can do without it; what is held is noted.
pub(crate) fn run(round: &mut Round<'_>) {
    let mut suspects = unrecoverable(round);
    suspects.extend(dead(round));
    suspects.extend(partitioned(round));
    suspects.extend(stale(round));
    suspects.extend(full(round));
    blocked(round);
    let mut named = BTreeSet::new();
    let mut excluded = false;
    for suspect in suspects {
        if named.insert(suspect.node) {
            excluded |= exclude(round, &suspect, excluded);
        }
    }
}

/// C4, S2: an entry with a disk that is no more never comes back, nor does a head that lost its data. The node itself
/// said so: no other witness is needed.
fn unrecoverable(round: &Round<'_>) -> Vec<Suspect> {
    let mut suspects: Vec<Suspect> = Vec::new();
    for discrepancy in round.found {
        let (Discrepancy::WrongDisk { shard, node, .. }
        | Discrepancy::HeadUnsynced { shard, node }) = discrepancy
        else {
            continue;
        };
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

/// Nodes that give no sign of life, and of which a fellow bears witness that they are dead.
fn dead(round: &mut Round<'_>) -> Vec<Suspect> {
    if !is_grace_over(round) {
        return Vec::new();
    }
    let gone: Vec<(NodeId, AbsenceReason, Duration)> = round
        .found
        .iter()
        .filter_map(|d| match d {
            Discrepancy::SeemsDead { node, sign } => Some((*node, *sign, round.age(d))),
            _ => None,
        })
        .collect();
    let serving = round.serving.len();
    // FAULTS 20: when most are gone at once, it is more likely this master that is cut off.
    if gone.len() * 2 > serving {
        if gone.iter().any(|(_, _, age)| *age >= ALARM_AFTER) {
            let nodes = join_ids(gone.iter().map(|(node, _, _)| *node));
            let cause = format!(
                "{HOLD}: {} of {serving} nodes in service give this leader no sign of life ({nodes}): it may be cut off itself, and excludes none of them; {OVERRIDE}",
                gone.len()
            );
            round.alarms.hold("cluster".to_owned(), cause);
        }
        return Vec::new();
    }
    let mut suspects = Vec::new();
    for (node, sign, age) in gone {
        let missed = format!("node {node} {}", sign.as_str());
        match confirming_peer(round.config, round.observed, node, round.now) {
            Ok(by) => suspects.push(Suspect {
                node,
                why: format!("{missed}, and node {by} reports that its link to it is broken"),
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
            Err(why) if age >= ALARM_AFTER => {
                let why = match why {
                    Unconfirmed::StillReachable(by) => format!("node {by} still hears it"),
                    Unconfirmed::NoPeer => "no node that reports bears witness".to_owned(),
                };
                let cause = format!("{HOLD}: {missed}, but {why}: it is not excluded; {OVERRIDE}");
                round.alarms.hold(format!("node {node}"), cause);
            }
            Err(_) => {}
        }
    }
    suspects
}

/// Whether this leader has been there long enough to call anybody dead.
fn is_grace_over(round: &Round<'_>) -> bool {
    let mut registered = round.config.nodes.keys();
    round.now.since(round.observed.leader_since()) >= NEW_LEADER_GRACE
        || registered.all(|node| round.observed.node(*node).is_some())
}

/// Nodes that reach this master and not their neighbours. Each broken link has two ends, and one of them goes.
fn partitioned(round: &Round<'_>) -> Vec<Suspect> {
    let age: Vec<(&Discrepancy, (NodeId, NodeId))> = round
        .found
        .iter()
        .filter(|d| round.age(d) >= LINK_BROKEN_AFTER)
        .filter_map(|d| match d {
            Discrepancy::LinkBroken { low, high } => Some((d, (*low, *high))),
            _ => None,
        })
        .collect();
    let broken: BTreeSet<(NodeId, NodeId)> = age.iter().map(|(_, link)| *link).collect();
    let suspects = age.iter().map(|(discrepancy, link)| {
        let end = choose_link_end(round.config, &broken, *link);
        let (node, stays) = (end.excluded, end.stays);
        Suspect {
            node,
            why: format!(
                "the link of nodes {node} and {stays} is broken though both report; node {node} {}",
                end.reason
            ),
            age: round.age(discrepancy),
            shards: None,
        }
    });
    suspects.collect()
}

/// Connected nodes that stay behind, or refuse, although they had their pushes.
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
        let late = age >= STALE_EXCLUDED_AFTER && had_time_to_accept(round, node);
        if late && suspects.iter().all(|s| s.node != node) {
            suspects.push(Suspect {
                node,
                why: describe_lag(round, node),
                age,
                shards: None,
            });
        }
    }
    // When most of them refuse the same thing, the thing is bad, not the nodes.
    let serving = round.serving.len();
    if suspects.len() * 2 > serving && serving > 1 {
        let nodes = join_ids(suspects.iter().map(|s| s.node));
        let cause = format!(
            "{HOLD}: {} of {} nodes in service stay behind or refuse ({nodes}): what is pushed may be bad, and none of them is excluded; {OVERRIDE}",
            suspects.len(),
            serving
        );
        round.alarms.hold("pushes".to_owned(), cause);
        return Vec::new();
    }
    suspects
}

/// Members with full disks, in the chains that accept writes again without them.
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

/// It reports, so that it could answer, and what it lacks was on its way for long enough: a master that is slow to
/// push must not blame the node. A silent one is a matter for witnesses.
fn had_time_to_accept(round: &Round<'_>, node: NodeId) -> bool {
    round.observed.node(node).is_some_and(|seen| {
        let has_it = seen.acked >= round.desired.position();
        let unanswered = seen.unanswered_since;
        let long = unanswered.is_some_and(|at| round.now.since(at) >= STALE_EXCLUDED_AFTER);
        let refuses = seen.refusal.is_some();
        seen.is_reporting(round.now)
            && !seen.is_catching_up(round.now)
            && (has_it || long || refuses)
    })
}

/// Chains that wait for a member in sync (M3); nothing is said while most of the cluster is out of sight.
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
                "no member of shard {shard} is in sync (M3): it waits; `catena why chain/{shard}` shows the way out that loses data"
            )
        } else {
            format!(
                "{discrepancy} (nodes {}): bring one of them back (M3); `catena why chain/{shard}` shows the way out that loses data",
                join_ids(in_sync.into_iter())
            )
        };
        round.alarms.alarm(format!("shard {shard}"), cause);
    }
}

/// Takes one suspect out of every chain that can do without it. False if nothing was proposed.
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
            Err(NoEvidence::LastInSync { .. } | NoEvidence::OnlyMember { .. }) if noted => {
                let cause = format!(
                    "{}; it is the last in-sync member of shard {shard} and is not excluded: bring it back",
                    suspect.why
                );
                round
                    .alarms
                    .alarm(format!("shard {shard} node {node}"), cause);
            }
            // Somebody's report is missing: it comes within a second.
            Err(_) => {}
        }
    }
    if removals.is_empty() {
        return false;
    }
    let over = rate(round, node).and_then(|()| match out_of_service(round, node) {
        // What is not in sync is no loss, and may be just what keeps its chain from healing: it may always go (M2).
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
        // One node a call: in the next one the budget counts this call's.
        return false;
    }
    for (shard, evidence) in removals {
        let removal = Removal { node, evidence };
        let step = ChainStep::Remove(vec![removal]);
        round.reconfigure(shard, suspect.why.clone(), step);
    }
    true
}

/// What of the budget is used up.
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
                "out of service in {of} already: {}; the loop leaves at most {max} out at once",
                join_ids(out.iter().copied())
            ),
        }
    }
}

/// One node at once, then one each time that [`EXCLUSION_INTERVAL`] has passed: for dead, stale and refusing ones
/// together, derived from the event log.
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

/// Never past half of the cluster's nodes, nor of a zone's, without an operator.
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

/// In no chain because an operator wants it so: it may be switched off, and is no loss. One that died before others had
/// taken its places is one all the same.
fn is_draining(round: &Round<'_>, node: NodeId) -> bool {
    round.desired.is_draining(node)
        && !round.history.out.contains(&node)
        && !round.serving.contains(&node)
}

/// Taken out by the loop and not made up for (`unhealed` have a chain that is not), or simply of no use: a dead spare
/// counts as well.
fn is_out(round: &Round<'_>, unhealed: &BTreeSet<NodeId>, node: NodeId) -> bool {
    let well = round.is_healthy(node);
    let excluded = round.history.out.contains(&node);
    let serving = round.serving.contains(&node);
    (excluded && (!well || unhealed.contains(&node))) || (!serving && !well)
}

/// The shard's chain has its wanted length again, all of it in sync: it could lose another member.
fn has_healed(round: &Round<'_>, shard: ShardId) -> bool {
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
