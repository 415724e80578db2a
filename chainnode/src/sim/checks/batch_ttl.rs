//! The oracle's checks of atomic batches and TTLs, and the model of the expiry index.

use bytes::Bytes;
use catena_proto::batch::{Batch, ChangeOp, Condition};
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::op::{Expect, Found, Outcome};
use catena_proto::record::{Effect, NewValue, Record};

use super::oracle::Oracle;
use crate::replica::{ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearchResult};
use crate::sim::disk::state::State;

/// Maximum keys per search. Small, so that simulations have backlogs.
const FOUND_KEYS_MAX: usize = 2;

impl State {
    /// Searches the model's expiry index.
    pub(in crate::sim) fn due(&self, range: &KeyRange, read: &ExpiryRequest) -> ExpiryResponse {
        let search = read.search();
        let position = |(key, expires): (&Bytes, &LogTime)| ExpiryPosition {
            expires: *expires,
            key: key.clone(),
        };
        let mut index: Vec<ExpiryPosition> = self.lives.iter().map(position).collect();
        index.retain(|at| range.contains(&at.key));
        index.sort();
        let next = index
            .iter()
            .find(|at| **at >= search.span.end)
            .map(|at| at.expires);
        index.retain(|at| search.span.contains(at));
        let mut rest = None;
        let left = index
            .len()
            .saturating_sub(search.keys_max.min(FOUND_KEYS_MAX));
        if left > 0 && search.newest_first {
            index.drain(..left);
            let end = index.first().unwrap_or(&search.span.end);
            rest = Some(search.span.start.clone()..end.clone());
        } else if left > 0 {
            let start = index.split_off(index.len() - left).swap_remove(0);
            rest = Some(start..search.span.end.clone());
        }
        let row =
            |ExpiryPosition { expires, key }| Some((key.clone(), self.rows.get(&key)?.1, expires));
        let found = ExpirySearchResult {
            as_of: self.progress.applied,
            keys: index.into_iter().filter_map(row).collect(),
            rest,
            next,
            removed: 0,
        };
        read.response(Some(found))
    }
}

/// Returns true if neither branch of `batch` changes anything.
pub(super) fn only_reads(batch: &Batch) -> bool {
    batch.changes.is_empty() && batch.otherwise.is_empty()
}

impl Oracle {
    /// Checks an acknowledged batch: all its changes are in one record, its TTLs count from that
    /// record's time, and its reads return the rows from before it.
    pub fn on_batch(&mut self, batch: &Batch, outcome: Outcome, found: &Found) {
        let (version, changes) = match outcome {
            Outcome::Written { version } => (version, &batch.changes),
            Outcome::Otherwise { version, .. } => (version, &batch.otherwise),
            _ => return,
        };
        let Some(record) = self.committed.get(&version).map(|c| c.record.clone()) else {
            return;
        };
        // F2: below the floor, a batch that only reads has no record of its own.
        let seen_at = if only_reads(batch) {
            version
        } else {
            version.prev()
        };
        for Condition { key, expect } in &batch.conditions {
            let was = self.value(key, seen_at).map(|(value, _)| value);
            if let (Expect::Value(expected), Outcome::Written { .. }) = (expect, outcome)
                && was.as_ref() != Some(expected)
                && self.has_history_of(key, version)
            {
                let what = format!("at seq {version} {key:?} was {was:?}, not {expected:?}");
                self.report_violation("Q4: a batch commits only on the rows that it saw", what);
            }
        }
        for (key, row) in batch.reads.iter().zip(found.iter().flatten()) {
            let returned = row.clone().map(|row| (row.value, row.version));
            let was = self.value(key, seen_at);
            if returned != was && self.has_history_of(key, version) {
                let what = format!(
                    "at seq {version} {key:?} was {was:?}, but the batch returned {returned:?}"
                );
                self.report_violation("a batch reads the state from before its changes", what);
            }
        }
        for change in changes {
            // Either half of a split responds to the retry of an earlier batch.
            if !self.has_history_of(&change.key, version) {
                continue;
            }
            let effect = record.effects.iter().find(|e| e.key == change.key);
            let done = match (&change.op, effect) {
                (ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value }, Some(effect)) => {
                    effect.value == NewValue::Whole(value.clone())
                }
                (ChangeOp::Incr { .. } | ChangeOp::Append { .. }, Some(effect)) => {
                    !effect.value.is_gone()
                }
                // These have no effect on a missing key.
                (ChangeOp::Delete | ChangeOp::SetTtl { .. }, _) => true,
                (_, None) => false,
            };
            if !done {
                let what = format!("{change:?} was acknowledged, seq {version} has {effect:?}");
                self.report_violation("a batch is atomic", what);
            }
            if let (Some(ttl), Some(effect)) = (change.op.ttl(), effect)
                && effect.expires.map(|at| at.since(record.at)) != Some(ttl)
            {
                let what = format!(
                    "{effect:?}, logged at {:?}, should have a TTL of {ttl:?}",
                    record.at
                );
                self.report_violation(TTL_RULE, what);
            }
            if let (ChangeOp::PutKeepingTtl { .. }, Some(effect)) = (&change.op, effect) {
                self.check_kept_ttl(&record, version, effect);
            }
            if effect.is_some() {
                let newest = self.acknowledged.entry(change.key.clone());
                let newest = newest.or_insert(version);
                *newest = (*newest).max(version);
            }
        }
    }

    /// Checks that `effect` has the deadline of the row that it replaces.
    fn check_kept_ttl(&mut self, record: &Record, seq: Seq, effect: &Effect) {
        let replaced = self.newest_before(seq, &effect.key);
        let deadline = replaced
            .filter(|row| !row.value.is_gone())
            .and_then(|row| row.expires);
        if effect.expires != deadline {
            let what = format!(
                "{effect:?}, logged at {:?}, should keep {deadline:?}",
                record.at
            );
            self.report_violation(TTL_RULE, what);
        }
    }

    /// Checks a record's expirations: each removes the row that had this deadline, and not before
    /// it.
    pub(in crate::sim) fn on_expirations(&mut self, seq: Seq, record: &Record) {
        for effect in record.effects.iter().filter(|e| e.is_expiration()) {
            let expired = self.newest_before(seq, &effect.key);
            let was_due = expired.as_ref().is_some_and(|row| {
                !row.value.is_gone()
                    && row.expires == effect.expires
                    && row.expires <= Some(record.at)
            });
            if !was_due {
                let what = format!(
                    "seq {seq}, logged at {:?}, expires {expired:?} with {effect:?}",
                    record.at
                );
                self.report_violation(TTL_RULE, what);
            }
        }
    }

    /// Returns the last change of `key` before `seq`.
    pub(super) fn newest_before(&self, seq: Seq, key: &Bytes) -> Option<Effect> {
        let records = self.committed.range(..seq).rev();
        let mut effects = records.flat_map(|(_, c)| c.effects());
        effects.find(|e| e.key == *key).cloned()
    }
}

const TTL_RULE: &str = "a key expires at its deadline in log time";
