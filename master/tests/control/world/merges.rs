//! Merges on the scripted nodes. The right head seals unless it has a `lag`, which stands for an
//! open transaction. The members adopt the merged config once the right chain can commit the seal
//! (J3).

use std::collections::BTreeMap;

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, NodeId, Seq, ShardId};
use catena_proto::merge::MergePlan;
use catena_proto::report::{ReplicaReport, ReplicaRole};

use super::World;
use super::splits::is_synced;

/// The time from a merged config until the engine has flushed the merge.
const FLUSH_MS: u64 = 1_000;

type ByReplica<T> = BTreeMap<(NodeId, ShardId), T>;

#[derive(Debug, Default)]
pub(super) struct Merges {
    seals: ByReplica<MergePlan>,
    /// The merged configs that nodes have derived, by right shard, each with the time.
    derived: ByReplica<(ChainConfig, u64)>,
    /// The last config of each replica, which an orphan reports.
    held: ByReplica<ChainConfig>,
    /// The keys of each replica when it was last a member.
    rows: ByReplica<KeyRange>,
}

impl World {
    pub(super) fn merge(&mut self) {
        let (nodes, merges) = (&self.nodes, &mut self.merges);
        merges.seals.retain(|(id, right), plan| {
            let chain = nodes[id].model.chains.get(right);
            is_synced(&nodes[id], *right) && chain.is_some_and(|chain| !plan.is_void_in(chain))
        });
        let config = self.state.config().expect("created").clone();
        for (right, plan) in &config.merges {
            self.seal(*right, plan);
        }
        for ((id, right), plan) in self.merges.seals.clone() {
            self.pass_seal(id, right, &plan);
        }
        for ((id, right), (merged, at)) in self.merges.derived.clone() {
            let published = config.chains.get(&merged.shard);
            assert!(
                config.merges.contains_key(&right)
                    || published.is_none_or(|chain| chain.epoch > merged.epoch || *chain == merged),
                "J7, J8: the masters have dropped the committed merge of shard {right}:\n{}",
                self.transcript
            );
            // The right replica stops at once, and the left one reports the config a step later.
            let (is_durable, node) = (at < self.now, self.node(id));
            let held = node.model.chains.get(&merged.shard);
            if is_durable && held.is_some_and(|chain| chain.epoch < merged.epoch) {
                node.model.chains.remove(&right);
                node.stored.remove(&right);
                node.model.chains.insert(merged.shard, merged);
            }
        }
        for (id, node) in self.nodes.iter().filter(|_| config.level.get() >= 5) {
            let chains = node.model.chains.iter();
            self.merges
                .held
                .extend(chains.map(|(shard, chain)| ((*id, *shard), chain.clone())));
            let own = node
                .model
                .chains
                .values()
                .filter(|chain| chain.position(*id).is_some());
            self.merges
                .rows
                .extend(own.map(|chain| ((*id, chain.shard), chain.range.clone())));
        }
    }

    fn seal(&mut self, right: ShardId, plan: &MergePlan) {
        let head = &self.nodes[&plan.merged.members[0].node];
        let is_ready = head.up
            && !head.stopped
            && head.lag == 0
            && head.model.effective == self.state.position()
            && head.model.chains.get(&right).map(|chain| chain.epoch) == Some(plan.right_epoch)
            && is_synced(head, right)
            && is_synced(head, plan.left());
        if is_ready {
            self.merges
                .seals
                .insert((head.model.id, right), plan.clone());
        }
    }

    /// Gives the seal of node `id` to its successors, and commits it if that node is the head.
    fn pass_seal(&mut self, id: NodeId, right: ShardId, plan: &MergePlan) {
        let chain = self.nodes[&id].model.chains[&right].clone();
        let Some(at) = chain.position(id) else {
            return;
        };
        for pair in chain.members[at..].windows(2) {
            let (from, to) = (pair[0].node, pair[1].node);
            let runs = |id| self.nodes[&id].up && !self.nodes[&id].stopped;
            if !runs(from) || !runs(to) || self.cuts.contains(&(from, to)) {
                return;
            }
            self.merges.seals.insert((to, right), plan.clone());
        }
        let merged = plan.merged_under(&chain);
        if let Some(merged) = merged.filter(|_| at == 0 && self.can_commit(&chain)) {
            for member in &chain.members {
                let derived = (merged.clone(), self.now);
                self.merges
                    .derived
                    .entry((member.node, right))
                    .or_insert(derived);
            }
        }
    }

    /// Marks the replicas that are merging, and adds those of retired shards that the node has
    /// left.
    pub(super) fn add_merges(&self, id: NodeId, replicas: &mut Vec<ReplicaReport>) {
        let (node, merges) = (&self.nodes[&id], &self.merges);
        for replica in replicas.iter_mut() {
            let rows = merges.rows.get(&(id, replica.shard));
            let lacks_keys = |rows: &&KeyRange| {
                let chain = node.model.chains.get(&replica.shard).zip(rows.end.as_ref());
                chain.is_some_and(|(chain, end)| chain.range.contains(end))
            };
            replica.data_range = rows.filter(lacks_keys).cloned();
            if merges.derived.contains_key(&(id, replica.shard)) {
                replica.standing = ReplicaRole::Outside;
                (replica.synced, replica.in_sync) = (false, false);
            }
            let mut derived = merges.derived.iter().filter(|((node, _), _)| *node == id);
            replica.is_merging = merges.seals.contains_key(&(id, replica.shard))
                || derived.any(|(_, (chain, at))| {
                    chain.shard == replica.shard && self.now < at + FLUSH_MS
                });
        }
        let orphans = node
            .stored
            .iter()
            .filter(|shard| !node.model.chains.contains_key(shard));
        let orphans = orphans.filter_map(|shard| merges.held.get(&(id, *shard)));
        replicas.extend(orphans.map(|chain| ReplicaReport {
            joined_epoch: Epoch::ZERO,
            standing: ReplicaRole::Outside,
            synced: false,
            in_sync: false,
            last: Seq::new(1),
            durable: Seq::new(1),
            serving_reads: false,
            data_range: Some(chain.range.clone()),
            copied_bytes: Some(0),
            ..node.model.replica(chain, Seq::ZERO)
        }));
    }
}
