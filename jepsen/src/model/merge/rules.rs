//! The transition relation and the properties of the model of a merge. A step that is not enabled
//! returns `None`.

use stateright::{Model, Property};

use super::state::{LEARNER, LEFT, Node, Phase, RIGHT, Record, Row, State, Step};
use super::{Bounds, Mutation};

/// The model of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

/// Turns a guard into an early return.
fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl Rules {
    fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Executes a request, which the client may repeat at either head.
    fn write(state: &mut State, shard: usize, request: u8) -> Option<()> {
        let head = state.head(shard);
        require(state.accepts_writes(shard) && head.executed(shard) & 1 << request == 0)?;
        let version = head.position(shard) + 1;
        state.append(shard, Record::Put(Row { request, version }));
        Some(())
    }

    /// Enters the masters' newest epoch. The members truncate their logs to the new head's (L2).
    fn adopt(state: &mut State, shard: usize) {
        let chain = &mut state.chains[shard];
        if shard == LEFT {
            chain.members.clone_from(&state.members);
        } else if state.members != [LEARNER] {
            chain.members = state.members.clone();
            chain.members.retain(|node| *node != LEARNER);
        }
        chain.is_merging = match state.phase {
            Phase::Marked | Phase::Retired => true,
            Phase::Unmarked => shard == LEFT,
            Phase::Narrowed => false,
        };
        let length = state.head(shard).logs[shard].len();
        for &node in &state.chains[shard].members {
            state.nodes[node].logs[shard].truncate(length);
        }
    }

    fn replicate(self, state: &mut State, shard: usize, node: usize) -> Option<()> {
        let (chain, next) = (&state.chains[shard], state.nodes[node].logs[shard].len());
        // L4: a learner receives only committed records.
        let learns = self.bounds.has_learner && (shard, node) == (LEFT, LEARNER);
        require(chain.members.contains(&node) || (learns && next < chain.commit))?;
        let record = *state.head(shard).logs[shard].get(next)?;
        state.nodes[node].logs[shard].push(record);
        Some(())
    }

    fn commit(state: &mut State, shard: usize) -> Option<()> {
        let chain = &state.chains[shard];
        let has_it = |node: &usize| state.nodes[*node].logs[shard].len() > chain.commit;
        require(chain.members.iter().all(has_it))?;
        if let Record::Put(row) = state.head(shard).logs[shard][chain.commit] {
            state.history.push(row);
        }
        state.chains[shard].commit += 1;
        Some(())
    }

    fn apply(self, state: &mut State, shard: usize, node: usize) -> Option<()> {
        let (held, chain) = (&state.nodes[node], &state.chains[shard]);
        let next = held.engine.applied[shard];
        let record = *held.logs[shard].get(next)?;
        let committed = &state.head(shard).logs[shard][..chain.commit];
        require(committed.get(next) == Some(&record))?;
        require(shard == LEFT || !held.has_deleted_right_log)?;
        let held = &mut state.nodes[node];
        match record {
            Record::Put(row) => held.engine.row = Some(row),
            Record::Seal => {}
            // J4.
            Record::Merge { .. } if node == LEARNER => {
                require(self.is(Mutation::LearnerReplaysMerge))?;
            }
            Record::Merge { .. } => {
                require(held.has_applied_end(RIGHT) || self.is(Mutation::TakeOverBeforeSeal))?;
            }
        }
        held.engine.applied[shard] += 1;
        Some(())
    }

    /// J3.
    fn merge(self, state: &mut State) -> Option<()> {
        let head = state.head(LEFT);
        require(state.chains[LEFT].is_merging && !head.has_logged_end(LEFT))?;
        let is_hasty = self.is(Mutation::MergeBeforeSealCommits) && head.has_logged_end(RIGHT);
        require(head.has_applied_end(RIGHT) || is_hasty)?;
        let skips = !self.is(Mutation::MergeWithoutSkip);
        let adopts_sessions = !self.is(Mutation::MergeDropsSessions);
        let record = Record::Merge {
            position: head.position(if skips { RIGHT } else { LEFT }) + 1,
            executed: head.executed(if adopts_sessions { RIGHT } else { LEFT }),
        };
        state.append(LEFT, record);
        Some(())
    }

    /// J4: returns true if a restart no longer needs the node's right log.
    fn has_taken_over(self, node: &Node) -> bool {
        let is_flushed = node.has_ended(LEFT, node.flushed.applied[LEFT]);
        let needs_flush = self.bounds.has_crash && !self.is(Mutation::RightLogDeletedEarly);
        node.has_applied_end(LEFT) && (is_flushed || !needs_flush)
    }

    /// J4: copies a state that includes the right rows. The transfer ends with a flush.
    fn transfer(self, state: &mut State) -> Option<()> {
        let mut copy = state.head(LEFT).clone();
        require(copy.has_applied_end(LEFT) && !state.nodes[LEARNER].has_applied_end(LEFT))?;
        copy.logs[LEFT].truncate(copy.engine.applied[LEFT]);
        copy.logs[RIGHT].clear();
        copy.engine.applied[RIGHT] = 0;
        copy.has_deleted_right_log = false;
        if self.bounds.has_crash {
            copy.flushed = copy.engine;
        }
        state.nodes[LEARNER] = copy;
        Some(())
    }

    /// M4, and J1. The learner has caught up when the chain adopts the config.
    fn join(self, state: &mut State) -> Option<()> {
        require(state.phase == Phase::Retired || self.is(Mutation::JoinDuringMerge))?;
        let learner = &state.nodes[LEARNER];
        require(!state.members.contains(&LEARNER) && !state.has_recovered)?;
        require(learner.engine.applied[LEFT] == state.chains[LEFT].commit)?;
        state.members.push(LEARNER);
        Self::adopt(state, LEFT);
        Some(())
    }

    /// J5.
    fn narrow(self, state: &mut State) -> Option<()> {
        let right = &state.chains[RIGHT];
        let is_open = !right.is_merging && !state.head(RIGHT).has_logged_end(RIGHT);
        require(state.phase == Phase::Unmarked && (is_open || self.is(Mutation::NarrowAtOnce)))?;
        state.phase = Phase::Narrowed;
        Some(())
    }

    /// J6.
    fn recover(self, state: &mut State, node: usize) -> Option<()> {
        require(!std::mem::replace(&mut state.has_recovered, true))?;
        let held = &mut state.nodes[node];
        match (held.has_logged_end(LEFT), held.has_logged_end(RIGHT)) {
            (true, false) if !self.is(Mutation::RecoveryLeavesUnsealed) => {
                held.logs[RIGHT].push(Record::Seal);
            }
            (false, true) if !self.is(Mutation::RecoveryKeepsSeal) => {
                held.logs[RIGHT].pop();
                for engine in [&mut held.engine, &mut held.flushed] {
                    engine.applied[RIGHT] = engine.applied[RIGHT].min(held.logs[RIGHT].len());
                }
            }
            _ => {}
        }
        state.history = held.puts(RIGHT).chain(held.puts(LEFT)).collect();
        state.members = vec![node];
        if state.phase == Phase::Retired {
            state.phase = Phase::Marked;
        }
        for shard in [LEFT, RIGHT] {
            Self::adopt(state, shard);
            state.chains[shard].commit = state.head(shard).logs[shard].len();
        }
        Some(())
    }

    /// Returns true if a member responds to a read at once, from its engine.
    fn serves(self, node: &Node, shard: usize) -> bool {
        let pending = &node.logs[shard][node.engine.applied[shard]..];
        let is_owner = match shard {
            LEFT => node.has_applied_end(LEFT),
            _ if self.is(Mutation::SealedMemberReads) => !node.has_applied_end(RIGHT),
            _ => !node.has_logged_end(RIGHT),
        };
        is_owner
            && !pending
                .iter()
                .any(|record| matches!(record, Record::Put(_)))
    }

    /// Returns the members of both chains, each with its shard.
    fn replicas(state: &State) -> impl Iterator<Item = (&Node, usize)> {
        [LEFT, RIGHT].into_iter().flat_map(move |shard| {
            let members = state.chains[shard].members.iter();
            members.map(move |node| (&state.nodes[*node], shard))
        })
    }

    /// Returns true if all members of one chain serve the key, or the nodes can still do something.
    fn completes(self, state: &State) -> bool {
        let is_served = [LEFT, RIGHT].into_iter().any(|owner| {
            let mut own = Self::replicas(state).filter(|(_, shard)| *shard == owner);
            state.accepts_writes(owner) && own.all(|(node, shard)| self.serves(node, shard))
        });
        let mut steps = Vec::new();
        self.actions(state, &mut steps);
        let is_possible = |step: Step| step.is_fair() && self.next_state(state, step).is_some();
        is_served || steps.into_iter().any(is_possible)
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial()]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Seal, Step::Merge, Step::Narrow, Step::Retire]);
        for shard in [LEFT, RIGHT] {
            steps.extend([Step::Adopt { shard }, Step::Commit { shard }]);
            steps.extend((0..self.bounds.requests).map(|request| Step::Write { shard, request }));
            for node in 0..=LEARNER {
                steps.extend([Step::Replicate { shard, node }, Step::Apply { shard, node }]);
            }
        }
        for node in 0..LEARNER {
            steps.push(Step::Remove { node });
            steps.extend(self.bounds.has_recovery.then_some(Step::Recover { node }));
            if self.bounds.has_crash {
                steps.extend([Step::Flush { node }, Step::Crash { node }]);
                steps.push(Step::DeleteRightLog { node });
            }
        }
        if self.bounds.has_learner {
            steps.extend([Step::Transfer, Step::Join]);
        }
        steps.extend(self.bounds.has_cancel.then_some(Step::Unmark));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut after = before.clone();
        let state = &mut after;
        match step {
            Step::Write { shard, request } => Self::write(state, shard, request)?,
            Step::Adopt { shard } => Self::adopt(state, shard),
            Step::Replicate { shard, node } => self.replicate(state, shard, node)?,
            Step::Commit { shard } => Self::commit(state, shard)?,
            Step::Apply { shard, node } => self.apply(state, shard, node)?,
            Step::Seal => {
                require(state.chains[RIGHT].is_merging && state.accepts_writes(RIGHT))?;
                state.append(RIGHT, Record::Seal);
            }
            Step::Merge => self.merge(state)?,
            Step::Flush { node } => state.nodes[node].flushed = state.nodes[node].engine,
            Step::DeleteRightLog { node } => {
                require(self.has_taken_over(&state.nodes[node]))?;
                state.nodes[node].has_deleted_right_log = true;
            }
            Step::Crash { node } => {
                require(!std::mem::replace(&mut state.has_crashed, true))?;
                state.nodes[node].engine = state.nodes[node].flushed;
            }
            Step::Transfer => self.transfer(state)?,
            Step::Join => self.join(state)?,
            Step::Remove { node } => {
                require(!std::mem::replace(&mut state.has_removed, true) && !state.has_recovered)?;
                state.members.retain(|member| *member != node);
            }
            Step::Unmark => {
                require(state.phase == Phase::Marked)?;
                state.phase = Phase::Unmarked;
            }
            Step::Narrow => self.narrow(state)?,
            Step::Retire => {
                let mut members = state.members.iter();
                require(members.all(|node| self.has_taken_over(&before.nodes[*node])))?;
                state.phase = Phase::Retired;
            }
            Step::Recover { node } => self.recover(state, node)?,
        }
        (after != *before).then_some(after)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("reads are linearizable", |rules, state| {
                let mut serving =
                    Self::replicas(state).filter(|(node, shard)| rules.serves(node, *shard));
                serving.all(|(node, _)| node.engine.row == state.history.last().copied())
            }),
            Property::<Self>::always("versions rise", |_, state| {
                state.history.is_sorted_by(|a, b| a.version < b.version)
            }),
            Property::<Self>::always("exactly once", |_, state| {
                let requests = state.history.iter().map(|row| 1_u8 << row.request);
                requests.fold(0, |all, bit| all | bit).count_ones() as usize == state.history.len()
            }),
            Property::<Self>::always(
                "the key is served again without the masters",
                |rules, state| rules.completes(state),
            ),
        ]
    }
}
