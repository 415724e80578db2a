//! The transition relation of the model of a merge. A step that is not enabled returns `None`.

use stateright::{Model, Property};

use super::state::{Config, Engine, LEFT, MERGED_EPOCH, PLAN_EPOCH, RIGHT, State};
use super::step::Step;
use super::{Bounds, Ending, Mutation, properties};

/// The model of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

/// Turns a guard into an early return.
pub(super) fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl Rules {
    pub(super) fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// J3: returns the merged config that belongs to a config of the right chain.
    pub(super) fn merged_under(self, right: Config) -> Option<Config> {
        require(right.epoch < MERGED_EPOCH)?;
        let mut merged = Config {
            epoch: MERGED_EPOCH + right.epoch - PLAN_EPOCH,
            members: right.members,
            is_merged: true,
        };
        if self.is(Mutation::MergeKeepsRemoved) {
            merged.members = Config::planned(self.bounds.nodes)[LEFT].members;
        } else if self.is(Mutation::MergeInOneEpoch) {
            merged.epoch = MERGED_EPOCH;
        }
        Some(merged)
    }

    fn run(self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Write { node, shard, key } => self.write(state, node, shard, key),
            Step::Retry { node } => self.retry(state, node),
            Step::Push { node } => self.push(state, node),
            Step::Announce { node, shard, from } => self.announce(state, node, shard, from),
            Step::Replicate { node, shard } => self.replicate(state, node, shard),
            Step::Commit { node, shard } => Self::commit(state, node, shard),
            Step::Seal { node } => self.seal(state, node),
            Step::Derive { node } => self.derive(state, node),
            Step::Merge { node } => self.merge(state, node),
            Step::Apply { node } => Self::apply(&mut state.nodes[node]),
            Step::TakeOver { node } => self.take_over(state, node),
            Step::Flush { node } => Self::flush(state, node),
            Step::DropRightLog { node } => self.drop_right_log(state, node),
            Step::Crash { node } => Self::crash(state, node),
            Step::Remove { node, shard } => self.remove(state, node, shard),
            Step::Reissue => Self::reissue(state),
            Step::Report { node } => Self::report(state, node),
            Step::Cancel => self.cancel(state),
            Step::Retire { node } => self.retire(state, node),
            Step::Recover { node } => self.recover(state, node),
            Step::Restore => self.restore(state),
            Step::Thaw => Self::thaw(state),
        }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial(self.bounds)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let nodes = 0..self.bounds.nodes;
        let allows = |ending| self.bounds.endings.contains(&ending);
        // The conditions here only spare `next_state` most copies of the state.
        for node in nodes.clone() {
            for shard in [LEFT, RIGHT] {
                let epoch = |node: usize| state.replica(node, shard).config.epoch;
                let newer = nodes.clone().filter(|from| epoch(*from) > epoch(node));
                steps.extend(newer.map(|from| Step::Announce { node, shard, from }));
                if state.is_head(node, shard) {
                    steps.push(Step::Commit { node, shard });
                    let keys = (shard..=RIGHT).filter(|_| state.writes > 0);
                    steps.extend(keys.map(|key| Step::Write { node, shard, key }));
                    steps.extend(match shard {
                        LEFT => [Step::Merge { node }, Step::Retry { node }],
                        _ => [Step::Seal { node }, Step::Derive { node }],
                    });
                } else {
                    steps.push(Step::Replicate { node, shard });
                    // J3: another member can persist the merged config before the head does.
                    let is_member = shard == RIGHT && state.replica(node, shard).config.has(node);
                    steps.extend(is_member.then_some(Step::Derive { node }));
                }
                steps.extend((state.removals > 0).then_some(Step::Remove { node, shard }));
            }
            steps.extend([Step::Push { node }, Step::Report { node }]);
            steps.extend([Step::Apply { node }, Step::TakeOver { node }]);
            if state.crashes > 0 {
                steps.extend([Step::Flush { node }, Step::Crash { node }]);
                steps.push(Step::DropRightLog { node });
            }
            if state.is_pending() {
                steps.push(Step::Retire { node });
                steps.extend(allows(Ending::Recovery).then_some(Step::Recover { node }));
            }
        }
        if allows(Ending::Cancel) && state.is_pending() {
            steps.extend([Step::Reissue, Step::Cancel]);
        }
        if allows(Ending::Thaw) {
            steps.extend([Step::Restore, Step::Thaw]);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        self.run(&mut state, step)?;
        for (id, node) in state.nodes.iter_mut().enumerate() {
            self.diverge_without_rows(node, id);
            if state.crashes == 0 {
                (node.synced, node.flushed) = (Default::default(), Engine::default());
            }
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}
