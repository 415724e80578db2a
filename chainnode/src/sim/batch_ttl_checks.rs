//! Batches and keys that end by themselves: the engine's index on a stage, and what must come of both.

use bytes::Bytes;
use catena_proto::batch::{Batch, ChangeOp};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::op::{Found, Outcome};
use catena_proto::record::{Effect, NewValue, Record};

use super::oracle::Oracle;
use super::state::State;
use crate::replica::{ExpiryPosition, ExpiryRequest, ExpiryResponse, ExpirySearchResult};

/// Keys that a search finds at most: few, so that simulations have backlogs.
const FOUND_KEYS_MAX: usize = 2;

impl State {
    /// The keys that a search finds.
    pub(super) fn due(&self, read: &ExpiryRequest) -> ExpiryResponse {
        let search = read.search();
        let position = |(key, expires): (&Bytes, &LogTime)| ExpiryPosition {
            expires: *expires,
            key: key.clone(),
        };
        let mut index: Vec<ExpiryPosition> = self.lives.iter().map(position).collect();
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

impl Oracle {
    /// A batch was acknowledged: all of it is in one record, and its times to live began when that was made. The rows
    /// that it read are those from before.
    pub fn on_batch(&mut self, batch: &Batch, outcome: Outcome, found: &Found) {
        let (version, changes) = match outcome {
            Outcome::Written { version } => (version, &batch.changes),
            Outcome::Otherwise { version, .. } => (version, &batch.otherwise),
            _ => return,
        };
        let Some(record) = self.committed.get(&version).map(|c| c.record.clone()) else {
            return;
        };
        for (key, row) in batch.reads.iter().zip(found.iter().flatten()) {
            let returned = row.clone().map(|row| (row.value, row.version));
            let was = self.value(key, version.prev());
            if returned != was {
                let what = format!("at seq {version} {key:?} was {was:?}, told was {returned:?}");
                self.report_violation("a batch reads what was there before it (DESIGN §3.6)", what);
            }
        }
        for change in changes {
            let effect = record.effects.iter().find(|e| e.key == change.key);
            let done = match (&change.op, effect) {
                (ChangeOp::Put { value, .. }, Some(effect)) => {
                    effect.value == NewValue::Whole(value.clone())
                }
                (ChangeOp::Incr { .. } | ChangeOp::Append { .. }, Some(effect)) => {
                    !effect.value.is_gone()
                }
                // Of a missing key there is nothing to say.
                (ChangeOp::Delete | ChangeOp::SetTtl { .. }, _) => true,
                (_, None) => false,
            };
            if !done {
                let what = format!("{change:?} was acknowledged, seq {version} has {effect:?}");
                self.report_violation("a batch is done whole (DESIGN §3.6)", what);
            }
            if let (Some(ttl), Some(effect)) = (change.op.ttl(), effect)
                && effect.expires.map(|at| at.since(record.at)) != Some(ttl)
            {
                let what = format!(
                    "{effect:?}, made at {:?}, is to live for {ttl:?}",
                    record.at
                );
                self.report_violation(TIME, what);
            }
            if effect.is_some() {
                let newest = self.acknowledged.entry(change.key.clone());
                let newest = newest.or_insert(version);
                *newest = (*newest).max(version);
            }
        }
    }

    /// A record ends keys whose time is up: the row that each of them had, and no other, at that time or later.
    pub(super) fn on_expirations(&mut self, seq: Seq, record: &Record) {
        for effect in record.effects.iter().filter(|e| e.is_expiration()) {
            let ended = self.newest_before(seq, effect);
            let was_due = ended.as_ref().is_some_and(|row| {
                !row.value.is_gone()
                    && row.expires == effect.expires
                    && row.expires <= Some(record.at)
            });
            if !was_due {
                let what = format!(
                    "seq {seq}, made at {:?}, ends {ended:?} by {effect:?}",
                    record.at
                );
                self.report_violation(TIME, what);
            }
        }
    }

    fn newest_before(&self, seq: Seq, effect: &Effect) -> Option<Effect> {
        let records = self.committed.range(..seq).rev();
        let mut effects = records.flat_map(|(_, c)| c.record.effects.iter());
        effects.find(|e| e.key == effect.key).cloned()
    }
}

const TIME: &str = "a key ends when its log time is up (DESIGN §3.4)";
