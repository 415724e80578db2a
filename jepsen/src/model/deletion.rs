//! Rule M5: the master allows a removed replica to delete its data, and the replica does so later.

use super::mutation::Mutation;
use super::rules::Rules;
use super::state::{Member, State, Violation};
use super::step::Step;

impl Rules {
    /// Adds to `steps` the deletion step that is enabled at running node `id`, if any: the master's
    /// permission, or the deletion itself.
    pub(super) fn deletion_steps(self, state: &State, id: u8, steps: &mut Vec<Step>) {
        let node = state.node(id);
        let is_outside = state.config(node.epoch).position(id).is_none();
        if !self.bounds.deletions || node.epoch == 0 || !is_outside || node.log.last() == 0 {
            return;
        }
        let epoch = node.may_delete;
        if epoch == node.epoch {
            steps.push(Step::Delete { node: id, epoch });
        } else if self.is_redundant(state, node.epoch) {
            steps.push(Step::AllowDeletion { node: id });
        }
    }

    /// Returns true if the chain of `epoch` has its full length and all members are in sync.
    fn is_redundant(self, state: &State, epoch: u8) -> bool {
        let members = state.config(epoch).members();
        let in_sync = |member: &Member| {
            let node = state.node(member.node);
            node.epoch == epoch && node.in_sync
        };
        (members.len() >= usize::from(self.bounds.members) || self.is(Mutation::DeletedWhileShort))
            && (members.iter().all(in_sync) || self.is(Mutation::DeletedBeforeInSync))
    }

    /// Deletes the log of a node, and records a violation if that leaves an acknowledged write with
    /// too few copies.
    pub(super) fn delete(self, state: &mut State, id: u8) {
        let node = state.node_mut(id);
        let deleted = std::mem::take(&mut node.log);
        (node.on_disk, node.durable, node.commit, node.synced) = (0, 0, 0, 0);
        for at in 0..state.acknowledged.last() {
            let write = state.acknowledged.at(at);
            let nodes = state.nodes.iter();
            let copies = nodes.filter(|other| other.on_disk > at && other.log.at(at) == write);
            if deleted.at(at) == write && copies.count() < usize::from(self.bounds.members) {
                state.record_violation(Violation::NeededCopyDeleted);
            }
        }
    }
}
