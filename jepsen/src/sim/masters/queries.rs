//! Read-only queries of the masters' state, for random runs and final checks.

use catena_chainnode::sim::World;
use catena_master::control::PLACEMENT;
use catena_master::state::ReplicasState;
use catena_proto::config::{ChainConfig, ConfigPosition};
use catena_proto::ids::{NodeId, ShardId};

use super::Masters;

impl Masters {
    /// Returns the reason why the cluster is not in its desired state, or `None` if it is.
    pub(in crate::sim) fn divergence(&self, world: &mut World) -> Option<String> {
        let Some(config) = self.truth.config() else {
            return Some("there is no cluster".to_owned());
        };
        if config.chains.is_empty() {
            return Some("there is no chain".to_owned());
        }
        if self.is_frozen() {
            return Some("restored masters are waiting for the nodes' reports".to_owned());
        }
        if let Some(candidate) = &config.candidate {
            let version = candidate.settings.version;
            return Some(format!("settings {version} are being rolled out"));
        }
        for (shard, chain) in &config.chains {
            let divergence = world.within(*shard, |world| self.chain_lacks(chain, world));
            if let Some(what) = divergence {
                return Some(format!("shard {shard}: {what}"));
            }
        }
        if let Some(learner) = config.learners.first() {
            return Some(format!(
                "node {} is still a learner of shard {}",
                learner.node, learner.shard
            ));
        }
        for (n, agent) in &self.agents {
            let node = NodeId::new(*n);
            let member = config.chains.values().any(|c| c.position(node).is_some());
            let concerned = member || config.learners.iter().any(|l| l.node == node);
            let behind = agent.config.position < config.position
                || (concerned && agent.effective < config.position);
            if agent.running && behind {
                return Some(format!(
                    "node {n} has accepted version {}, {} is in effect, {} is desired",
                    agent.config.position.version, agent.effective.version, config.position.version
                ));
            }
        }
        None
    }

    fn chain_lacks(&self, chain: &ChainConfig, world: &World) -> Option<String> {
        let (count, wanted) = (chain.members.len(), self.replicas());
        let is_lowering = self.truth.replicas_state() == ReplicasState::Lowering;
        if count < wanted || (is_lowering && count > wanted) {
            return Some(format!("the chain has {count} of {wanted} members"));
        }
        if let Some((left, right)) = self.truth.wanted_merge(chain.shard) {
            return Some(format!("shard {right} is to be merged into shard {left}"));
        }
        let record = self.truth.shard(chain.shard)?;
        let mut members = chain.members.iter();
        if let Some(m) = members.find(|m| !record.in_sync().contains(&m.node)) {
            return Some(format!("node {} is not in sync", m.node));
        }
        if world.chain() != Some(chain) {
            return Some("the simulator's chain differs from the masters' chain".to_owned());
        }
        // The masters' record lags: a lost disk counts as in sync until its node reports.
        let mut members = chain.members.iter();
        let lost = members.find(|m| !world.has_all_committed(m))?;
        Some(format!("node {} lacks committed records", lost.node))
    }

    /// Returns true if a merge was asked for, and has not ended.
    pub(in crate::sim) fn wants_merge(&self) -> bool {
        let mut shards = self.truth.shards();
        shards.any(|(shard, _)| self.truth.wanted_merge(*shard).is_some())
    }

    /// Formats the last entries of the event log, and the leader's discrepancies.
    pub(in crate::sim) fn recent_events(&self) -> String {
        let lines: Vec<String> = self
            .truth
            .events()
            .rev()
            .take(25)
            .map(|e| {
                format!(
                    "  {} {} {}: {}\n",
                    e.at.0 - super::WALL_BEGIN_MS,
                    e.action,
                    e.subject,
                    e.cause
                )
            })
            .collect();
        let found = self.found.iter().map(|found| format!("  now: {found}\n"));
        lines.into_iter().rev().chain(found).collect()
    }

    /// Returns the position of the newest committed config.
    pub(in crate::sim) fn position(&self) -> ConfigPosition {
        self.truth.position()
    }

    /// Returns the members of `shard` that are recorded as in sync.
    pub(in crate::sim) fn in_sync(&self, shard: ShardId) -> impl Iterator<Item = u64> {
        let record = self.truth.shard(shard).into_iter();
        record.flat_map(|record| record.in_sync().iter().map(|node| node.get()))
    }

    /// Returns the number of masters.
    pub(in crate::sim) fn count(&self) -> usize {
        self.masters.len()
    }

    pub(in crate::sim) const fn leader(&self) -> Option<usize> {
        self.leader
    }

    /// Returns the replication factor, which an operator may have changed.
    pub(in crate::sim) const fn replicas(&self) -> usize {
        match self.truth.replicas_wanted() {
            0 => self.replicas,
            wanted => wanted,
        }
    }

    /// Returns true if `nodes` nodes are enough for the replication factor.
    pub(in crate::sim) const fn has_enough_nodes(&self, nodes: usize) -> bool {
        nodes >= self.replicas()
    }

    /// Returns true if node `n` must keep its replica for a pending move or reordering (M5).
    pub(in crate::sim) fn needs_replica(&self, shard: ShardId, n: u64) -> bool {
        let record = self.truth.shard(shard);
        record.is_some_and(|r| !r.moves().is_empty() || r.order().contains(&NodeId::new(n)))
    }

    /// Returns true if the placement controller is paused.
    pub(in crate::sim) fn is_placement_paused(&self) -> bool {
        self.truth.is_paused(PLACEMENT)
    }

    /// Returns the number of uncommitted commands of the leader and of operators.
    pub(in crate::sim) fn in_flight(&self) -> usize {
        let term = self.leader.and_then(|m| self.masters[m].term.as_ref());
        self.operator_commands.len() + term.map_or(0, |t| t.proposing.len())
    }

    /// Returns true if node `n` has a working subscription to the current leader.
    pub(in crate::sim) fn is_subscribed(&self, n: u64) -> bool {
        let to = self.agents.get(&n).and_then(|a| a.subscribed);
        to.is_some_and(|s| Some(s.route.master) == self.leader && self.carries(s.route))
    }
}
