//! Commands on their way into the log: those that wait are written together.
//!
//! Raft syncs entry by entry. When a node dies that is in a thousand chains, the
//! loop has a thousand commands, and with an entry for each the last chain would
//! wait for a thousand syncs. So one entry holds all that came while the one before
//! was written. A command that comes alone waits for nobody.

use std::fmt;

use openraft::Raft;
use openraft::error::{ClientWriteError, RaftError};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::sync::{mpsc, oneshot};

use super::timing::{COMMANDS_TOGETHER_MAX, Timing};
use super::types::{COMMAND_BYTES_MAX, MasterRaft};
use crate::state::{Applied, Command};

/// What one entry of the log holds: commands that are applied one after the other. Written as a list, and a single
/// one as itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commands(pub(super) Vec<Command>);

impl From<Command> for Commands {
    fn from(command: Command) -> Self {
        Self(vec![command])
    }
}

impl Serialize for Commands {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.0[..] {
            [one] => one.serialize(to),
            all => all.serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for Commands {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct OneOrAll;
        impl<'de> Visitor<'de> for OneOrAll {
            type Value = Commands;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a command, or a list of them")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Commands, A::Error> {
                Command::deserialize(MapAccessDeserializer::new(map)).map(Commands::from)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Commands, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(seq)).map(Commands)
            }
        }
        from.deserialize_any(OneOrAll)
    }
}

/// Why Raft did not take a command, or did not say.
#[derive(Clone, Debug)]
pub(super) enum NotTaken {
    /// Another master leads: nothing was done.
    NotLeader,
    /// Its fate is unknown.
    Unavailable(String),
}

/// A command that waits to be written.
pub(super) struct Waiting {
    pub(super) command: Command,
    /// Its size as JSON.
    pub(super) bytes: usize,
    /// What it did. Nobody listens any more: it was given up, its fate counts as unknown, and it need not be written.
    pub(super) done: oneshot::Sender<Result<Applied, NotTaken>>,
}

/// Writes what comes in, in order, until nobody can send anything any more.
pub(super) async fn write(
    raft: Raft<MasterRaft>,
    mut inbox: mpsc::Receiver<Waiting>,
    timing: Timing,
) {
    let mut left_over = None;
    loop {
        let first = match left_over.take() {
            Some(first) => first,
            None => match inbox.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let group;
        (group, left_over) = gather(first, || inbox.try_recv().ok());
        let (commands, waiting): (Vec<_>, Vec<_>) =
            group.into_iter().map(|one| (one.command, one.done)).unzip();
        if commands.is_empty() {
            continue;
        }
        match taken(&raft, timing, Commands(commands)).await {
            Ok(applied) => {
                for (done, applied) in waiting.into_iter().zip(applied) {
                    let _ = done.send(Ok(applied));
                }
            }
            Err(why) => {
                for done in waiting {
                    let _ = done.send(Err(why.clone()));
                }
            }
        }
    }
}

/// All that is there and fits into one entry, and the first that does not.
fn gather(
    first: Waiting,
    mut next: impl FnMut() -> Option<Waiting>,
) -> (Vec<Waiting>, Option<Waiting>) {
    let (mut group, mut bytes) = (Vec::new(), 0);
    let mut present = Some(first);
    while let Some(one) = present {
        let is_full = group.len() == COMMANDS_TOGETHER_MAX;
        if is_full || (!group.is_empty() && bytes + one.bytes > COMMAND_BYTES_MAX) {
            return (group, Some(one));
        }
        if !one.done.is_closed() {
            // And a comma.
            bytes += one.bytes + 1;
            group.push(one);
        }
        present = next();
    }
    (group, None)
}

async fn taken(
    raft: &Raft<MasterRaft>,
    timing: Timing,
    commands: Commands,
) -> Result<Vec<Applied>, NotTaken> {
    let timeout = timing.propose_timeout();
    match tokio::time::timeout(timeout, raft.client_write(commands)).await {
        Ok(Ok(done)) => Ok(done.data),
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
            Err(NotTaken::NotLeader)
        }
        Ok(Err(why)) => Err(NotTaken::Unavailable(why.to_string())),
        Err(_) => {
            let why = format!("waited for {timeout:?}");
            Err(NotTaken::Unavailable(why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Change, Controller, WallMs};

    fn command(subject: &str) -> Command {
        Command {
            at: WallMs(1),
            by: Controller::System,
            cause: "a test".to_owned(),
            change: Change::Note {
                subject: subject.to_owned(),
                what: "hold".to_owned(),
            },
        }
    }

    #[test]
    fn an_entry_of_one_command_is_that_command() {
        let one = command("one");
        let json = serde_json::to_string(&one).expect("JSON");
        assert_eq!(
            serde_json::to_string(&Commands::from(one.clone())).expect("JSON"),
            json
        );
        for commands in [vec![one], vec![command("a"), command("b")], Vec::new()] {
            let json = serde_json::to_vec(&Commands(commands.clone())).expect("JSON");
            let read: Commands = serde_json::from_slice(&json).expect("commands");
            assert_eq!(read.0, commands);
        }
    }

    #[test]
    fn what_waits_is_written_together_as_far_as_it_fits() {
        let (mut answers, mut waiting) = (Vec::new(), Vec::new());
        for (subject, bytes) in [
            ("a", 10),
            ("given up", 10),
            ("b", 10),
            ("c", COMMAND_BYTES_MAX),
        ] {
            let (done, answer) = oneshot::channel();
            if subject != "given up" {
                answers.push(answer);
            }
            let command = command(subject);
            waiting.push(Waiting {
                command,
                bytes,
                done,
            });
        }
        let mut waiting = waiting.into_iter();
        let first = waiting.next().expect("a command");
        let (group, left_over) = gather(first, || waiting.next());
        let group: Vec<Command> = group.into_iter().map(|one| one.command).collect();
        assert_eq!(group, [command("a"), command("b")]);
        let (alone, none) = gather(left_over.expect("the large one"), || waiting.next());
        assert_eq!((alone.len(), none.is_none()), (1, true));
    }
}
