//! Holds and alarms: conditions that the control loop reports instead of acting on. A hold means
//! that the loop withholds an action; an alarm needs an operator. Each is logged once when it
//! begins and once when it ends.

use std::collections::BTreeMap;

use super::limits::{ALARM_CHANGES_MAX, ALARM_DURATION_MIN};
use super::observe::history::{AlarmKind, History, wall_distance};
use crate::state::{Change, WallMs};

/// The holds and alarms that apply in this round, each with its cause. There is one per kind and
/// subject, so a cause that changes while the condition lasts is not logged again.
#[derive(Clone, Debug, Default)]
pub(super) struct Alarms {
    wanted: BTreeMap<(AlarmKind, String), String>,
}

impl Alarms {
    pub(super) fn hold(&mut self, subject: String, cause: String) {
        self.wanted
            .entry((AlarmKind::Hold, subject))
            .or_insert(cause);
    }

    pub(super) fn alarm(&mut self, subject: String, cause: String) {
        self.wanted
            .entry((AlarmKind::Alarm, subject))
            .or_insert(cause);
    }

    /// Returns the events to log, each with its cause: first the conditions that began, then those
    /// that ended.
    pub(super) fn settle(self, history: &History, wall: WallMs) -> Vec<(String, Change)> {
        let ended: Vec<(AlarmKind, String)> = history
            .open
            .iter()
            .filter(|(alarm, begun)| {
                !self.wanted.contains_key(*alarm)
                    && wall_distance(wall, **begun) >= ALARM_DURATION_MIN
            })
            .map(|(alarm, _)| alarm.clone())
            .take(ALARM_CHANGES_MAX)
            .collect();
        let begun = self
            .wanted
            .into_iter()
            .filter(|(alarm, _)| !history.open.contains_key(alarm))
            .take(ALARM_CHANGES_MAX);
        let alarm = |subject: String, what: &str| Change::Note {
            subject,
            what: what.to_owned(),
        };
        let begun =
            begun.map(|((kind, subject), cause)| (cause, alarm(subject, kind.begin_action())));
        let ended = ended.into_iter().map(|(kind, subject)| {
            let cause = "the condition has cleared".to_owned();
            (cause, alarm(subject, kind.end_action()))
        });
        begun.chain(ended).collect()
    }
}
