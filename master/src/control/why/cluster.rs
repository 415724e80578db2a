//! Explains what keeps the cluster as a whole from serving: blocked chains, and overdue locks.

use super::{Explanation, add_open_alarms, add_paused_controllers, locks, with_age};
use crate::control::discrepancy::Discrepancy;
use crate::control::round::Round;

/// The maximum number of blocked chains in the explanation. Its state has their total.
const CHAINS_SHOWN_MAX: usize = 16;

pub(super) fn explain(round: &Round<'_>) -> Explanation {
    let blocked = round.found.iter().filter_map(|found| match found {
        Discrepancy::Blocked { shard } => Some((*shard, found)),
        _ => None,
    });
    let (count, chains) = (blocked.clone().count(), round.config.chains.len());
    let mut explanation = Explanation {
        state: format!("{count} of {chains} chains blocked"),
        ..Explanation::default()
    };
    for (shard, found) in blocked.take(CHAINS_SHOWN_MAX) {
        explanation.blocked_by.push(with_age(round, found));
        let line = format!("see `catena why chain/{shard}`");
        explanation.to_do.push(line);
    }
    locks::add_overdue(round, |_| true, &mut explanation);
    add_open_alarms(round, &mut explanation, |_| false);
    add_paused_controllers(round, &mut explanation);
    explanation
}
