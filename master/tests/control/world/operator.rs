//! An operator's requests that need the leader's observations, and what tests ask about the world.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use catena_master::control::removal_evidence;
use catena_master::state::{ChainStep, Change, Removal};
use catena_proto::ids::{NodeId, ShardId};

use super::{PushBehavior, Space, World};

impl World {
    /// Removes a member as `catena chain remove-member` does.
    pub(crate) fn remove(&mut self, shard: ShardId, node: NodeId) {
        let observed = self.leader.observed();
        match removal_evidence(&self.state, observed, shard, node, self.mono()) {
            Ok(evidence) => {
                self.propose(Change::UnwantMember { shard, node });
                self.propose(Change::ReconfigureChain {
                    shard,
                    expected_epoch: self.state.config().expect("created").chains[&shard].epoch,
                    step: ChainStep::Remove(vec![Removal { node, evidence }]),
                });
            }
            Err(reason) => drop(writeln!(self.transcript, "  refused: {reason}")),
        }
    }

    /// Returns the members of each chain, head first.
    pub(crate) fn chains(&self) -> Vec<Vec<u64>> {
        let chains = self.state.config().expect("created").chains.values();
        chains
            .map(|chain| chain.members.iter().map(|m| m.node.get()).collect())
            .collect()
    }

    /// Returns the subjects of the open alarms.
    pub(crate) fn alarms(&self) -> BTreeSet<&str> {
        let mut open = BTreeSet::new();
        for event in self.state.events() {
            match event.action.as_str() {
                "alarm" => drop(open.insert(event.subject.as_str())),
                "alarm-over" => drop(open.remove(event.subject.as_str())),
                _ => {}
            }
        }
        open
    }

    /// Returns true if the node runs, reaches the leader, accepts configs and has disk space.
    pub(crate) fn is_usable(&self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        node.connected
            && !node.stopped
            && !node.leaving
            && node.behavior == PushBehavior::Good
            && node.space == Space::Ok
    }
}
