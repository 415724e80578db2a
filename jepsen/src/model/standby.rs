//! An abstract model of a standby's followers (rule V4 of `docs/internals/standby.md`).
//!
//! Each cut changes one key in each shard. A process may take over at any time, and one that has been
//! replaced still takes its steps, however late. A crash is a process that takes no further step. A
//! raise and a write are atomic, because the chain's own model covers their commit.

use std::fmt;

use stateright::{Model, Property};

use super::check::{Limits, Report, search};

mutations! {
    /// V4: a shard accepts rows although its log has reached their limit.
    FollowerIgnoresLimit = "follower-ignores-limit" in "standby";
    /// V4: a successor does not raise the logs to the old limit.
    TakeoverWithoutRaise = "takeover-without-raise" in "standby";
    /// V4: a successor does not apply the staged cut again.
    TakeoverWithoutCut = "takeover-without-cut" in "standby";
    /// V4: a replaced follower still changes the progress row.
    ProgressWithoutSwap = "progress-without-swap" in "standby";
}

/// The name of the only scenario, as used on the command line.
pub const SCENARIO: &str = "standby";

/// Three let a successor be replaced in the middle of its takeover.
const PROCESSES: usize = 3;
const SHARDS: usize = 2;
const CUTS_MAX: u8 = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Work {
    #[default]
    TakeOver,
    Raise(usize),
    Apply(usize),
    Ready,
    Refused,
}

/// A process, or the progress row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Progress {
    /// It rises with each takeover, and so also names the follower.
    limit: u8,
    cut: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    row: Progress,
    processes: [(Progress, Work); PROCESSES],
    /// The end of each shard's log.
    ends: [u8; SHARDS],
    /// The cut whose row each shard has.
    rows: [u8; SHARDS],
    is_promoted: bool,
}

/// One step of the model, by the process with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Its next request arrives: a takeover, a raise, a row, or the next cut.
    Continue(usize),
    /// It promotes the standby.
    Promote(usize),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Continue(no) => write!(f, "the next request of process {no} arrives"),
            Self::Promote(no) => write!(f, "process {no} promotes the standby"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Rules(Option<Mutation>);

impl Rules {
    fn is(self, mutation: Mutation) -> bool {
        self.0 == Some(mutation)
    }

    /// Executes the next request of a process, and returns the work after it.
    fn execute(self, state: &mut State, own: &mut Progress, work: Work) -> Work {
        match work {
            Work::TakeOver => {
                state.row.limit += 1;
                *own = state.row;
                Work::Raise(0)
            }
            Work::Raise(SHARDS) if self.is(Mutation::TakeoverWithoutCut) => Work::Ready,
            Work::Raise(SHARDS) => Work::Apply(0),
            Work::Raise(shard) => {
                if !self.is(Mutation::TakeoverWithoutRaise) {
                    state.ends[shard] = state.ends[shard].max(own.limit - 1);
                }
                Work::Raise(shard + 1)
            }
            Work::Apply(SHARDS) => Work::Ready,
            Work::Apply(shard)
                if state.ends[shard] < own.limit || self.is(Mutation::FollowerIgnoresLimit) =>
            {
                state.rows[shard] = own.cut;
                Work::Apply(shard + 1)
            }
            Work::Ready
                if own.limit == state.row.limit || self.is(Mutation::ProgressWithoutSwap) =>
            {
                own.cut += 1;
                state.row.cut = own.cut;
                Work::Apply(0)
            }
            Work::Apply(_) | Work::Ready | Work::Refused => Work::Refused,
        }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        // An open cluster refuses every request of a follower.
        if !state.is_promoted {
            steps.extend((0..PROCESSES).flat_map(|no| [Step::Continue(no), Step::Promote(no)]));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let (Step::Continue(no) | Step::Promote(no)) = step;
        let (mut next, (mut own, work)) = (state.clone(), state.processes[no]);
        if step == Step::Continue(no) {
            let work = self.execute(&mut next, &mut own, work);
            next.processes[no] = (own, work);
        } else if work == Work::Ready && own.limit == state.row.limit {
            next.is_promoted = true;
        }
        (next != *state && own.cut <= CUTS_MAX).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let name = "V4: a promoted standby has exactly its reported cut";
        vec![Property::<Self>::always(name, |_, state| {
            !state.is_promoted || state.rows == [state.row.cut; SHARDS]
        })]
    }
}

/// Searches breadth first until the property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules(mutation), limits)
}
