//! Engine rows that are read before a write is submitted, so that the head never waits for the
//! disk.
//!
//! Requests carry these rows through queues. A long value is therefore included only if the request
//! needs its contents; otherwise its length is enough.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_composite::may_be_header;
use catena_proto::batch::{Change, ChangeOp};
use catena_proto::counter::DIGITS_MAX;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits;
use catena_proto::message::StateRow;
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::{Transaction, batch_of};
use catena_proto::turn::ROW_BYTES_MAX;

use super::decide::ValueRef;
use crate::replica::Refusal;

/// Maximum bytes of values in one request: one batch limit each for its reads, conditions and
/// changes.
const VALUES_BYTES_MAX: usize = 3 * limits::BATCH_BYTES_MAX;

/// Rows that were read from the engine before a request was submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrereadRows {
    pub(in crate::replica) as_of: Seq,
    /// The rows in key order. A key that was read and is not listed does not exist.
    rows: Vec<PrereadRow>,
    /// True if the keys of plain puts were read too.
    pub(super) has_replaced_rows: bool,
}

/// The parts of a row that the evaluation of a request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::replica) struct PrereadRow {
    key: Bytes,
    /// The value; `None` if it is too long for the request to need its contents.
    pub(in crate::replica) value: Option<Bytes>,
    /// The length of the value.
    bytes: usize,
    pub(in crate::replica) version: Seq,
    pub(in crate::replica) expires: Option<LogTime>,
}

impl PrereadRows {
    /// Reads each key on which `command` depends once. Returns `None` if it depends on no key.
    ///
    /// `as_of` is the replica's applied position from *before* the first read, so the rows are at
    /// least that new. Values up to `full_value_max` bytes are logged in full after an append.
    ///
    /// # Errors
    /// Those of `read`; [`Refusal::ReadsTooLarge`].
    pub fn read<E: From<Refusal>>(
        command: &Command,
        as_of: Seq,
        full_value_max: usize,
        read: impl FnMut(&Bytes) -> Result<Option<StateRow>, E>,
    ) -> Result<Option<Self>, E> {
        Self::read_with(command, as_of, full_value_max, false, read)
    }

    /// Like [`Self::read`], and optionally reads the rows that plain puts replace.
    pub(crate) fn read_with<E: From<Refusal>>(
        command: &Command,
        as_of: Seq,
        full_value_max: usize,
        has_replaced_rows: bool,
        mut read: impl FnMut(&Bytes) -> Result<Option<StateRow>, E>,
    ) -> Result<Option<Self>, E> {
        if !command.needs_prior() && !has_replaced_rows {
            return Ok(None);
        }
        let mut prior = Self {
            as_of,
            rows: Vec::new(),
            has_replaced_rows,
        };
        let mut keys = required_keys(command, full_value_max);
        if let Some(batch) = batch_of(command).filter(|_| has_replaced_rows) {
            for change in batch.changes.iter().chain(&batch.otherwise) {
                keys.entry(&change.key).or_insert(0);
            }
        }
        let (mut bytes, appended) = (0, appended_keys(command));
        for (key, mut needed_bytes) in keys {
            let Some(row) = read(key)? else { continue };
            if appended.contains(key) && may_be_header(&row.value) {
                needed_bytes = usize::MAX;
            }
            let row = PrereadRow::new(row, needed_bytes);
            bytes += row.value.as_ref().map_or(0, Bytes::len);
            if bytes > VALUES_BYTES_MAX {
                return Err(Refusal::ReadsTooLarge.into());
            }
            prior.rows.push(row);
        }
        Ok(Some(prior))
    }

    /// Returns the row of a key, if it exists.
    pub(super) fn row(&self, key: &[u8]) -> Option<&PrereadRow> {
        let at = self.rows.binary_search_by(|row| row.key[..].cmp(key));
        self.rows.get(at.ok()?)
    }

    /// Returns the size of the included values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = self.rows.iter().filter_map(|row| row.value.as_ref());
        values.map(Bytes::len).sum()
    }
}

impl PrereadRow {
    /// Converts a row, and keeps its value only if that is at most `needed_bytes` long.
    pub(in crate::replica) fn new(row: StateRow, needed_bytes: usize) -> Self {
        Self {
            key: row.key,
            bytes: row.value.len(),
            value: Some(row.value).filter(|value| value.len() <= needed_bytes),
            version: row.version,
            expires: row.expires,
        }
    }

    pub(super) fn value_ref(&self) -> ValueRef<'_> {
        match &self.value {
            Some(value) => ValueRef::Full(Cow::Borrowed(value)),
            None => ValueRef::LengthOnly(self.bytes),
        }
    }
}

