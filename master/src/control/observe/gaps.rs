//! Estimates how much a node lacks of a shard, from the replicas that the nodes report.

use std::collections::BTreeMap;

use catena_proto::config::{ChainConfig, ClusterConfig, Learner};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::replica_data::ReplicaData;
use catena_proto::report::ReplicaRole;

use super::Observed;
use crate::state::ledger::Ledger;

/// The size of a small log record, which bounds the number of records that a source retains.
const RECORD_BYTES_MIN: u64 = 64;

/// The data that a node must receive before it can be in sync. A smaller gap sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Gap {
    /// The node's replica lacks this many records, which a member may still have in its log.
    Records(u64),
    /// The node needs a full copy.
    Everything,
}

impl Gap {
    pub(crate) fn of(
        config: &ClusterConfig,
        observed: &Observed,
        chain: &ChainConfig,
        node: NodeId,
    ) -> Self {
        let replica = |node| observed.node(node)?.replica(chain.shard);
        let Some(own) =
            replica(node).filter(|own| !own.fenced && own.data != ReplicaData::Incomplete)
        else {
            return Self::Everything;
        };
        let members = chain.members.iter().filter_map(|m| replica(m.node));
        // The reports have different ages, so the highest commit point is the nearest to the truth.
        let commit = members.map(|member| member.commit).max();
        let records = commit.map_or(0, |commit| commit.since(own.durable));
        let is_empty = own.durable == Seq::ZERO && records > 0;
        // J6: the log cannot give a replica the rows of a merge that it has missed.
        let lacks_keys = own
            .data_range
            .as_ref()
            .is_some_and(|rows| rows.overlap(&chain.range).as_ref() != Some(&chain.range));
        // Not even records of the smallest size would fit into the retained log beyond this number.
        if is_empty || lacks_keys || records > config.settings.log_retained_bytes / RECORD_BYTES_MIN
        {
            Self::Everything
        } else {
            Self::Records(records)
        }
    }
}

/// For each learner that has reported, whether it began with a replica of its own.
///
/// Later reports do not show that. A spare that replays a short log of large records soon seems to
/// lack only a few of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LearnerOrigins(BTreeMap<(ShardId, NodeId), bool>);

impl LearnerOrigins {
    pub(crate) fn had_replica(&self, shard: ShardId, node: NodeId) -> bool {
        self.0.get(&(shard, node)) == Some(&true)
    }

    /// Returns the origins of the present learners.
    pub(super) fn next(
        &self,
        config: &ClusterConfig,
        observed: &Observed,
        ledger: &Ledger,
    ) -> Self {
        let origin = |&Learner { shard, node, .. }: &Learner| {
            if let Some(known) = self.0.get(&(shard, node)) {
                return Some(((shard, node), *known));
            }
            let seen = observed.node(node).filter(|seen| seen.last.is_some())?;
            // A new leader has missed the beginning, and trusts only a former member.
            let has_begun = seen.replica(shard).map(|r| r.standing) == Some(ReplicaRole::Learner);
            let was_member = ledger.departures(shard).iter().any(|d| d.node == node);
            let gap = Gap::of(config, observed, config.chains.get(&shard)?, node);
            let had_replica = gap != Gap::Everything && (was_member || !has_begun);
            Some(((shard, node), had_replica))
        };
        Self(config.learners.iter().filter_map(origin).collect())
    }
}
