//! Holds and alarms: what the loop sees and does not act on, said once when it begins and once when it is over.

use std::collections::BTreeMap;

use super::limits::ALARM_DURATION_MIN;
use super::observe::history::{AlarmKind, History, wall_distance};
use crate::state::{Change, WallMs};

/// The notes that this turn finds true, each with its cause. One a subject and word: what changes while it lasts is
/// in the discrepancies, not in the log.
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

    /// What is to be written at `wall`: what began, then what is over. Each with its cause.
    pub(super) fn settle(self, history: &History, wall: WallMs) -> Vec<(String, Change)> {
        let ended: Vec<(AlarmKind, String)> = history
            .open
            .iter()
            .filter(|(alarm, begun)| {
                !self.wanted.contains_key(*alarm)
                    && wall_distance(wall, **begun) >= ALARM_DURATION_MIN
            })
            .map(|(alarm, _)| alarm.clone())
            .collect();
        let begun = self
            .wanted
            .into_iter()
            .filter(|(alarm, _)| !history.open.contains_key(alarm));
        let alarm = |subject: String, what: &str| Change::Note {
            subject,
            what: what.to_owned(),
        };
        let begun =
            begun.map(|((kind, subject), cause)| (cause, alarm(subject, kind.begin_action())));
        let ended = ended.into_iter().map(|(kind, subject)| {
            let cause = "what it was about is not so any more".to_owned();
            (cause, alarm(subject, kind.end_action()))
        });
        begun.chain(ended).collect()
    }
}
