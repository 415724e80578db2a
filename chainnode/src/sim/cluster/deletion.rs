//! Rule M5 in the simulation: the oracle's check, and the script command that permits a deletion.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, NodeId};

use super::world::World;
use crate::replica::Input;
use crate::sim::checks::oracle::Oracle;

const RULE: &str = "M5: data is deleted only after a newer epoch is in sync on all its members";

impl Oracle {
    /// Returns why `node` may not delete its replica in the epoch of `chain`, if it may not.
    fn forbids_deletion(&self, node: NodeId, chain: &ChainConfig) -> Option<String> {
        let epoch = chain.epoch;
        if chain.position(node).is_some() {
            return Some(format!("node {node} is a member in epoch {epoch}"));
        }
        let mut members = chain.members.iter().map(|member| member.node);
        let missing = members.find(|member| !self.in_sync.contains(&(epoch, *member)))?;
        Some(format!("node {missing} was never in sync in epoch {epoch}"))
    }

    /// Checks a deletion that `node` begins in the epoch of `chain`.
    pub(in crate::sim) fn on_deleting(&mut self, node: NodeId, chain: &ChainConfig) {
        if let Some(why) = self.forbids_deletion(node, chain) {
            self.report_violation(RULE, format!("node {node} deletes its replica, but {why}"));
        }
    }
}

impl World {
    /// Plays `delete NODE EPOCH`: the permission reaches the node, if a master could have given it.
    pub(in crate::sim) fn play_deletion(&mut self, words: &[&str]) -> Option<()> {
        let ["delete", n, epoch] = words else {
            return None;
        };
        let (n, epoch) = (n.parse().ok()?, Epoch::new(epoch.parse().ok()?));
        let forbidden = match self.config_at(epoch) {
            Some(_) if self.is_merging() => Some("a merge is pending".to_owned()),
            Some(_) if self.is_retired(self.shard()) => None,
            Some(_) if self.is_splitting() => Some("a split is pending".to_owned()),
            Some(chain) => self.oracle.forbids_deletion(NodeId::new(n), chain),
            None => Some(format!("there is no epoch {epoch}")),
        };
        match forbidden {
            Some(why) => self.log(&format!("  M5 forbids it: {why}")),
            None => {
                // The permission for an orphan follows the cluster config that makes it one.
                if self.is_retired(self.shard()) {
                    self.offer_ranges(n);
                }
                self.step(n, Input::Delete { epoch });
            }
        }
        Some(())
    }
}
