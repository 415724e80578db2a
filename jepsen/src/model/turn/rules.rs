//! The transition relation and the properties of the model of turns.

use stateright::{Model, Property};

use super::state::{Client, Grant, Record, State, Step};
use super::{Bounds, Mutation};

/// The model of turns.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The weakened rule, if any.
    pub mutation: Option<Mutation>,
}

impl Rules {
    fn is(self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    const fn takes_turns(self, client: u8) -> bool {
        client < self.bounds.holders
    }

    fn send(self, state: &mut State, client: u8) -> Option<()> {
        let progress = *state.client(client);
        match progress {
            Client::Idle if !self.takes_turns(client) && self.is(Mutation::WriteIgnoresTurn) => {
                self.write(state, client, None);
            }
            Client::Idle => *state.client(client) = Client::Waiting,
            // Q2: the holder's batch ends its turn, and goes first.
            Client::Computing(grant) if state.holder == Some(client) => {
                state.holder = None;
                state.has_failed_in_turn |= !self.write(state, client, Some(grant));
            }
            Client::Computing(grant) => *state.client(client) = Client::Late(grant),
            _ => return None,
        }
        Some(())
    }

    /// Q1: runs the oldest waiter, unless a turn holds the key.
    fn run(self, state: &mut State) -> Option<()> {
        let is_waiting = |(_, at): &(u8, Client)| matches!(at, Client::Waiting | Client::Late(_));
        let waiting = Vec::from_iter(state.numbered().filter(is_waiting));
        let next = if self.is(Mutation::YoungestFirst) {
            waiting.last()
        } else {
            waiting.first()
        };
        let &(client, progress) = next.filter(|_| state.holder.is_none())?;
        state.has_overtaken |= waiting.iter().any(|(other, _)| *other < client);
        match progress {
            Client::Late(grant) => drop(self.write(state, client, Some(grant))),
            _ if !self.takes_turns(client) => drop(self.write(state, client, None)),
            _ => {
                state.holder = Some(client);
                // Q3: the row is the last one in the log, committed or not.
                *state.client(client) = Client::Computing(Grant {
                    marks: state.marks(),
                    version: state.version(),
                    tenure: state.tenure,
                    committed: state.commit,
                });
            }
        }
        Some(())
    }

    /// Logs a write and returns true, or sends its client back if its condition fails.
    fn write(self, state: &mut State, client: u8, grant: Option<Grant>) -> bool {
        let holds = grant.is_none_or(|grant| {
            let may_be_lost = grant.tenure != state.tenure && grant.version > grant.committed;
            let is_trusted = !may_be_lost || self.is(Mutation::TurnTrustsLostRows);
            (grant.version == state.version() && is_trusted)
                || self.is(Mutation::TurnReplacesConditions)
        });
        if !holds {
            *state.client(client) = Client::Idle;
            return false;
        }
        state.log.push(Record {
            writer: client,
            marks: grant.map_or(state.marks(), |grant| grant.marks) | 1 << client,
        });
        *state.client(client) = Client::Logged(grant);
        true
    }

    fn reply(self, state: &mut State, client: u8) -> Option<()> {
        let is_due = state.has_write(client, state.commit) || self.is(Mutation::ReplyBeforeCommit);
        let progress = state.client(client);
        (is_due && matches!(progress, Client::Logged(_))).then(|| *progress = Client::Done)
    }

    /// Drops the queue and the turn. Each client repeats its request, which a session executes
    /// once.
    fn fail_over(state: &mut State, kept: u8) {
        state.log.truncate(kept.into());
        (state.tenure, state.holder) = (state.tenure + 1, None);
        for (client, progress) in Vec::from_iter(state.numbered()) {
            *state.client(client) = match progress {
                Client::Logged(_) if state.has_write(client, kept) => progress,
                Client::Logged(Some(grant)) | Client::Late(grant) => Client::Computing(grant),
                Client::Logged(None) | Client::Waiting => Client::Idle,
                other => other,
            };
        }
    }

    /// Returns the steps that need no fault.
    fn progress_steps(state: &State) -> impl Iterator<Item = Step> {
        let clients = state.numbered().map(|(client, _)| client);
        let of_clients = clients.flat_map(|client| [Step::Send(client), Step::Reply(client)]);
        of_clients.chain([Step::Run, Step::Expire, Step::Commit])
    }

    fn is_stuck(self, state: &State) -> bool {
        let has_ended = |client: &Client| matches!(client, Client::Done | Client::Stopped);
        !state.clients.iter().all(has_ended)
            && Self::progress_steps(state).all(|step| self.next_state(state, step).is_none())
    }
}

impl Model for Rules {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bounds.holders + self.bounds.writers)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend(Self::progress_steps(state));
        let stopped = (state.clients.iter()).filter(|client| **client == Client::Stopped);
        if stopped.count() < self.bounds.stops.into() {
            steps.extend(state.holder.map(Step::Stop));
        }
        if state.tenure < self.bounds.failovers {
            steps.extend((state.commit..=state.version()).map(Step::Failover));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        match step {
            Step::Send(client) => self.send(&mut next, client)?,
            Step::Run => self.run(&mut next)?,
            Step::Expire if self.is(Mutation::TurnNeverEnds) => return None,
            Step::Expire => next.holder = None,
            Step::Commit => next.commit = next.version().min(next.commit + 1),
            Step::Reply(client) => self.reply(&mut next, client)?,
            Step::Stop(client) => *next.client(client) = Client::Stopped,
            Step::Failover(kept) => Self::fail_over(&mut next, kept),
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("Q1: requests run by age", |_, state| !state.has_overtaken),
            Property::<Self>::always("Q2: a holder in time does not conflict", |_, state| {
                !state.has_failed_in_turn
            }),
            Property::<Self>::always("Q2: every running client completes", |rules, state| {
                !rules.is_stuck(state)
            }),
            Property::<Self>::always("Q3: a reply follows its commit", |_, state| {
                let mut done = state.numbered().filter(|(_, at)| *at == Client::Done);
                done.all(|(client, _)| state.has_write(client, state.commit))
            }),
            Property::<Self>::always("Q3, Q4: a value has the marks of its log", |_, state| {
                let writers = state.log.iter().map(|record| 1 << record.writer);
                state.marks() == writers.sum::<u8>()
            }),
        ]
    }
}
