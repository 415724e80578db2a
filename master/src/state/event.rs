//! The event log: what the control plane saw and did, and why.

use std::sync::Arc;

use catena_proto::ids::ConfigVersion;
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::command::{Command, Controller, WallMs};

/// Lines that the log keeps; older ones go. A hundred changes a day fill it in a quarter of a year.
pub const EVENTS_MAX: usize = 10_000;
/// A longer cause or subject is cut: causes may quote what a node reported.
pub const EVENT_TEXT_BYTES_MAX: usize = 1_024;

/// One line of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Counts all events of the cluster from 1.
    pub no: u64,
    /// When the leader proposed it.
    pub at: WallMs,
    /// Who wanted it.
    pub by: Controller,
    /// Why, in words.
    pub cause: String,
    /// What was done: `create-cluster`, `register`, `readdress`, `new-disk`, `create-chains`, `serve`,
    /// `confirm-in-sync`, `lose-sync`, `remove-member`, `append-member`, `reissue`, `recover`, `add-learner`,
    /// `drop-learner`, `want-member`, `unwant-member`, `drain`, `decommission`, `undrain`, `settle`, `forget`,
    /// `move-member`, `keep-member`, `order`, `order-over`, `set`, `set-masters`, `raise-level`, `pause`, `resume`, `restore`, `adopt`,
    /// `stop-waiting`, `thaw`, `rollout` and what becomes of it (`rollout-wave`, `-pause`, `-resume`, `-done`, `-back`,
    /// `-abort`); and the words of notes, such as `hold`, `hold-over`, `alarm`, `alarm-over`.
    pub action: String,
    /// What it was done to: `shard 1 node 3`, `node 2`, `cluster`.
    pub subject: String,
    /// The state that it led to.
    pub version: ConfigVersion,
}

/// The newest events, oldest first, their numbers dense.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EventLog {
    /// By number; written as a list.
    #[serde(with = "list")]
    lines: SharedMap<u64, Arc<Event>>,
    /// The number of the newest event; events before the oldest kept one are forgotten.
    newest: u64,
}

impl EventLog {
    pub(super) fn lines(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.lines.values().map(|event| &**event)
    }

    pub(super) fn copied_since(&self, earlier: &Self) -> usize {
        self.lines.copied_since(&earlier.lines)
    }

    /// The number of the newest event; 0 if there never was one.
    pub(super) const fn newest(&self) -> u64 {
        self.newest
    }

    pub(super) fn write(
        &mut self,
        command: &Command,
        action: &str,
        subject: &str,
        version: ConfigVersion,
    ) {
        self.newest += 1;
        let event = Event {
            no: self.newest,
            at: command.at,
            by: command.by.clone(),
            cause: truncate(&command.cause).to_owned(),
            action: truncate(action).to_owned(),
            subject: truncate(subject).to_owned(),
            version,
        };
        self.lines.insert(event.no, Arc::new(event));
        while self.lines.len() > EVENTS_MAX {
            self.lines.pop_first();
        }
    }

    /// Whether the newest event about `subject` says exactly this: then saying it again tells nobody anything.
    pub(super) fn is_repeat(&self, action: &str, subject: &str, cause: &str) -> bool {
        self.lines()
            .rev()
            .find(|event| event.subject == truncate(subject))
            .is_some_and(|event| event.action == truncate(action) && event.cause == truncate(cause))
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.lines.len() <= EVENTS_MAX, "the event log is bounded");
        let last = self.lines.last().map_or(0, |(no, _)| *no);
        assert_eq!(last, self.newest, "the newest event has the newest number");
        let first = self.lines.first().map_or(1, |(no, _)| *no);
        assert_eq!(
            self.newest + 1 - first,
            self.lines.len() as u64,
            "event numbers are dense"
        );
    }
}

/// Events as a list in a snapshot, as in a backup that people look at.
mod list {
    use std::sync::Arc;

    use catena_proto::shared_map::SharedMap;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Event;

    type Lines = SharedMap<u64, Arc<Event>>;

    pub(super) fn serialize<S: Serializer>(lines: &Lines, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(lines.values().map(|event| &**event))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Lines, D::Error> {
        let events = Vec::<Event>::deserialize(from)?.into_iter();
        Ok(events.map(|event| (event.no, Arc::new(event))).collect())
    }
}

/// A text as the log keeps it.
pub(super) fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(EVENT_TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::super::command::Change;
    use super::*;

    #[test]
    fn the_log_forgets_the_oldest_and_cuts_long_words() {
        let mut log = EventLog::default();
        let command = Command {
            at: WallMs(1),
            by: Controller::Membership,
            cause: "ü".repeat(EVENT_TEXT_BYTES_MAX),
            change: Change::Note {
                subject: String::new(),
                what: String::new(),
            },
        };
        for _ in 0..EVENTS_MAX + 3 {
            log.write(&command, "hold", "node 1", ConfigVersion::new(4));
            assert!(log.is_repeat("hold", "node 1", &command.cause));
        }
        log.check_invariants();
        let first = log.lines().next().expect("lines");
        assert_eq!(first.no, 4);
        assert_eq!(first.cause.len(), EVENT_TEXT_BYTES_MAX);
        assert!(!log.is_repeat("hold", "node 2", &command.cause));
    }
}
