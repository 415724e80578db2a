//! Alarms for slow members. Detection is in `observe::slow`; `placement` demotes slow heads.

use crate::control::discrepancy::Discrepancy;
use crate::control::limits::SLOW_ALARM_AFTER;
use crate::control::observe::history::AlarmKind;
use crate::control::observe::slow::is_clearly_slow;
use crate::control::round::Round;

/// Raises an alarm for each node that has been slow for long enough.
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
                "{discrepancy}: it delays the writes of its chains; check its disk, CPU and \
                 network, or drain it (`catena node drain {node}`)"
            );
            round.alarms.alarm(subject, cause);
        }
    }
}
