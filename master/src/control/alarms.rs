//! Holds and alarms: conditions that the control loop reports instead of acting on. A hold means
//! that the loop withholds an action; an alarm needs an operator. Each is logged once when it
//! begins and once when it ends, so the open ones survive a change of leader.

use std::collections::BTreeMap;
use std::fmt;

use catena_proto::ids::{NodeId, ShardId};

use super::limits::{ALARM_CHANGES_MAX, ALARM_DURATION_MIN, FULL_WINDOW};
use crate::state::ledger::wall_distance;
use crate::state::{Change, Controller, Event, MasterState, WallMs};

/// The kind of condition that the control loop reports to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlarmKind {
    /// The loop withholds an action that it would otherwise take (`SUSPICION_HOLD`).
    Hold,
    /// A condition needs an operator's attention.
    Alarm,
}

impl AlarmKind {
    pub(super) const ALL: [Self; 2] = [Self::Hold, Self::Alarm];

    /// Returns the name under which `catena status` and the metrics list one of this kind.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Hold => "SUSPICION_HOLD",
            Self::Alarm => "CONTROL_ALARM",
        }
    }

    const fn begin_action(self) -> &'static str {
        match self {
            Self::Hold => "hold",
            Self::Alarm => "alarm",
        }
    }

    const fn end_action(self) -> &'static str {
        match self {
            Self::Hold => "hold-over",
            Self::Alarm => "alarm-over",
        }
    }
}

/// The meaning of an event that begins or ends a hold or alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AlarmEvent {
    Began(AlarmKind),
    Ended(AlarmKind),
}

impl AlarmEvent {
    /// Returns `None` for any other event. The kind is stored only as the event's action.
    pub(crate) fn parse(event: &Event) -> Option<Self> {
        AlarmKind::ALL.into_iter().find_map(|kind| {
            if event.action == kind.begin_action() {
                Some(Self::Began(kind))
            } else {
                (event.action == kind.end_action()).then_some(Self::Ended(kind))
            }
        })
    }
}

/// A degree to which a chain lacks copies. Each has its own alarm, so a worse one is always logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// The chain refuses writes.
    BelowFloor,
    /// Only one member is in sync, although more are desired.
    SingleCopy,
    /// The chain has fewer members than desired.
    Short,
}

impl Shortage {
    /// Returns the first word of the alarm's subject.
    pub(super) const fn topic(self) -> &'static str {
        match self {
            Self::BelowFloor => "floor",
            Self::SingleCopy => "copies",
            Self::Short => "length",
        }
    }
}

/// The object of a hold or alarm. Its text is the key under which the event log has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Cluster,
    Pushes,
    Restore,
    ReplicaCount,
    Node(NodeId),
    Disk(NodeId),
    Port(NodeId),
    Shard(ShardId),
    Replica(ShardId, NodeId),
    /// A shortage of one chain, or of all chains that have no alarm of their own for it.
    Shortage(Shortage, Option<ShardId>),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Pushes => f.write_str("pushes"),
            Self::Restore => f.write_str("restore"),
            Self::ReplicaCount => f.write_str("replicas"),
            Self::Node(node) => write!(f, "node {node}"),
            Self::Disk(node) => write!(f, "disk of node {node}"),
            Self::Port(node) => write!(f, "port of node {node}"),
            Self::Shard(shard) => write!(f, "shard {shard}"),
            Self::Replica(shard, node) => write!(f, "shard {shard} node {node}"),
            Self::Shortage(kind, Some(shard)) => write!(f, "{} of shard {shard}", kind.topic()),
            Self::Shortage(kind, None) => write!(f, "{} of other shards", kind.topic()),
        }
    }
}

/// The holds and alarms in the event log.
#[derive(Debug, Default)]
pub(super) struct LoggedAlarms<'a> {
    /// The event that began each open hold or alarm, by kind and subject.
    open: BTreeMap<(AlarmKind, &'a str), &'a Event>,
    /// The number of holds and alarms that began within [`FULL_WINDOW`], by subject.
    recent: BTreeMap<&'a str, usize>,
}

