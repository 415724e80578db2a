//! The rows of all shards over time, as clients must see them: a transaction changes all its keys at
//! the commit of its decision. A *moment* is a number of such changes and of other writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::batch::{Change, ChangeOp};
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::op::{Expect, Found, Outcome};
use catena_proto::record::{Effect, NewValue};
use catena_proto::transaction::Transaction;
use catena_proto::turn::is_stamp;

/// A value and its version, which is zero between a decision and its resolve.
type Versioned = (Bytes, Seq);

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// Each key's changes, with the first moments that show them.
    rows: BTreeMap<Bytes, Vec<(usize, Option<Versioned>)>>,
    /// The keys of each decision, by the first moment that shows it.
    decisions: BTreeMap<usize, Vec<Bytes>>,
    now: usize,
}

impl Timeline {
    pub(super) const fn now(&self) -> usize {
        self.now
    }

    pub(super) fn write(&mut self, rows: impl IntoIterator<Item = (Bytes, Option<Versioned>)>) {
        self.now += 1;
        for (key, row) in rows {
            self.rows.entry(key).or_default().push((self.now, row));
        }
    }

    pub(super) fn decide(&mut self, effects: &[Effect]) {
        let row = |Effect { key, value, .. }: &Effect| {
            let value = match value {
                NewValue::Gone => None,
                NewValue::Whole(value) | NewValue::Restored { value, .. } => Some(value.clone()),
                NewValue::Longer(delta) => (self.row(key, self.now))
                    .and_then(|(base, version)| delta.apply_to(base.clone(), *version)),
            };
            (key.clone(), value.map(|value| (value, Seq::ZERO)))
        };
        let rows: Vec<_> = effects.iter().map(row).collect();
        self.write(rows);
        let keys = effects.iter().map(|effect| effect.key.clone());
        self.decisions.insert(self.now, keys.collect());
    }

    /// Gives the rows of a decision their versions.
    pub(super) fn resolve(&mut self, rows: impl Iterator<Item = (Bytes, Option<Versioned>)>) {
        for (key, row) in rows {
            if let Some((_, decided)) = self.rows.get_mut(&key).and_then(|all| all.last_mut()) {
                *decided = row;
            }
        }
    }

    fn row(&self, key: &Bytes, moment: usize) -> Option<&Versioned> {
        let changes = self.rows.get(key)?;
        let shown = changes.partition_point(|(since, _)| *since <= moment);
        changes[..shown].last()?.1.as_ref()
    }

    pub(super) fn value(&self, key: &Bytes, moment: usize) -> Option<&Bytes> {
        self.row(key, moment).map(|(value, _)| value)
    }

    /// Returns a key of `range` whose value in a read is older than a decision from before `began`.
    pub(super) fn missed_decision(
        &self,
        began: usize,
        range: &KeyRange,
        values: &BTreeMap<&Bytes, &Bytes>,
    ) -> Option<Bytes> {
        let decided = self.decisions.range(..=began);
        let keys = decided.flat_map(|(moment, keys)| keys.iter().map(move |key| (key, *moment)));
        let newest: BTreeMap<_, _> = keys.filter(|(key, _)| range.contains(key)).collect();
        let missed = newest.into_iter().find(|(key, decided)| {
            let returned = values.get(key).copied();
            (*decided..=self.now).all(|moment| self.value(key, moment) != returned)
        });
        missed.map(|(key, _)| key.clone())
    }

