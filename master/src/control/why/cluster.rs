//! Explains what keeps the cluster as a whole from serving: blocked and short chains, and overdue
//! locks.

use std::collections::BTreeMap;

use super::{Explanation, add_open_alarms, add_paused_controllers, locks, with_age};
use crate::control::alarms::Shortage;
use crate::control::discrepancy::Discrepancy;
use crate::control::membership::blocked;
use crate::control::round::Round;

/// The maximum number of blocked chains in the explanation, and of short ones.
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
    let chains = round.desired.chains_with_records();
    let chains = chains.filter(|(chain, _)| !blocked.contains_key(&chain.shard));
    let short = chains.filter_map(|(c, record)| Some((Shortage::of(round, c, record).next()?, c)));
    let mut short: Vec<_> = short.collect();
    short.sort_by_key(|(shortage, _)| *shortage);
    for (shard, reason) in blocked.into_iter().take(CHAINS_SHOWN_MAX) {
        explanation.blocked_by.push(reason);
        let line = format!("see `catena why chain/{shard}`");
        explanation.to_do.push(line);
    }
    for (shortage, chain) in short.iter().take(CHAINS_SHOWN_MAX) {
        let lines = match shortage {
            Shortage::BelowFloor => &mut explanation.blocked_by,
            _ => &mut explanation.waits_for,
        };
        lines.push(shortage.describe(round, chain));
    }
    if let Some(more) = short.len().checked_sub(CHAINS_SHOWN_MAX).filter(|n| *n > 0) {
        let line = format!("{more} more chains lack copies: see `catena chain list`");
        explanation.waits_for.push(line);
    }
    if let Some((_, worst)) = short.first() {
        let line = format!("see `catena why chain/{}`", worst.shard);
        explanation.to_do.push(line);
    }
    locks::add_overdue(round, |_| true, &mut explanation);
    add_open_alarms(round, &mut explanation, [], false);
    add_paused_controllers(round, &mut explanation);
    explanation
}
