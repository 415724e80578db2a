//! The model of rules M1 to M4: the membership changes that the master may make.

use super::mutation::Mutation;
use super::rules::Rules;
use super::state::{Config, Member, Nodes, State, Violation};
use super::step::Step;

impl Rules {
    /// Returns true if the member's node has completed its sync for this membership period, and
    /// still has the disk that the config names (S1, C4).
    pub(super) fn is_synced(state: &State, member: &Member) -> bool {
        let node = state.node(member.node);
        node.synced == member.joined && node.disk == member.disk
    }

    /// Returns the members that the master believes to be in sync. The belief is correct unless the
    /// mutation that ignores disk ids is enabled.
    fn confirmed(self, state: &State, config: &Config) -> Nodes {
        let synced = config
            .members()
            .iter()
            .filter(|member| Self::is_synced(state, member));
        let truth = synced.fold(0, |mask, member| mask | 1 << member.node);
        if self.is(Mutation::DiskIdIgnored) {
            truth | (state.confirmed & config.mask())
        } else {
            truth
        }
    }

    /// Updates the members that the master remembers as in sync. Only the mutation of C4 uses this
    /// set: a member stays in it even if its disk is replaced.
    pub(super) fn update_confirmed(self, state: &mut State) {
        let config = *state.config(state.newest);
        state.confirmed = if self.is(Mutation::DiskIdIgnored) {
            self.confirmed(state, &config)
        } else {
            0
        };
    }

    /// Adds to `steps` the membership changes that the master may make in `state`.
    pub(super) fn changes(self, state: &State, steps: &mut Vec<Step>) {
        if state.newest >= self.bounds.epochs {
            return;
        }
        let config = state.config(state.newest);
        let confirmed = self.confirmed(state, config);
        for kept in 1..config.mask() {
            // M2: at least one member that is in sync stays.
            let leaves = kept & confirmed != 0 || self.is(Mutation::RemovesLastInSync);
            if kept & !config.mask() == 0 && leaves {
                steps.push(Step::Remove { kept });
            }
        }
        // M1: the previous joiner is in sync.
        if confirmed != config.mask() && !self.is(Mutation::AppendWhileJoining) {
            return;
        }
        for node in 0..self.bounds.nodes {
            let spare = state.node(node);
            // M4: the node must have been up for longer than L_max.
            if config.position(node).is_none()
                && spare.up
                && spare.forgotten_promises == 0
                && !spare.fenced
            {
                steps.push(Step::Append { node });
            }
        }
    }

    /// M2: removes all members except `kept`.
    pub(super) fn remove(state: &mut State, kept: Nodes) {
        let config = state.config(state.newest).keep(kept);
        if !config
            .members()
            .iter()
            .any(|member| Self::is_synced(state, member))
        {
            state.record_violation(Violation::LastInSyncRemoved);
        }
        Self::issue(state, config);
    }

    /// M1: appends `node` as the new tail, which starts its membership period.
    pub(super) fn append(state: &mut State, node: u8) {
        let member = Member {
            node,
            joined: state.newest + 1,
            disk: state.node(node).disk,
        };
        let config = state.config(state.newest).append(member);
        Self::issue(state, config);
    }

    fn issue(state: &mut State, config: Config) {
        state.configs[usize::from(state.newest)] = config;
        state.newest += 1;
        state.confirmed &= config.mask();
    }
}