    /// Returns true if the transaction, run alone at some moment from `began` on, has this result,
    /// and makes exactly the changes of the decision that follows that moment, or none.
    pub(super) fn explains(
        &self,
        began: usize,
        transaction: &Transaction,
        outcome: Outcome,
        found: &Found,
    ) -> bool {
        let batch = &transaction.batch;
        (began..=self.now).any(|moment| {
            let failures = self.failures(transaction, outcome, moment);
            // T3: such a transaction ends at any failed condition, without locks.
            if let Outcome::ConditionFailed { condition, actual } = outcome
                && batch.otherwise.is_empty()
                && batch.reads.is_empty()
            {
                return failures.contains(&(condition, actual));
            }
            let version = Seq::ZERO;
            let (expected, changes) = match failures.first().copied() {
                None => (Outcome::Written { version }, &batch.changes),
                Some((condition, actual)) if batch.otherwise.is_empty() => (
                    Outcome::ConditionFailed { condition, actual },
                    &batch.otherwise,
                ),
                Some((condition, actual)) => {
                    let expected = Outcome::Otherwise {
                        version,
                        condition,
                        actual,
                    };
                    (expected, &batch.otherwise)
                }
            };
            let changed = |change| self.changed(change, moment);
            let is_applied = match changes.iter().map(changed).collect() {
                Ok(values) => outcome == expected && self.follows(moment, &values),
                Err(error) => outcome == error,
            };
            // The reply to a retry has no rows.
            let mut reads = batch.reads.iter().zip(found.iter().flatten());
            is_applied
                && reads.all(|(key, row)| {
                    let row = row.clone().map(|row| (row.value, row.version));
                    row.as_ref() == self.row(key, moment)
                })
        })
    }

    /// Returns the conditions that fail at a moment, in order, each with its key's version.
    fn failures(
        &self,
        transaction: &Transaction,
        outcome: Outcome,
        moment: usize,
    ) -> Vec<(u16, Option<Seq>)> {
        let conditions = &transaction.batch.conditions;
        let of_keys = conditions.iter().map(|condition| {
            let row = self.row(&condition.key, moment);
            let actual = row.map(|(_, version)| *version);
            let holds = match &condition.expect {
                Expect::Absent => row.is_none(),
                Expect::Present => row.is_some(),
                // Q9: a head may forget a stamp at any time. `stamps` checks those that hold.
                Expect::Version(version) if is_stamp(*version) => {
                    row.is_none() && !matches!(outcome, Outcome::ConditionFailed { .. })
                }
                Expect::Version(version) => actual == Some(*version),
                Expect::Value(value) => self.value(&condition.key, moment) == Some(value),
            };
            (!holds).then_some(actual)
        });
        let of_ranges = transaction.ranges.iter().map(|range| {
            let has_other_key = self.rows.keys().any(|key| {
                range.contains(key)
                    && self.row(key, moment).is_some()
                    && conditions.iter().all(|named| named.key != *key)
            });
            has_other_key.then_some(None)
        });
        let all = (0..).zip(of_keys.chain(of_ranges));
        all.filter_map(|(no, failed)| Some((no, failed?))).collect()
    }

    /// Returns a change's key and new value, or the outcome that aborts the transaction.
    fn changed(&self, change: &Change, moment: usize) -> Result<(Bytes, Option<Bytes>), Outcome> {
        let old = self.value(&change.key, moment);
        let new = match &change.op {
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => Some(value.clone()),
            ChangeOp::Delete => None,
            ChangeOp::SetTtl { .. } => old.cloned(),
            ChangeOp::Append { suffix } => {
                let old = old.cloned().unwrap_or_default();
                Some([&old[..], &suffix[..]].concat().into())
            }
            ChangeOp::Incr { by } => {
                let parse = |old: &Bytes| String::from_utf8_lossy(old).parse::<i64>().ok();
                let old = old.map_or(Some(0), parse).ok_or(Outcome::NotANumber)?;
                let new = old.checked_add(*by).ok_or(Outcome::Overflow)?;
                Some(new.to_string().into())
            }
        };
        Ok((change.key.clone(), new))
    }

    /// Returns true if the keys have these values already, or get them from the next change, which
    /// is a decision that changes no other key.
    fn follows(&self, moment: usize, values: &BTreeMap<Bytes, Option<Bytes>>) -> bool {
        let are_shown = |at| (values.iter()).all(|(key, new)| self.value(key, at) == new.as_ref());
        let is_own = |keys: &Vec<Bytes>| keys.iter().all(|key| values.contains_key(key));
        are_shown(moment)
            || (self.decisions.get(&(moment + 1)).is_some_and(is_own) && are_shown(moment + 1))
    }
}
