//! Evaluates one part of a transaction against the end of the log. The part alone does not show
//! which branch applies, so both are computed.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::batch::Batch;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::op::Row;
use catena_proto::record::Effects;
use catena_proto::transaction::{FailedCondition, Transaction};

use crate::replica::transaction::io::Rows;
use crate::replica::write::batch::{RecordContext, change_all, first_failed, read};
use crate::replica::write::decide::Changed;
use crate::replica::writer::Writer;
use crate::replica::{KeyState, Mutant, Refusal};

/// The result of a part.
pub(in crate::replica::transaction) struct Evaluation {
    pub(super) found: Vec<Option<Row>>,
    pub(super) failed: Option<FailedCondition>,
    /// The effects of each branch. The first has none if a condition has failed here.
    pub(super) branches: [Changed<Effects>; 2],
}

impl Writer<'_> {
    /// Evaluates a part with the rows that were read for it.
    ///
    /// # Errors
    /// [`Refusal::ReadAgain`] if they are missing or outdated; [`Refusal::ReadsTooLarge`].
    pub(super) fn evaluate(
        &self,
        part: &Transaction,
        context: RecordContext,
        rows: Option<&Rows>,
    ) -> Result<Evaluation, Refusal> {
        let preread = rows.and_then(|rows| rows.preread.as_ref());
        let current = |key: &Bytes| self.current(key, preread);
        let batch = &part.batch;
        let failed = match first_failed(&batch.conditions, self.stamps, current)? {
            Some((no, actual)) => Some(FailedCondition { no, actual }),
            None => self.first_failed_range(part, rows)?,
        };
        // A condition in another shard can still fail, so the second branch is always needed. The
        // first one is needed only if all conditions here hold.
        let changes = match failed {
            None => change_all(&batch.changes, context, current)?,
            Some(_) => Ok(Effects::new()),
        };
        Ok(Evaluation {
            found: read(&batch.reads, context.at, current)?.map_or_else(Vec::new, Vec::from),
            failed,
            branches: [changes, change_all(&batch.otherwise, context, current)?],
        })
    }

    /// Returns the ranges of a part, each with the stored keys that do not fail its condition: the
    /// named ones, and those that the engine has yet to delete.
    pub(in crate::replica::transaction) fn ranges_to_read(
        &self,
        part: &Transaction,
    ) -> Vec<(KeyRange, BTreeSet<Bytes>)> {
        let with_ignored = |range: &KeyRange| {
            let mut ignored = named_keys(&part.batch, range);
            let recent = self.recent_keys(range);
            ignored.extend(recent.filter_map(|(key, exists)| (!exists).then_some(key)));
            (range.clone(), ignored)
        };
        part.ranges.iter().map(with_ignored).collect()
    }

    /// Returns the first range that has a key which no condition names.
    fn first_failed_range(
        &self,
        part: &Transaction,
        rows: Option<&Rows>,
    ) -> Result<Option<FailedCondition>, Refusal> {
        if part.ranges.is_empty() {
            return Ok(None);
        }
        // The search saw the engine at `as_of`. Only the overlay shows the keys that were created
        // since.
        let rows = rows.filter(|rows| self.overlay.covers(rows.as_of));
        let stored = &rows.ok_or(Refusal::ReadAgain)?.other_keys;
        let numbers = part.batch.conditions.len() as u16..;
        for (no, (range, stored)) in numbers.zip(part.ranges.iter().zip(stored)) {
            let named = named_keys(&part.batch, range);
            let mut has_other_key = stored.is_some();
            for (key, exists) in self.recent_keys(range) {
                if !exists && stored.as_ref() == Some(&key) {
                    // The search stopped at this key, and the engine may have further ones.
                    return Err(Refusal::ReadAgain);
                }
                has_other_key |=
                    exists && !named.contains(&key) && !self.mutant.is(Mutant::RangeIgnoresLog);
            }
            if has_other_key {
                return Ok(Some(FailedCondition { no, actual: None }));
            }
        }
        Ok(None)
    }

    /// Returns the overlay's keys in a range, each with whether it exists at the end of the log.
    fn recent_keys(&self, range: &KeyRange) -> impl Iterator<Item = (Bytes, bool)> {
        let states = self.overlay.range(range, Seq::new(u64::MAX), LogTime::ZERO);
        let exists = |(key, state)| (key, state != KeyState::Committed(None));
        states.into_iter().map(exists)
    }
}

fn named_keys(batch: &Batch, range: &KeyRange) -> BTreeSet<Bytes> {
    let keys = batch.conditions.iter().map(|condition| &condition.key);
    keys.filter(|key| range.contains(key)).cloned().collect()
}
