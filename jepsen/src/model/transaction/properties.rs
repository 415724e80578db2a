//! The properties of the transaction model.

use stateright::{Model, Property};

use super::rules::{Rules, conflicts};
use super::state::{DEPOSED, Head, Id, Message, State, Step, only};

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.candidates(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        self.take(state, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("strict serializability", |_, state: &State| {
                !state.is_read_wrong
            }),
            Property::always("exactly once", |_, state: &State| !state.is_executed_twice),
            Property::always("atomicity", |_, state| is_atomic(state)),
            Property::always("no deadlock", |rules, state| !has_deadlock(*rules, state)),
            Property::always("completion", |rules, state| completes(*rules, state)),
        ]
    }
}

fn shards(state: &State) -> &[Head] {
    &state.heads[..DEPOSED.into()]
}

/// Returns true if every key without an exclusive lock has its value in the serial store, unless
/// a recovery may lose it.
fn is_atomic(state: &State) -> bool {
    shards(state).iter().all(|head| {
        let locks = head.committed.locks.iter();
        let kept = head.committed.keys & !state.lost;
        let free = locks.fold(kept, |free, lock| free & !lock.exclusive);
        only(head.committed.rows, free) == only(state.serial(), free)
    })
}

/// Returns true if two attempts wait for each other's locks. A first attempt does not wait (T5).
fn has_deadlock(rules: Rules, state: &State) -> bool {
    let mut waits = Vec::<(Id, Id)>::new();
    for message in &state.network {
        if let Message::Prepare { id, keys } = *message
            && id.attempt > 0
        {
            let locks = shards(state).iter().flat_map(Head::locks);
            let blocking = locks.filter(|lock| conflicts(rules.lock(id, keys), *lock));
            waits.extend(blocking.map(|lock| (id, lock.id)));
        }
    }
    waits
        .iter()
        .any(|(one, other)| one != other && waits.contains(&(*other, *one)))
}

/// Returns true unless locks or decisions remain although the cluster can do nothing more.
fn completes(rules: Rules, state: &State) -> bool {
    let is_clean =
        |head: &Head| head.committed.locks.is_empty() && head.committed.decisions.is_empty();
    let is_busy = |head: &Head| !head.uncommitted.is_empty() || !head.attempts.is_empty();
    if shards(state).iter().all(is_clean) || shards(state).iter().any(is_busy) {
        return true;
    }
    let mut steps = Vec::new();
    rules.candidates(state, &mut steps);
    steps
        .into_iter()
        .any(|step| step.is_fair() && rules.take(state, step).is_some())
}