impl<'a> LoggedAlarms<'a> {
    pub(super) fn read(desired: &'a MasterState, wall: WallMs) -> Self {
        let mut logged = Self::default();
        for event in desired.events().filter(|e| e.by == Controller::Membership) {
            let subject = event.subject.as_str();
            match AlarmEvent::parse(event) {
                Some(AlarmEvent::Began(kind)) => {
                    logged.open.insert((kind, subject), event);
                    if wall_distance(wall, event.at) < FULL_WINDOW {
                        *logged.recent.entry(subject).or_default() += 1;
                    }
                }
                Some(AlarmEvent::Ended(kind)) => {
                    logged.open.remove(&(kind, subject));
                }
                None => {}
            }
        }
        logged
    }

    /// Returns true if an alarm about `subject` is open.
    pub(super) fn is_raised(&self, subject: Subject) -> bool {
        let subject = subject.to_string();
        self.open
            .contains_key(&(AlarmKind::Alarm, subject.as_str()))
    }

    /// Returns the causes of the open conditions of these `kinds` about any of `subjects`.
    pub(super) fn causes(
        &self,
        kinds: &[AlarmKind],
        subjects: impl Iterator<Item = Subject>,
    ) -> Vec<&'a str> {
        let subjects: Vec<String> = subjects.map(|subject| subject.to_string()).collect();
        self.open
            .iter()
            .filter(|((kind, _), event)| kinds.contains(kind) && subjects.contains(&event.subject))
            .map(|(_, event)| event.cause.as_str())
            .collect()
    }

    /// Counts how often the disk of `node` became full within [`FULL_WINDOW`].
    pub(super) fn times_full(&self, node: NodeId) -> usize {
        if self.recent.is_empty() {
            return 0;
        }
        let subject = Subject::Disk(node).to_string();
        self.recent.get(subject.as_str()).copied().unwrap_or(0)
    }
}

/// The holds and alarms that apply in this round, each with its cause. There is one per kind and
/// subject, so a cause that changes while the condition lasts is not logged again.
#[derive(Clone, Debug, Default)]
pub(super) struct Alarms {
    wanted: BTreeMap<(AlarmKind, String), String>,
}

impl Alarms {
    pub(super) fn hold(&mut self, subject: Subject, cause: String) {
        let key = (AlarmKind::Hold, subject.to_string());
        self.wanted.entry(key).or_insert(cause);
    }

    pub(super) fn alarm(&mut self, subject: Subject, cause: String) {
        let key = (AlarmKind::Alarm, subject.to_string());
        self.wanted.entry(key).or_insert(cause);
    }

    /// Returns the events to log, each with its cause: first the conditions that began, then, if
    /// `may_end`, those that ended.
    pub(super) fn settle(
        mut self,
        logged: &LoggedAlarms<'_>,
        may_end: bool,
        wall: WallMs,
    ) -> Vec<(String, Change)> {
        let note = |subject: String, what: &str| Change::Note {
            subject,
            what: what.to_owned(),
        };
        let mut ended = Vec::new();
        for ((kind, subject), begun) in &logged.open {
            // A condition that is already open leaves `wanted`, so that it is not logged a second
            // time.
            let lasts = self.wanted.remove(&(*kind, begun.subject.clone()));
            let is_over = may_end && wall_distance(wall, begun.at) >= ALARM_DURATION_MIN;
            if lasts.is_none() && is_over && ended.len() < ALARM_CHANGES_MAX {
                let cause = "the condition has cleared".to_owned();
                ended.push((cause, note((*subject).to_owned(), kind.end_action())));
            }
        }
        // Nothing is lost beyond the limit, because the next round finds the same conditions again.
        let begun = self.wanted.into_iter().take(ALARM_CHANGES_MAX);
        let begun =
            begun.map(|((kind, subject), cause)| (cause, note(subject, kind.begin_action())));
        begun.chain(ended).collect()
    }
}
