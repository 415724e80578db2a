//! Explains what keeps the cluster as a whole from serving: blocked chains, and overdue locks.

use std::collections::BTreeMap;

use super::{Explanation, add_open_alarms, add_paused_controllers, locks, with_age};
use crate::control::discrepancy::Discrepancy;
use crate::control::membership::blocked;
use crate::control::round::Round;

/// The maximum number of blocked chains in the explanation. Its state has their total.
const CHAINS_SHOWN_MAX: usize = 16;

pub(super) fn explain(round: &Round<'_>) -> Explanation {
    let blocked = round.found.iter().filter_map(|found| match found {
        Discrepancy::Blocked { shard } => Some((*shard, with_age(round, found))),
        _ => blocked::describe(round, found),
    });
    // The first reason of a chain is the more specific one.
    let blocked: BTreeMap<_, _> = blocked.rev().collect();
    let (count, chains) = (blocked.len(), round.config.chains.len());
    let mut explanation = Explanation {
        state: format!("{count} of {chains} chains blocked"),
        ..Explanation::default()
    };
    for (shard, reason) in blocked.into_iter().take(CHAINS_SHOWN_MAX) {
        explanation.blocked_by.push(reason);
        let line = format!("see `catena why chain/{shard}`");
        explanation.to_do.push(line);
    }
    locks::add_overdue(round, |_| true, &mut explanation);
    add_open_alarms(round, &mut explanation, [], false);
    add_paused_controllers(round, &mut explanation);
    explanation
}
