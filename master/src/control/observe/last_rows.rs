//! Finds the nodes that would discard the last rows of one chain by joining another (M3).
//!
//! A node that has missed a split or a merge has the rows of several chains in one replica. A state
//! transfer for one of them discards the others' rows too. That must wait while one of those chains
//! has no member with its data, because its recovery may need them.

use std::collections::BTreeMap;

use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::replica_data::ReplicaData;
use catena_proto::report::ReplicaRole;
use catena_proto::time::Mono;

use super::Observed;

/// For a chain and a node that must not join it, the chain whose rows that would discard.
pub(in crate::control) type LastRows = BTreeMap<(ShardId, NodeId), ShardId>;

/// Returns the joins that must wait.
pub(in crate::control) fn find(config: &ClusterConfig, observed: &Observed, now: Mono) -> LastRows {
    let (mut found, mut blocked) = (LastRows::new(), None);
    for (node, seen) in observed.nodes() {
        let replicas = seen.last.iter().flat_map(|last| &last.report.replicas);
        for replica in
            replicas.filter(|replica| !matches!(replica.standing, ReplicaRole::Member(_)))
        {
            let Some(rows) = replica
                .data_range
                .as_ref()
                .filter(|_| replica.last > Seq::ZERO)
            else {
                continue;
            };
            // Most rounds find no such replica, and need not visit the chains.
            let blocked = blocked.get_or_insert_with(|| {
                let chains = config.chains.values();
                Vec::from_iter(chains.filter(|chain| !has_data(chain, observed, now)))
            });
            let has_rows = |chain: &&ChainConfig| rows.overlap(&chain.range).is_some();
            let needing = blocked.iter().copied().filter(has_rows);
            let Some(last) = needing.max_by_key(|chain| &chain.range.start) else {
                continue;
            };
            // An orphan is deleted entirely (P9). Another replica keeps its lower keys (P5).
            let is_orphan = !config.chains.contains_key(&replica.shard);
            for chain in config.chains.values().filter(has_rows) {
                if chain.range.start < last.range.start || (is_orphan && chain.shard != last.shard)
                {
                    found.insert((chain.shard, node), last.shard);
                }
            }
        }
    }
    found
}

/// Returns true if a running member reports the chain's data. The member that a recovery has chosen
/// does so only once it has taken the rows over.
fn has_data(chain: &ChainConfig, observed: &Observed, now: Mono) -> bool {
    let members = chain.members.iter();
    let seen = members.filter_map(|member| observed.node(member.node));
    let running = seen.filter(|seen| seen.is_reporting(now));
    let mut replicas = running.filter_map(|seen| seen.replica(chain.shard));
    replicas.any(|replica| replica.synced && replica.data == ReplicaData::Complete)
}