/// Returns the keys on which a command depends, each with the longest value whose contents it
/// needs.
fn required_keys(command: &Command, full_value_max: usize) -> BTreeMap<&Bytes, usize> {
    let mut keys = BTreeMap::new();
    let mut need = |key, bytes: usize| {
        let most = keys.entry(key).or_insert(0);
        *most = bytes.max(*most);
    };
    match command {
        Command::Write { key, op } => need(
            key,
            match op {
                WriteOp::Put { .. } | WriteOp::Delete => 0,
                WriteOp::Cas { expect, .. } => compared(expect),
                WriteOp::Incr { .. } => DIGITS_MAX,
                WriteOp::Append { .. } => full_value_max,
            },
        ),
        Command::Batch(batch) | Command::Transaction(Transaction { batch, .. }) => {
            for condition in &batch.conditions {
                need(&condition.key, compared(&condition.expect));
            }
            for Change { key, op } in batch.changes.iter().chain(&batch.otherwise) {
                match op {
                    ChangeOp::Put { .. } => {}
                    ChangeOp::Delete | ChangeOp::PutKeepingTtl { .. } => need(key, 0),
                    ChangeOp::Incr { .. } => need(key, DIGITS_MAX),
                    ChangeOp::Append { .. } | ChangeOp::SetTtl { .. } => need(key, full_value_max),
                }
            }
            for key in &batch.reads {
                need(key, limits::VALUE_BYTES_MAX);
            }
        }
        Command::LoadRows(rows) => rows.iter().for_each(|row| need(&row.key, 0)),
        Command::Turn(turn) => turn
            .delivered()
            .iter()
            .for_each(|key| need(key, ROW_BYTES_MAX)),
        Command::OpenSession
        | Command::CloseSession(_)
        | Command::RaiseVersions(_)
        | Command::MirrorRows(_) => {}
    }
    keys
}

/// Returns the keys to which a command appends. The head must see whether their values are sealed.
fn appended_keys(command: &Command) -> BTreeSet<&Bytes> {
    if let Command::Write {
        key,
        op: WriteOp::Append { .. },
    } = command
    {
        return BTreeSet::from([key]);
    }
    let batches = batch_of(command).into_iter();
    let changes = batches.flat_map(|batch| batch.changes.iter().chain(&batch.otherwise));
    let appends = changes.filter(|change| matches!(change.op, ChangeOp::Append { .. }));
    appends.map(|change| &change.key).collect()
}

/// Returns the longest value that a condition must compare. A value of another length cannot match.
const fn compared(expect: &Expect) -> usize {
    match expect {
        Expect::Value(value) => value.len(),
        Expect::Version(_) | Expect::Absent | Expect::Present => 0,
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::batch::{Batch, Condition};

    use super::*;

    /// Returns the preread rows of `command` if every key has this value.
    fn prior(command: &Command, value: &Bytes) -> Result<PrereadRows, Refusal> {
        let read = PrereadRows::read(command, Seq::new(9), 100, |key| {
            Ok::<_, Refusal>(Some(StateRow {
                key: key.clone(),
                value: value.clone(),
                version: Seq::new(3),
                expires: None,
            }))
        });
        read.map(|prior| prior.expect("the command depends on rows"))
    }

    #[test]
    fn a_value_is_included_only_if_its_contents_are_needed() {
        let change = |key: &'static str, op| Change {
            key: key.into(),
            op,
        };
        let condition = |key: &'static str, expect| Condition {
            key: key.into(),
            expect,
        };
        let expected = |bytes| Expect::Value(vec![0; bytes].into());
        let (by, suffix) = (1, Bytes::from_static(b"s"));
        let command = Command::Batch(Batch {
            conditions: vec![
                condition("a", expected(101)),
                condition("b", expected(99)),
                condition("c", Expect::Present),
                condition("h", Expect::Present),
            ],
            changes: vec![
                change("d", ChangeOp::Delete),
                change("e", ChangeOp::Incr { by }),
                change("f", ChangeOp::Append { suffix }),
            ],
            otherwise: vec![change("g", ChangeOp::SetTtl { ttl: None })],
            reads: vec!["h".into()],
        });
        for (bytes, with) in [(60, "abefgh"), (100, "afgh"), (101, "ah"), (102, "h")] {
            let prior = prior(&command, &vec![0; bytes].into()).expect("little");
            assert!(prior.rows.iter().all(|row| row.bytes == bytes));
            let with_value = prior.rows.iter().filter(|row| row.value.is_some());
            let keys: Vec<u8> = with_value.flat_map(|row| row.key.to_vec()).collect();
            assert_eq!(keys, with.as_bytes(), "{bytes}");
            assert_eq!(prior.bytes(), bytes * with.len());
        }
    }

    #[test]
    fn a_batch_that_reads_too_much_is_refused_before_all_of_it_is_loaded() {
        let key = |n: usize| Bytes::from(n.to_string());
        let command = Command::Batch(Batch {
            reads: (0..limits::BATCH_OPS_MAX).map(key).collect(),
            ..Batch::default()
        });
        let long = Bytes::from(vec![0; limits::VALUE_BYTES_MAX]);
        assert_eq!(prior(&command, &long), Err(Refusal::ReadsTooLarge));
    }
}
