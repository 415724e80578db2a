//! The states and steps of the model of turns.

use std::fmt;

/// A version of the key. Its position in the log, from 1, is its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Record {
    pub(super) writer: u8,
    /// One bit for each client whose mark the value has.
    pub(super) marks: u8,
}

/// The row and the token that a turn has delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Grant {
    pub(super) marks: u8,
    pub(super) version: u8,
    pub(super) tenure: u8,
    pub(super) committed: u8,
}

/// The progress of a client's one request. A client without a grant writes unconditionally.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Client {
    /// The client is about to ask for a turn, or to send its write.
    Idle,
    /// The client's request for a turn, or its write, is in the head's queue.
    Waiting,
    /// The client computes its batch. Its turn may have ended.
    Computing(Grant),
    /// The client's batch has arrived after the end of its turn, and is in the head's queue.
    Late(Grant),
    /// The client's write is in the log.
    Logged(Option<Grant>),
    Done,
    Stopped,
}

/// One state of the model. Clients are numbered by age, the oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) log: Vec<Record>,
    pub(super) commit: u8,
    /// The number of failovers so far.
    pub(super) tenure: u8,
    /// The client whose turn the head holds.
    pub(super) holder: Option<u8>,
    pub(super) clients: Vec<Client>,
    /// True once a request has run while an older one was waiting.
    pub(super) has_overtaken: bool,
    /// True once a batch has failed although it arrived within its turn.
    pub(super) has_failed_in_turn: bool,
}

impl State {
    pub(super) fn new(clients: u8) -> Self {
        Self {
            log: Vec::new(),
            commit: 0,
            tenure: 0,
            holder: None,
            clients: vec![Client::Idle; clients.into()],
            has_overtaken: false,
            has_failed_in_turn: false,
        }
    }

    /// Returns the clients with their numbers.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u8, Client)> {
        (0..).zip(self.clients.iter().copied())
    }

    pub(super) fn client(&mut self, client: u8) -> &mut Client {
        &mut self.clients[usize::from(client)]
    }

    /// Returns the key's version at the end of the log.
    pub(super) const fn version(&self) -> u8 {
        self.log.len() as u8
    }

    /// Returns the key's value at the end of the log.
    pub(super) fn marks(&self) -> u8 {
        self.log.last().map_or(0, |record| record.marks)
    }

    /// Returns true if the first `count` records include the write of `client`.
    pub(super) fn has_write(&self, client: u8, count: u8) -> bool {
        (self.log.iter().take(count.into())).any(|record| record.writer == client)
    }
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// The next message of a client reaches the head.
    Send(u8),
    /// The head runs the next request in its queue.
    Run,
    /// The current turn runs out.
    Expire,
    /// The next record commits.
    Commit,
    /// A client gets its reply.
    Reply(u8),
    /// A client stops for good while it computes.
    Stop(u8),
    /// Another head takes over, with this many records.
    Failover(u8),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send(client) => write!(f, "the next message of client {client} arrives"),
            Self::Run => write!(f, "the head runs the next waiter"),
            Self::Expire => write!(f, "the turn runs out"),
            Self::Commit => write!(f, "the next record commits"),
            Self::Reply(client) => write!(f, "client {client} gets its reply"),
            Self::Stop(client) => write!(f, "client {client} stops"),
            Self::Failover(kept) => write!(f, "another head takes over with {kept} records"),
        }
    }
}
