//! Alarms for slow members. Detection is in `observe::slow`; `placement` demotes slow heads.

use crate::control::discrepancy::Discrepancy;
use crate::control::limits::SLOW_ALARM_AFTER;
use crate::control::observe::history::AlarmKind;
use crate::control::observe::slow::is_clearly_slow;
use crate::control::round::Round;

/// Says which node is slow, once it has been so for a while.
pub(super) fn raise_alarms(round: &mut Round<'_>) {
    for discrepancy in round.found {
        let Discrepancy::Slow { node, .. } = discrepancy else {
            continue;
        };
        let subject = format!("node {node}");
        let is_raised = round
            .history
            .open
            .contains_key(&(AlarmKind::Alarm, subject.clone()));
        let long = round.age(discrepancy) >= SLOW_ALARM_AFTER;
        if is_raised || (long && is_clearly_slow(discrepancy)) {
            let cause = format!(
                "{discrepancy}: writes of its chains wait for it; look at its disk, its processor and its network, or take it out (`catena node drain {node}`)"
            );
            round.alarms.alarm(subject, cause);
        }
    }
}
