//! The current health of all chains, as the nodes report it.
//!
//! Three replicas survive the loss of one disk, but losing the last in-sync one loses data. A
//! destructive fault checks here first; otherwise it would cause a loss that is not the store's
//! fault.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::wire;
use futures::future::join_all;

use crate::live::testbed::{Member, Testbed};

/// Timeout of a status request to one node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The length of a chain at rest, if there are enough nodes.
const REPLICAS: usize = 3;

/// A chain in the newest config that any node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::live) struct Chain {
    /// The shard id.
    pub(in crate::live) shard: u64,
    /// The shard's first key.
    pub(in crate::live) start: Bytes,
    /// The members' node ids, from head to tail.
    pub(in crate::live) members: Vec<u64>,
    /// The members that are in sync and serving in the chain's newest epoch.
    pub(super) serving: BTreeSet<u64>,
}

impl Chain {
    /// Returns true if all members are serving.
    pub(super) fn serves(&self) -> bool {
        let mut members = self.members.iter();
        !self.members.is_empty() && members.all(|node| self.serving.contains(node))
    }
}

/// The members and health of all chains at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::live) struct ChainHealth {
    pub(super) chains: Vec<Chain>,
    /// The shards that the masters plan to merge into their left neighbors.
    pub(super) merging: Vec<u64>,
}

/// Returns the chains of `config` after the merges that the nodes have made since, which they do
/// without the masters.
fn after_merges<'a>(
    config: &'a wire::ClusterConfig,
    statuses: &'a [wire::NodeStatusResponse],
) -> Vec<&'a wire::ChainConfig> {
    let mut chains: Vec<_> = config.chains.iter().collect();
    for plan in &config.merges {
        let Some(first) = &plan.merged else { continue };
        let replicas = statuses.iter().flat_map(|status| &status.replicas);
        let held = replicas.filter_map(|replica| replica.chain.as_ref());
        let merged =
            held.filter(|chain| chain.shard_id == first.shard_id && chain.epoch >= first.epoch);
        if let Some(merged) = merged.max_by_key(|chain| chain.epoch) {
            chains.retain(|chain| ![first.shard_id, plan.right_shard_id].contains(&chain.shard_id));
            chains.push(merged);
        }
    }
    chains
}

impl ChainHealth {
    /// Requests the status of every node, and builds the chains' health from the responses.
    pub(in crate::live) async fn new(testbed: &Testbed) -> Self {
        let nodes = testbed.members().filter(|m| matches!(m, Member::Node(_)));
        let connector = testbed.connector();
        let statuses = join_all(nodes.map(async |node| {
            let addr = testbed.address(node).grpc.to_string();
            connector.node_status_at(&addr, STATUS_TIMEOUT).await.ok()
        }));
        let statuses: Vec<_> = statuses.await.into_iter().flatten().collect();
        Self::of(&statuses)
    }

    fn of(statuses: &[wire::NodeStatusResponse]) -> Self {
        let position =
            |c: &wire::ClusterConfig| c.position.map_or((0, 0), |p| (p.generation, p.version));
        let configs = statuses.iter().filter_map(|status| status.config.as_ref());
        let Some(newest) = configs.max_by_key(|config| position(config)) else {
            return Self::default();
        };
        let chain = |chain: &wire::ChainConfig| {
            let serves = |status: &&wire::NodeStatusResponse| {
                status.replicas.iter().any(|replica| {
                    let reported = replica.chain.as_ref();
                    replica.serving_reads
                        && replica.in_sync
                        && reported.is_some_and(|reported| {
                            reported.shard_id == chain.shard_id && reported.epoch >= chain.epoch
                        })
                })
            };
            Chain {
                shard: chain.shard_id,
                start: chain.start_key.clone(),
                members: chain.members.iter().map(|member| member.node_id).collect(),
                serving: statuses
                    .iter()
                    .filter(serves)
                    .map(|status| status.node_id)
                    .collect(),
            }
        };
        Self {
            chains: after_merges(newest, statuses)
                .into_iter()
                .map(chain)
                .collect(),
            merging: newest
                .merges
                .iter()
                .map(|plan| plan.right_shard_id)
                .collect(),
        }
    }

    /// Returns true if all members of every chain are serving.
    pub(super) fn all_serve(&self) -> bool {
        !self.chains.is_empty() && self.chains.iter().all(Chain::serves)
    }

    /// Returns true if every chain serves, and has its full length.
    pub(super) fn is_healthy(&self) -> bool {
        self.all_serve()
            && self
                .chains
                .iter()
                .all(|chain| chain.members.len() >= REPLICAS)
    }

    /// Returns true if no chain has fewer members than in `before`. One that was in the middle of a
    /// move then had more than it keeps.
    pub(super) fn is_as_long_as(&self, before: &Self) -> bool {
        before.chains.iter().all(|before| {
            let now = self.chain_of(&before.start);
            now.is_some_and(|now| now.members.len() >= before.members.len().min(REPLICAS))
        })
    }

