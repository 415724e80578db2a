//! The masters' steps in the model of a merge (rules J1, J7 and J8).

use super::Mutation;
use super::rules::{Rules, require};
use super::state::{Config, EPOCH_AFTER, LEFT, PLAN_EPOCH, Phase, RIGHT, State};

/// The epoch of a thaw, which the time puts above all others.
const THAW_EPOCH: u8 = 100;

impl Rules {
    /// J1: the left chain does not change while the plan is pending.
    pub(super) fn remove(self, state: &mut State, node: usize, shard: usize) -> Option<()> {
        let is_allowed = match state.phase {
            Phase::Planned | Phase::Reissued => {
                shard == RIGHT || self.is(Mutation::LeftChainChanges)
            }
            Phase::Canceled | Phase::Retired | Phase::Thawed => {
                shard == LEFT || !state.configs[LEFT].is_merged
            }
            Phase::Recovered | Phase::Frozen => false,
        };
        let config = &mut state.configs[shard];
        require(is_allowed && config.has(node) && config.members.count_ones() > 1)?;
        config.members &= !(1 << node);
        config.epoch += 1;
        state.removals -= 1;
        state.reports = 0;
        Some(())
    }

    /// Ends the plan's epoch, so that no further seal can be logged.
    pub(super) fn reissue(state: &mut State) -> Option<()> {
        require(state.phase == Phase::Planned && state.configs[RIGHT].epoch == PLAN_EPOCH)?;
        state.configs[RIGHT].epoch += 1;
        state.phase = Phase::Reissued;
        Some(())
    }

    /// Takes a node's configs after a restore, or else its report that it has no seal (J7).
    pub(super) fn report(state: &mut State, node: usize) -> Option<()> {
        if state.phase == Phase::Frozen {
            state.nodes[node].is_fenced = true;
            for (config, replica) in state.configs.iter_mut().zip(&state.nodes[node].replicas) {
                if replica.config.epoch > config.epoch {
                    *config = replica.config;
                }
            }
        } else {
            let right = state.replica(node, RIGHT);
            require(state.is_pending() && state.is_in_sync(node, RIGHT) && right.end().is_none())?;
            require(right.config == state.configs[RIGHT] && right.config.epoch > PLAN_EPOCH)?;
        }
        state.reports |= 1 << node;
        Some(())
    }

    /// J7. A member may have reported before the truncation of its seal was durable, so the right
    /// chain continues in an epoch that makes the seal void.
    pub(super) fn cancel(self, state: &mut State) -> Option<()> {
        let right = &mut state.configs[RIGHT];
        require(state.reports == right.members || self.is(Mutation::CancelWithoutReports))?;
        if !self.is(Mutation::CancelKeepsEpoch) {
            right.epoch = EPOCH_AFTER;
        }
        (state.phase, state.reports) = (Phase::Canceled, 0);
        Some(())
    }

    /// J8.
    pub(super) fn retire(self, state: &mut State, node: usize) -> Option<()> {
        let [left, right] = &state.nodes[node].replicas;
        let is_hasty = self.is(Mutation::RetireOnSeal) && right.end().is_some();
        require(left.config.is_merged || is_hasty)?;
        state.configs[LEFT] = if self.is(Mutation::RetireWithReported) {
            left.config
        } else {
            self.merged_under(state.configs[RIGHT])?
        };
        (state.phase, state.reports) = (Phase::Retired, 0);
        Some(())
    }

    /// J7. The left chain may have run under any merged config, so it keeps only the members of the
    /// newest one.
    pub(super) fn recover(self, state: &mut State, node: usize) -> Option<()> {
        let members = self.merged_under(state.configs[RIGHT])?.members;
        let [left, right] = &mut state.configs;
        if !self.is(Mutation::RecoveryKeepsLeftEpoch) {
            left.epoch = EPOCH_AFTER;
            if !self.is(Mutation::RecoveryKeepsRemoved) {
                left.members = members;
            }
        }
        (right.epoch, right.members) = (EPOCH_AFTER, 1 << node);
        (state.phase, state.reports) = (Phase::Recovered, 0);
        Some(())
    }

    pub(super) fn restore(self, state: &mut State) -> Option<()> {
        require(state.is_pending() || state.phase == Phase::Retired)?;
        state.configs = Config::planned(self.bounds.nodes);
        (state.phase, state.reports) = (Phase::Frozen, 0);
        Some(())
    }

    /// Continues from the newest configs, once all their members have reported.
    pub(super) fn thaw(state: &mut State) -> Option<()> {
        let [left, right] = &mut state.configs;
        let members = left.members | if left.is_merged { 0 } else { right.members };
        require(state.phase == Phase::Frozen && members & !state.reports == 0)?;
        (left.epoch, right.epoch) = (THAW_EPOCH, THAW_EPOCH);
        (state.phase, state.reports) = (Phase::Thawed, 0);
        Some(())
    }
}
