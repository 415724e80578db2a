//! An abstract model of the stamps of one key (rule Q9 of `docs/internals/contention.md`).
//!
//! Each client asks for a stamp, and creates the key if that stamp holds. Other writes create and
//! delete the key at any time. As in the [model of turns](super::turn), a chain is one log with a
//! commit point. Two nodes alternate as its head, and a failover loses any uncommitted records.

use std::fmt;

use stateright::{Model, Property};

use super::check::{Limits, Report, search};

mutations! {
    /// Q9: a write does not end the stamp of its key.
    StampOutlastsWrite = "stamp-outlasts-write" in "stamp";
    /// Q9: the reply with a stamp does not wait for the log before it to commit.
    StampBeforeCommit = "stamp-before-commit" in "stamp";
    /// Q9: a node keeps its stamps in a new epoch.
    StampOutlastsEpoch = "stamp-outlasts-epoch" in "stamp";
}

/// The name of the only scenario, as used on the command line.
pub const SCENARIO: &str = "stamp";

/// Two clients can share a stamp.
const CLIENTS: usize = 2;
/// Six records let the key come and go three times.
const RECORDS_MAX: usize = 6;
/// Three failovers let each node become the head again.
const FAILOVERS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Client {
    #[default]
    Idle,
    /// The reply waits for the commit point to reach `until`.
    Waiting {
        stamp: u8,
        until: usize,
    },
    /// The reply arrived at the commit point `since`.
    Holding {
        stamp: u8,
        since: usize,
    },
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Record {
    Put,
    Delete,
    /// A put on the condition of a stamp, whose reply arrived at the commit point `since`.
    Batch {
        since: usize,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    log: Vec<Record>,
    commit: usize,
    /// The number of failovers so far. Its parity selects the head.
    epoch: usize,
    /// The stamp in each node's memory.
    stamps: [Option<u8>; 2],
    issued: u8,
    clients: [Client; CLIENTS],
}

impl State {
    /// Returns true if the key is missing after the first `count` records.
    fn is_missing(&self, count: usize) -> bool {
        matches!(self.log[..count].last(), None | Some(Record::Delete))
    }

    const fn stamp(&mut self) -> &mut Option<u8> {
        &mut self.stamps[self.epoch % 2]
    }
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// A client's request for a stamp, or its batch, reaches the head.
    Send(usize),
    /// A client gets its stamp.
    Reply(usize),
    /// The head logs a put of the missing key, or a delete of the present one.
    Write,
    /// The next record commits.
    Commit,
    /// The head forgets its stamp.
    Forget,
    /// The other node takes over, with this many records.
    Failover(usize),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send(client) => write!(f, "the next message of client {client} arrives"),
            Self::Reply(client) => write!(f, "client {client} gets its stamp"),
            Self::Write => write!(f, "a write creates or deletes the key"),
            Self::Commit => write!(f, "the next record commits"),
            Self::Forget => write!(f, "the head forgets its stamp"),
            Self::Failover(kept) => write!(f, "the other node takes over with {kept} records"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Rules(Option<Mutation>);

impl Rules {
    fn is(self, mutation: Mutation) -> bool {
        self.0 == Some(mutation)
    }

    fn write(self, state: &mut State, record: Record) {
        state.log.push(record);
        if !self.is(Mutation::StampOutlastsWrite) {
            *state.stamp() = None;
        }
    }

    fn send(self, state: &mut State, client: Client) -> Option<Client> {
        let until = state.log.len();
        match client {
            Client::Idle => {
                state.issued += 1;
                let new = state.issued;
                let stamp = *state.stamp().get_or_insert(new);
                Some(Client::Waiting { stamp, until })
            }
            Client::Holding { stamp, since } => {
                if state.is_missing(until) && *state.stamp() == Some(stamp) {
                    self.write(state, Record::Batch { since });
                }
                Some(Client::Done)
            }
            Client::Waiting { .. } | Client::Done => None,
        }
    }

    fn reply(self, client: Client, since: usize) -> Option<Client> {
        let Client::Waiting { stamp, until } = client else {
            return None;
        };
        let is_due = until <= since || self.is(Mutation::StampBeforeCommit);
        is_due.then_some(Client::Holding { stamp, since })
    }

    /// Changes the head. The clients that wait for a reply get an error.
    fn fail_over(self, state: &mut State, kept: usize) {
        state.log.truncate(kept);
        state.epoch += 1;
        if !self.is(Mutation::StampOutlastsEpoch) {
            state.stamps = [None; 2];
        }
        for client in &mut state.clients {
            if matches!(client, Client::Waiting { .. }) {
                *client = Client::Done;
            }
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
        steps.extend((0..CLIENTS).flat_map(|client| [Step::Send(client), Step::Reply(client)]));
        steps.extend([Step::Write, Step::Commit, Step::Forget]);
        if state.epoch < FAILOVERS_MAX {
            steps.extend((state.commit..=state.log.len()).map(Step::Failover));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        match step {
            Step::Send(no) => next.clients[no] = self.send(&mut next, state.clients[no])?,
            Step::Reply(no) => next.clients[no] = self.reply(state.clients[no], state.commit)?,
            Step::Write if state.is_missing(state.log.len()) => self.write(&mut next, Record::Put),
            Step::Write => self.write(&mut next, Record::Delete),
            Step::Commit => next.commit = state.log.len().min(state.commit + 1),
            Step::Forget => *next.stamp() = None,
            Step::Failover(kept) => self.fail_over(&mut next, kept),
        }
        (next != *state && next.log.len() <= RECORDS_MAX).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let name = "Q9: a stamp holds only while its key stays missing";
        vec![Property::<Self>::always(name, |_, state| {
            (0..state.commit).all(|at| match state.log[at] {
                Record::Batch { since } => (since..=at).all(|count| state.is_missing(count)),
                Record::Put | Record::Delete => true,
            })
        })]
    }
}

/// Searches breadth first until the property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(mutation: Option<Mutation>, limits: Limits) -> Report<Step> {
    search(Rules(mutation), limits)
}
