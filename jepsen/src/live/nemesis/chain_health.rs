//! Whether every chain could do without a node just now.
//!
//! A store of three copies survives the loss of one disk, and may lose data with the last one. A fault that destroys
//! data looks here first: else it would prove nothing but its own carelessness.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_client::node_status_at;
use catena_proto::wire;
use futures::future::join_all;

use crate::live::testbed::{Member, Testbed};

/// How long one node's answer is waited for.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// A chain of the newest config that any node holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    /// Its shard.
    pub(super) shard: u64,
    /// Its members, from head to tail.
    pub(super) members: Vec<u64>,
    /// Those that are in sync and serve in the chain's newest epoch.
    pub(super) serving: BTreeSet<u64>,
}

/// What the nodes say at the moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ChainHealth {
    pub(super) chains: Vec<Chain>,
}

impl ChainHealth {
    /// Asks every node that runs.
    pub(super) async fn new(testbed: &Testbed) -> Self {
        let nodes = testbed.members().filter(|m| matches!(m, Member::Node(_)));
        let answers = join_all(nodes.map(async |node| {
            let addr = testbed.address(node).grpc.to_string();
            node_status_at(&addr, ASK_TIMEOUT).await.ok()
        }));
        let answers: Vec<_> = answers.await.into_iter().flatten().collect();
        Self::of(&answers)
    }

    fn of(answers: &[wire::NodeStatusResponse]) -> Self {
        let position =
            |c: &wire::ClusterConfig| c.position.map_or((0, 0), |p| (p.generation, p.version));
        let held = answers.iter().filter_map(|answer| answer.config.as_ref());
        let Some(newest) = held.max_by_key(|config| position(config)) else {
            return Self::default();
        };
        let chain = |chain: &wire::ChainConfig| {
            let serves = |answer: &&wire::NodeStatusResponse| {
                answer.replicas.iter().any(|replica| {
                    let there = replica.chain.as_ref();
                    replica.serving_reads
                        && replica.in_sync
                        && there.is_some_and(|there| {
                            there.shard_id == chain.shard_id && there.epoch >= chain.epoch
                        })
                })
            };
            Chain {
                shard: chain.shard_id,
                members: chain.members.iter().map(|member| member.node_id).collect(),
                serving: answers
                    .iter()
                    .filter(serves)
                    .map(|answer| answer.node_id)
                    .collect(),
            }
        };
        Self {
            chains: newest.chains.iter().map(chain).collect(),
        }
    }

    /// Whether every chain serves with all its members.
    pub(super) fn all_serve(&self) -> bool {
        !self.chains.is_empty()
            && self.chains.iter().all(|chain| {
                let mut members = chain.members.iter();
                !chain.members.is_empty() && members.all(|node| chain.serving.contains(node))
            })
    }

    /// Whether no chain has fewer members than it had then.
    pub(super) fn is_as_long_as(&self, then: &Self) -> bool {
        then.chains.iter().all(|then| {
            let mut now = self.chains.iter().filter(|now| now.shard == then.shard);
            now.any(|now| now.members.len() >= then.members.len())
        })
    }

    /// Whether a node is a member of a shard's chain.
    pub(super) fn has(&self, shard: u64, node: u64) -> bool {
        let mut chains = self.chains.iter().filter(|chain| chain.shard == shard);
        chains.any(|chain| chain.members.contains(&node))
    }

    /// Why the data of `node` must not be destroyed now: a chain has fewer than two others that have all of it. With
    /// two, one may be taken out in this very moment.
    pub(super) fn needs(&self, node: u64) -> Option<String> {
        if self.chains.is_empty() {
            return Some("no node says which chains there are".into());
        }
        self.chains.iter().find_map(|chain| {
            let others = chain.members.iter().filter(|other| **other != node);
            let others = others.filter(|other| chain.serving.contains(other)).count();
            let why = format!("shard {} has only {others} others in sync", chain.shard);
            (others < 2).then_some(why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(node_id: u64, epoch: u64, in_sync: bool) -> wire::NodeStatusResponse {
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
    fn a_node_is_spared_unless_two_others_have_everything() {
        let whole = ChainHealth::of(&[1, 2, 3].map(|node| answer(node, 4, true)));
        assert!(whole.all_serve());
        assert_eq!(whole.needs(1), None);
        assert!(whole.is_as_long_as(&whole) && whole.has(1, 3) && !whole.has(1, 4));
        assert!(!ChainHealth::default().is_as_long_as(&whole));
        for poor in [answer(3, 4, false), answer(3, 3, true)] {
            let chain_health = ChainHealth::of(&[answer(1, 4, true), answer(2, 4, true), poor]);
            assert!(!chain_health.all_serve());
            assert!(chain_health.needs(1).is_some());
            assert_eq!(chain_health.needs(3), None);
        }
        assert!(ChainHealth::of(&[]).needs(1).is_some());
        assert!(!ChainHealth::of(&[]).all_serve());
    }
}
