//! An operator's requests that need the leader's observations, and what tests ask about the world.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use catena_master::control::removal_evidence;
use catena_master::state::{ChainStep, Change, MasterState, Removal};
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

    /// Replaces the masters with ones that were restored from a current backup, and thaws them.
    pub(crate) fn restore(&mut self, restored: MasterState) {
        (self.state, self.printed) = (restored, 0);
        let config = self.state.config().expect("created");
        let (seen, settings_seen) = (config.position, config.settings.version);
        self.propose(Change::Thaw {
            seen,
            settings_seen,
        });
        // The history begins at the thaw, so real nodes would load a snapshot.
        let config = self.state.config().expect("created");
        for node in self.nodes.values_mut() {
            node.model.advance_to(config.position);
            node.model.chains.clone_from(&config.chains);
        }
        self.new_leader();
    }

    pub(crate) fn has_replica(&self, id: NodeId) -> bool {
        !self.nodes[&id].stored.is_empty()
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
