//! Nodes that were asked to stop: they leave their chains first, so that nobody has to miss them.
//!
//! Such a removal is planned, and no exclusion: the node lives and says so itself,
//! the evidence is that of a live member (M2), and it costs no budget. It counts as
//! having left lately, so that it follows again as soon as it is back.

use std::collections::BTreeSet;

use catena_proto::ids::{NodeId, ShardId};

use super::evidence::evidence;
use crate::control::discrepancy::Discrepancy;
use crate::control::round::Round;
use crate::state::{ChainStep, Controller, Evidence, Removal};

/// Takes every node that leaves out of every chain that two in sync stay in, or one if the chain has its wanted length.
/// The others keep it: whoever stops one node after the other does not shrink a chain to one disk, and each comes back
/// to what it was.
pub(crate) fn run(round: &mut Round<'_>) {
    let leaving: BTreeSet<NodeId> = round.found.iter().filter_map(leaves).collect();
    if leaving.is_empty() {
        return;
    }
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
                // What is missing comes with a fellow's next report, or the node stops without it.
                let found = evidence(round.desired, round.observed, chain.shard, *node, round.now);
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

/// Whoever was asked to stop and is silent by now has stopped, and one that says nothing may have.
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
