//! The safety properties, which must hold in every state.

use stateright::Property;

use super::rules::Rules;
use super::state::{State, Violation};

impl Rules {
    /// Returns the properties, named by their rules in `docs/internals/protocol.md`.
    pub(super) fn all_properties() -> Vec<Property<Self>> {
        vec![
            Property::always("C1: epochs never decrease", |_, s: &State| {
                s.violation != Violation::EpochWentBack
            }),
            Property::always("L1, L2: one committed record per seq", |_, s: &State| {
                s.violation != Violation::TwoRecords
            }),
            Property::always("L2: no false alarm", |_, s: &State| {
                s.violation != Violation::FalseAlarm
            }),
            Property::always(
                "S2: acknowledged writes stay on every synced member",
                |_, s: &State| s.violation != Violation::AcknowledgedLost,
            ),
            Property::always(
                "durability: acknowledged means durable on every synced member",
                |_, s: &State| s.violation != Violation::AcknowledgedNotDurable,
            ),
            Property::always("R2, R3: no stale read", |_, s: &State| {
                s.violation != Violation::StaleRead
            }),
            Property::always(
                "M2: the last in-sync member is never removed",
                |_, s: &State| s.violation != Violation::LastInSyncRemoved,
            ),
            Property::always(
                "M5: a deletion leaves a full set of copies",
                |_, s: &State| s.violation != Violation::NeededCopyDeleted,
            ),
        ]
    }

    /// Checks, after a commit point has advanced, that each position has only one committed record.
    pub(super) fn check_commit(self, state: &mut State, id: u8) {
        let node = *state.node(id);
        for at in 0..node.commit {
            match (state.committed.at(at), node.log.at(at)) {
                (0, write) => state.committed.set(at, write),
                (one, other) if one != other => state.record_violation(Violation::TwoRecords),
                _ => {}
            }
        }
        self.acknowledge(state, id);
    }

    /// Acknowledges the records that the head has committed, once its commit point has reached the
    /// barrier (S2).
    fn acknowledge(self, state: &mut State, id: u8) {
        let node = *state.node(id);
        let head = self
            .membership(state, id)
            .is_some_and(|(position, _)| position == 0);
        if !head || !node.up || node.fenced || !node.in_sync || node.commit < node.barrier {
            return;
        }
        for at in state.acknowledged.last()..node.commit {
            let write = node.log.at(at);
            state.acknowledged.set(at, write);
            let members = *state.config(node.epoch);
            let has_rollback = state.rollbacks != 0;
            // A joining member receives the record before it reaches its barrier (S2).
            let mut synced = members
                .members()
                .iter()
                .filter(|member| Self::is_synced(state, member));
            let durable = synced.all(|member| {
                let replica = state.node(member.node);
                replica.on_disk > at && replica.log.at(at) == write
            });
            if !durable && !has_rollback {
                state.record_violation(Violation::AcknowledgedNotDurable);
            }
        }
    }

    /// S1, S2, R2: returns true if the node may serve a linearizable read now.
    pub(super) fn serves(self, state: &State, id: u8) -> bool {
        let node = state.node(id);
        let Some(_) = self.membership(state, id) else {
            return false;
        };
        let solo = state.config(node.epoch).members().len() == 1;
        let barrier = node.commit >= node.barrier;
        node.up && !node.fenced && node.in_sync && barrier && (solo || self.has_lease(state, id))
    }

    /// Returns true if a read at this node would see every acknowledged write. The tail serves its
    /// committed records; any other member waits for its pending records to commit.
    pub(super) fn sees_all(self, state: &State, id: u8) -> bool {
        let node = state.node(id);
        let tail = state
            .config(node.epoch)
            .members()
            .last()
            .is_some_and(|member| member.node == id);
        let end = if tail { node.commit } else { node.log.last() };
        node.log.holds(&state.acknowledged, end)
    }

    /// Checks the properties that depend on the global state rather than on one step.
    pub(super) fn check_global_properties(self, state: &mut State) {
        for id in 0..self.bounds.nodes {
            if self.serves(state, id) && !self.sees_all(state, id) {
                state.record_violation(Violation::StaleRead);
            }
        }
        let newest = *state.config(state.newest);
        for member in newest.members() {
            let node = *state.node(member.node);
            let synced = Self::is_synced(state, member);
            if synced && state.rollbacks == 0 && !node.log.holds(&state.acknowledged, node.on_disk)
            {
                state.record_violation(Violation::AcknowledgedLost);
            }
        }
    }
}
