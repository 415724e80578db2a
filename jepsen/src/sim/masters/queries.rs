//! What random runs and their endings want to know of the masters.

use catena_chainnode::sim::World;
use catena_master::control::PLACEMENT;
use catena_proto::config::ChainConfig;
use catena_proto::ids::{NodeId, ShardId};

use super::Masters;

impl Masters {
    /// Why the cluster is not as it is wanted yet; `None` once it is.
    pub(in crate::sim) fn lacks(&self, world: &mut World) -> Option<String> {
        let Some(config) = self.truth.config() else {
            return Some("there is no cluster".to_owned());
        };
        if config.chains.is_empty() {
            return Some("there is no chain".to_owned());
        }
        if self.is_frozen() {
            return Some("restored masters wait for what nodes hold".to_owned());
        }
        if let Some(candidate) = &config.candidate {
            let version = candidate.settings.version;
            return Some(format!("settings {version} are on their way"));
        }
        for (shard, chain) in &config.chains {
            let lacks = world.within(*shard, |world| self.chain_lacks(chain, world));
            if let Some(what) = lacks {
                return Some(format!("shard {shard}: {what}"));
            }
        }
        if let Some(learner) = config.learners.first() {
            return Some(format!(
                "node {} follows shard {}",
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
                    "node {n} holds version {}, {} is in force, {} is wanted",
                    agent.config.position.version, agent.effective.version, config.position.version
                ));
            }
        }
        None
    }

    fn chain_lacks(&self, chain: &ChainConfig, world: &World) -> Option<String> {
        let (count, wanted) = (chain.members.len(), self.replicas);
        if count < wanted {
            return Some(format!("the chain has {count} members of {wanted}"));
        }
        let record = self.truth.shard(chain.shard)?;
        let mut members = chain.members.iter();
        if let Some(m) = members.find(|m| !record.in_sync().contains(&m.node)) {
            return Some(format!("node {} is not in sync", m.node));
        }
        if world.chain() != Some(chain) {
            return Some("the stage's chain is another one".to_owned());
        }
        // The masters' record is of the past: a disk that was lost since counts there until its node has reported.
        let mut members = chain.members.iter();
        let lost = members.find(|m| !world.has_all_committed(m))?;
        Some(format!("node {} does not hold everything", lost.node))
    }

    /// The newest lines of the event log.
    pub(in crate::sim) fn story(&self) -> String {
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
        lines.into_iter().rev().collect()
    }

    /// Masters, and which of them leads.
    pub(in crate::sim) fn count(&self) -> usize {
        self.masters.len()
    }

    pub(in crate::sim) const fn leader(&self) -> Option<usize> {
        self.leader
    }

    /// Whether so many nodes can make chains of the wanted length.
    pub(in crate::sim) const fn can_do_with(&self, nodes: usize) -> bool {
        nodes >= self.replicas
    }

    /// Returns whether a move or an order is pending that the node keeps its replica for (M5).
    pub(in crate::sim) fn awaits(&self, shard: ShardId, n: u64) -> bool {
        let record = self.truth.shard(shard);
        record.is_some_and(|r| !r.moves().is_empty() || r.order().contains(&NodeId::new(n)))
    }

    /// Whether chains are left where they are.
    pub(in crate::sim) fn places_rest(&self) -> bool {
        self.truth.is_paused(PLACEMENT)
    }

    /// Commands of the leader and of operators that are proposed and not committed.
    pub(in crate::sim) fn in_flight(&self) -> usize {
        let term = self.leader.and_then(|m| self.masters[m].term.as_ref());
        self.asked.len() + term.map_or(0, |t| t.proposing.len())
    }

    /// Whether the node's subscription to the true leader stands.
    pub(in crate::sim) fn is_subscribed(&self, n: u64) -> bool {
        let to = self.agents.get(&n).and_then(|a| a.subscribed);
        to.is_some_and(|s| Some(s.master) == self.leader && !self.cut.contains(&(n, s.master)))
    }
}