    /// Returns the chain whose range contains `key`.
    pub(in crate::live) fn chain_of(&self, key: &[u8]) -> Option<&Chain> {
        let before = self.chains.iter().filter(|chain| chain.start <= key);
        before.max_by_key(|chain| &chain.start)
    }

    /// Returns true if there are chains, and none is that of `shard`.
    pub(super) fn lacks(&self, shard: u64) -> bool {
        !self.chains.is_empty() && self.chains.iter().all(|chain| chain.shard != shard)
    }

    /// Returns true if `node` is a member of the shard's chain.
    pub(super) fn has(&self, shard: u64, node: u64) -> bool {
        let mut chains = self.chains.iter().filter(|chain| chain.shard == shard);
        chains.any(|chain| chain.members.contains(&node))
    }

    /// Describes a chain of `node` that has fewer than two other members, if there is one.
    pub(super) fn lacks_members_without(&self, node: u64) -> Option<String> {
        let mut chains = self.chains.iter();
        let short =
            chains.find(|chain| chain.members.contains(&node) && chain.members.len() < REPLICAS);
        short.map(|chain| format!("shard {} has only {:?}", chain.shard, chain.members))
    }

    /// Returns the reason why the data of `node` must not be destroyed now: a chain has fewer than
    /// two other in-sync members. Two are required because one may be in the process of being
    /// removed.
    pub(super) fn needs(&self, node: u64) -> Option<String> {
        if self.chains.is_empty() {
            return Some("no node reports any chain".into());
        }
        self.chains.iter().find_map(|chain| {
            let others = chain.members.iter().filter(|other| **other != node);
            let others = others.filter(|other| chain.serving.contains(other)).count();
            let why = format!(
                "shard {} has only {others} other members in sync",
                chain.shard
            );
            (others < 2).then_some(why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node_id: u64, epoch: u64, in_sync: bool) -> wire::NodeStatusResponse {
        let member = |node_id| wire::Member {
            node_id,
            ..Default::default()
        };
        let chain = wire::ChainConfig {
            shard_id: 1,
            epoch,
            members: [1, 2, 3].map(member).to_vec(),
            ..Default::default()
        };
        let position = wire::ConfigPosition {
            version: epoch,
            ..Default::default()
        };
        wire::NodeStatusResponse {
            node_id,
            config: Some(wire::ClusterConfig {
                position: Some(position),
                chains: vec![chain.clone()],
                ..Default::default()
            }),
            replicas: vec![wire::ReplicaStatus {
                chain: Some(chain),
                in_sync,
                serving_reads: in_sync,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn a_merge_counts_once_a_node_has_its_config() {
        let planned = |node, epoch| {
            let mut status = status(node, epoch, true);
            let config = status.config.as_mut().expect("a config");
            let chain = |shard_id, epoch, start: &'static str| wire::ChainConfig {
                shard_id,
                epoch,
                start_key: start.into(),
                ..config.chains[0].clone()
            };
            let chains = vec![chain(1, 4, ""), chain(2, 4, "m")];
            config.merges = vec![wire::PendingMerge {
                right_shard_id: 2,
                merged: Some(chain(1, 12, "")),
                ..Default::default()
            }];
            config.chains = chains;
            status
        };
        let before = ChainHealth::of(&[1, 2, 3].map(|node| planned(node, 4)));
        assert!(before.merging == [2] && !before.lacks(2) && !before.all_serve());
        let during = ChainHealth::of(&[planned(1, 12), planned(2, 4), planned(3, 4)]);
        assert!(during.lacks(2) && !during.all_serve());
        let after = ChainHealth::of(&[1, 2, 3].map(|node| planned(node, 12)));
        assert!(after.all_serve() && after.is_as_long_as(&before));
        assert!(!ChainHealth::default().lacks(2));
    }

    #[test]
    fn a_node_is_needed_unless_two_others_are_in_sync() {
        let healthy = ChainHealth::of(&[1, 2, 3].map(|node| status(node, 4, true)));
        assert!(healthy.all_serve());
        assert_eq!(healthy.needs(1), None);
        assert!(healthy.is_as_long_as(&healthy) && healthy.has(1, 3) && !healthy.has(1, 4));
        assert!(!ChainHealth::default().is_as_long_as(&healthy));
        for lagging in [status(3, 4, false), status(3, 3, true)] {
            let chain_health = ChainHealth::of(&[status(1, 4, true), status(2, 4, true), lagging]);
            assert!(!chain_health.all_serve());
            assert!(chain_health.needs(1).is_some());
            assert_eq!(chain_health.needs(3), None);
        }
        assert!(ChainHealth::of(&[]).needs(1).is_some());
        assert!(!ChainHealth::of(&[]).all_serve());
    }
}
