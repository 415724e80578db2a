//! Notices replicas that have work to do and make no progress, by comparing a node's reports.

use std::collections::BTreeMap;

use catena_proto::ids::ShardId;
use catena_proto::report::{ReplicaReport, ReplicaRole, Report};
use catena_proto::time::Mono;

/// The time since which each of a node's waiting replicas has made no progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Standstills(BTreeMap<ShardId, Mono>);

impl Standstills {
    pub(super) fn since(&self, shard: ShardId) -> Option<Mono> {
        self.0.get(&shard).copied()
    }

    /// Records a report. The replicas of the `previous` one are sorted by shard.
    pub(super) fn record(&mut self, now: Mono, previous: &[ReplicaReport], report: &Report) {
        let before = |replica: &ReplicaReport| {
            let at = previous.binary_search_by_key(&replica.shard, |before| before.shard);
            at.ok().map(|at| &previous[at])
        };
        // A node receives only a few state transfers at once. The others wait for their turn.
        let mut transfers = report.replicas.iter().filter(|replica| is_copying(replica));
        let is_receiving =
            transfers.any(|now| before(now).is_some_and(|b| b.copied_bytes != now.copied_bytes));
        let waiting = report.replicas.iter().filter(|replica| is_waiting(replica));
        let standstills = waiting.map(|replica| {
            let is_still = before(replica).is_some_and(|before| !has_advanced(before, replica))
                && !(is_receiving && is_copying(replica));
            match self.since(replica.shard) {
                Some(since) if is_still => (replica.shard, since),
                _ => (replica.shard, now),
            }
        });
        self.0 = standstills.collect();
    }
}

fn is_copying(replica: &ReplicaReport) -> bool {
    replica.standing == ReplicaRole::Learner && replica.copying
}

/// Returns true if the replica needs its peers in order to go on.
fn is_waiting(replica: &ReplicaReport) -> bool {
    match replica.standing {
        // An idle chain shows by its leases that a write could pass.
        ReplicaRole::Member(_) => replica.last > replica.commit || !replica.serving_reads,
        // The positions stand still during a state transfer, so a learner of an older release, which
        // reports nothing else, cannot be judged then.
        ReplicaRole::Learner => replica.copied_bytes.is_some() || !replica.copying,
        ReplicaRole::Outside => false,
    }
}

fn has_advanced(before: &ReplicaReport, now: &ReplicaReport) -> bool {
    match (before.standing, now.standing) {
        (ReplicaRole::Member(_), ReplicaRole::Member(_)) => now.commit != before.commit,
        (ReplicaRole::Learner, ReplicaRole::Learner) => {
            let position = |r: &ReplicaReport| (r.epoch, r.copied_bytes, r.durable, r.applied);
            position(now) != position(before)
        }
        _ => true,
    }
}
