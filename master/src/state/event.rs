//! The event log: a bounded, replicated record of what the control plane did and why.
//!
//! Scripts match `action` and `subject`, and an alarm ends under the subject with which it began, so
//! their formats must not change.

use std::sync::Arc;

use catena_proto::ids::ConfigVersion;
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::command::{Command, Controller, WallMs};

/// The number of events kept. At a hundred changes a day, this covers about three months.
pub const EVENTS_MAX: usize = 10_000;
/// The length at which a cause or subject is truncated. Causes may quote text from a node.
pub const EVENT_TEXT_BYTES_MAX: usize = 1_024;

/// One entry of the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The sequence number, starting at 1.
    pub no: u64,
    /// The time at which the leader proposed the command, or at which a range delete or a restore
    /// of keys began.
    pub at: WallMs,
    /// The originator of the command.
    pub by: Controller,
    /// The reason, as text for operators.
    pub cause: String,
    /// The action, one of:
    ///
    /// - cluster: `create-cluster`, `create-chains`, `set-masters`, `raise-level`, `pause`,
    ///   `resume`, `set-replicas`, `set-min-copies`;
    /// - nodes: `register`, `readdress`, `new-disk`, `drain`, `decommission`, `undrain`, `settle`,
    ///   `forget`, `penalize`;
    /// - chains: `serve`, `confirm-in-sync`, `lose-sync`, `remove-member`, `append-member`,
    ///   `reissue`, `recover`, `add-learner`, `drop-learner`, `want-member`, `unwant-member`,
    ///   `move-member`, `keep-member`, `order`, `order-over`;
    /// - splits: `split`, `split-done`, `add-keep-together`, `remove-keep-together`;
    /// - merges: `want-merge`, `withdraw-merge`, `plan-merge`, `cancel-merge`, `merge`;
    /// - settings: `set`, `rollout`, `rollout-wave`, `rollout-pause`, `rollout-resume`,
    ///   `rollout-done`, `rollout-back`, `rollout-abort`;
    /// - scaling: `enable`, `disable`, `set-thresholds`, `split-regression`;
    /// - restore: `restore`, `adopt`, `adopt-access`, `stop-waiting`, `thaw`;
    /// - access: `add-user`, `change-user`, `remove-user`, `add-role`, `change-role`,
    ///   `remove-role`, `revoke-key`, `unrevoke-key`;
    /// - data, as nodes report it: `delete-range`, `restore-keys`;
    /// - only with an actor: `backup`, `add-master`, `remove-master`, `transfer-leadership`;
    /// - the action of a [`super::Change::Note`], such as `hold`, `hold-over`, `alarm`,
    ///   `alarm-over`, `refuse-address`.
    pub action: String,
    /// The object of the action, such as `shard 1 node 3`, `node 2` or `cluster`.
    pub subject: String,
    /// The config version after the event.
    pub version: ConfigVersion,
}

impl Event {
    /// The action of a request to merge two shards.
    pub(super) const WANT_MERGE: &str = "want-merge";

    pub(crate) fn is_merge_request(&self) -> bool {
        self.action == Self::WANT_MERGE
    }
}

/// The newest events, oldest first, with consecutive numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EventLog {
    /// The events by number; serialized as a list.
    #[serde(with = "list")]
    lines: SharedMap<u64, Arc<Event>>,
    /// The number of the newest event.
    newest: u64,
    /// The authenticated operators who requested events, by event number.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    actors: SharedMap<u64, String>,
}

impl EventLog {
    pub(super) fn lines(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.lines.values().map(|event| &**event)
    }

    pub(super) fn copied_since(&self, earlier: &Self) -> usize {
        self.lines.copied_since(&earlier.lines)
    }

    /// Returns the number of the newest event, or 0 if there has been none.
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
            if let Some((no, _)) = self.lines.pop_first()
                && self.actors.contains_key(&no)
            {
                self.actors.remove(&no);
            }
        }
    }

    pub(super) fn actor_of(&self, no: u64) -> Option<&str> {
        self.actors.get(&no).map(String::as_str)
    }

    /// Records `actor` for every event with a number above `no`.
    pub(super) fn attribute_after(&mut self, no: u64, actor: &str) {
        for (no, _) in self.lines.after(&no) {
            self.actors.insert(*no, truncate(actor).to_owned());
        }
    }

    /// Returns true if the newest event about `subject` has this action and cause.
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
            "event numbers are consecutive"
        );
        let is_kept = self.actors.first().is_none_or(|(no, _)| *no >= first);
        assert!(is_kept, "an actor is dropped with its event");
    }
}

/// Serializes the events as a list, which keeps backups readable.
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

/// Truncates `text` to [`EVENT_TEXT_BYTES_MAX`], at a character boundary.
pub(crate) fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(EVENT_TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::super::command::Change;
    use super::*;

    #[test]
    fn the_log_drops_the_oldest_events_and_truncates_long_text() {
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
            log.attribute_after(log.newest() - 1, "admin/root");
            assert!(log.is_repeat("hold", "node 1", &command.cause));
        }
        log.check_invariants();
        let first = log.lines().next().expect("lines");
        assert_eq!(first.no, 4);
        assert_eq!(
            (log.actor_of(3), log.actor_of(4)),
            (None, Some("admin/root"))
        );
        assert_eq!(first.cause.len(), EVENT_TEXT_BYTES_MAX);
        assert!(!log.is_repeat("hold", "node 2", &command.cause));
    }
}
