//! The transition relation of the model of the floor.

use stateright::{Model, Property};

use super::state::{LEFT, NODES_MAX, SHARDS, State, writes_in};
use super::step::Step;
use super::{Bounds, Mutation, Start, properties};

/// The model, for `stateright`.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The rule that is weakened, if any.
    pub mutation: Option<Mutation>,
}

impl Rules {
    pub(super) fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Executes a step, or returns `None` if it is not enabled.
    fn execute(self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Write { node, shard, key } => self.write(state, node, shard, key)?,
            Step::Push { node } => self.push(state, node),
            Step::Announce { node, shard, from } => self.announce(state, node, shard, from),
            Step::Hello { node, shard, from } => self.hello(state, node, shard, from)?,
            Step::Forward { node, shard } => Self::forward(state, node, shard)?,
            Step::Commit { node, shard } => Self::acknowledge(state, node, shard)?,
            Step::Crash { node } => {
                state.crashes += 1;
                self.restart(state, node);
            }
            Step::LoseDisk { node } => self.lose_disk(state, node)?,
            Step::Remove { node, shard } => self.remove(state, node, shard)?,
            Step::AddLearner { node, shard } => self.add_learner(state, node, shard)?,
            Step::Append { node, shard } => self.append(state, node, shard)?,
            Step::Recover { node } => self.recover(state, node)?,
            Step::SetFloor { min_copies } => self.set_floor(state, min_copies),
            Step::EndSplit => Self::end_split(state)?,
            Step::EndShortSplit => Self::end_short_split(state)?,
            Step::EndMerge => Self::end_merge(state)?,
            Step::Reissue => self.reissue(state)?,
            Step::Cancel => Self::cancel(state)?,
        }
        Some(())
    }

    fn steps_of_replica(self, state: &State, node: usize, shard: usize, steps: &mut Vec<Step>) {
        steps.extend([
            Step::Forward { node, shard },
            Step::Commit { node, shard },
            Step::AddLearner { node, shard },
            Step::Append { node, shard },
        ]);
        for from in (0..usize::from(self.bounds.nodes)).filter(|from| *from != node) {
            steps.push(Step::Announce { node, shard, from });
            steps.push(Step::Hello { node, shard, from });
        }
        if state.write_count < self.bounds.writes {
            let is_used = |key: &usize| *key == LEFT || self.bounds.start != Start::Chain;
            let keys = SHARDS.into_iter().filter(is_used);
            steps.extend(keys.map(|key| Step::Write { node, shard, key }));
        }
    }
}

/// Notes what the replicas have committed and disclosed, and whether a raised floor is in effect.
///
/// Every replica counts as disclosing, because a backup also reads from those that are no members.
fn observe(rules: Rules, state: &mut State) {
    for node in &state.nodes {
        for (shard, replica) in node.replicas.iter().enumerate() {
            let committed = writes_in(replica.committed());
            let disclosed = writes_in(replica.log.up_to(replica.disclosed()));
            for (index, write) in state.writes.iter_mut().enumerate() {
                if committed.has(index) {
                    write.copies_due.get_or_insert(state.promised);
                }
                // A parent replies to the writes of both halves, and a child shows only its own.
                let is_own = shard == LEFT || usize::from(write.key) == shard;
                write.is_disclosed |= is_own && disclosed.has(index);
            }
        }
    }
    let has_floor = |id: usize, shard: usize| {
        let is_current = state.replica(id, shard).config.epoch >= state.configs[shard].epoch;
        state.nodes[id].floor.version == state.floor.version
            && (is_current || rules.is(Mutation::RaiseIgnoresEpochs))
    };
    let is_applied =
        |shard| (0..NODES_MAX).all(|id| !state.is_named(id, shard) || has_floor(id, shard));
    if SHARDS.into_iter().all(is_applied) {
        state.promised = state.floor.min_copies;
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bounds)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let bounds = self.bounds;
        let shards = if bounds.start == Start::Chain { 1 } else { 2 };
        for node in 0..usize::from(bounds.nodes) {
            steps.extend((0..shards).map(|shard| Step::Remove { node, shard }));
            if state.nodes[node].is_lost {
                continue;
            }
            steps.extend([Step::Push { node }, Step::Recover { node }]);
            for shard in 0..shards {
                self.steps_of_replica(state, node, shard, steps);
            }
            steps.extend((state.crashes < bounds.crashes).then_some(Step::Crash { node }));
            steps.extend((state.lost_disks < bounds.lost_disks).then_some(Step::LoseDisk { node }));
        }
        let next_floor = bounds.floors.get(usize::from(state.floor_changes) + 1);
        steps.extend(next_floor.map(|&min_copies| Step::SetFloor { min_copies }));
        steps.extend([Step::EndSplit, Step::EndShortSplit]);
        steps.extend([Step::EndMerge, Step::Reissue, Step::Cancel]);
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        self.execute(&mut state, step)?;
        require!(state != *before);
        for id in 0..NODES_MAX {
            if state.nodes[id] != before.nodes[id] {
                self.advance(&mut state, id);
            }
            state.nodes[id].is_lost &= state.configs.iter().any(|config| config.has(id));
        }
        observe(*self, &mut state);
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}
