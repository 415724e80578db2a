//! Graceful shutdown: a node that is stopping leaves its chains first, so that no failure has to be
//! detected.
//!
//! This removal is planned, not an exclusion. It uses the evidence for a live member (M2) and no
//! budget. The node counts as a recent member, so it rejoins as soon as it is back.

use std::collections::BTreeSet;

use catena_proto::ids::{NodeId, ShardId};

use super::exclusion::evidence::evidence;
use crate::control::discrepancy::Discrepancy;
use crate::control::round::Round;
use crate::state::{ChainStep, Controller, Evidence, Removal};

/// Removes each stopping node from the chains that keep two in-sync members, or one if the chain
/// has its desired length. Other chains keep the node, so that stopping nodes one after another
/// does not shrink a chain to a single disk. So does a chain whose floor needs the node.
pub(crate) fn run(round: &mut Round<'_>) {
    let leaving: BTreeSet<NodeId> = round.found.iter().filter_map(leaves).collect();
    if leaving.is_empty() {
        return;
    }
    // The ledger counts a removal by the membership controller as a failure, and a few restarts
    // would then penalize the node.
    let by = std::mem::replace(&mut round.by, Controller::System);
    for node in &leaving {
        let chains = round.config.chains.values();
        let removals: Vec<(ShardId, Evidence)> = chains
            .filter(|chain| chain.position(*node).is_some() && !round.is_changed(chain.shard))
            .filter(|chain| {
                let record = round.desired.shard(chain.shard);
                let stay = record.map_or(0, |r| {
                    let in_sync = r.in_sync().iter();
                    in_sync.filter(|n| stays(round, **n)).count()
                });
                let is_full_length = chain.members.len() >= round.desired.replicas_wanted();
                stay >= 2 || (stay == 1 && is_full_length)
            })
            .filter_map(|chain| {
                // Missing evidence arrives with a peer's next report. Otherwise the node stops as a
                // member.
                let found = evidence(round, chain.shard, *node);
                Some((chain.shard, found.ok()?))
            })
            .collect();
        for (shard, evidence) in removals {
            let removal = Removal {
                node: *node,
                evidence,
            };
            let cause = Discrepancy::Leaving { node: *node }.to_string();
            round.reconfigure(shard, cause, ChainStep::Remove(vec![removal]));
        }
    }
    round.by = by;
}

/// Returns true if the node is reporting and not stopping. A silent node may have stopped already.
fn stays(round: &Round<'_>, node: NodeId) -> bool {
    let seen = round.observed.node(node);
    let last = seen.and_then(|seen| seen.last.as_ref());
    round.observed.is_reporting(node, round.now)
        && last.is_some_and(|measured| !measured.report.leaving)
}

const fn leaves(discrepancy: &Discrepancy) -> Option<NodeId> {
    match discrepancy {
        Discrepancy::Leaving { node } => Some(*node),
        _ => None,
    }
}
