//! What a request brings along of the engine's rows: as much of each as its decision looks at.
//!
//! Requests wait in queues with it. So a long value comes along only if all of it is read; else its length says enough.

use std::collections::BTreeMap;

use std::borrow::Cow;

use bytes::Bytes;
use catena_proto::batch::{Change, ChangeOp};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits;
use catena_proto::message::StateRow;
use catena_proto::op::{Command, Expect, WriteOp};

use super::Refusal;
use super::decide::{DIGITS_MAX, ValueRef};

/// Bytes of values that come along with one request: what it reads, what it compares and what it changes have the limit of
/// a batch each.
const VALUES_BYTES_MAX: usize = 3 * limits::BATCH_BYTES_MAX;

/// Rows as read from the engine before a request was handed in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrereadRows {
    pub(super) as_of: Seq,
    /// In key order; a key that was read and is not here is absent.
    rows: Vec<PrereadRow>,
}

/// A row, as far as a decision looks at it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PrereadRow {
    key: Bytes,
    /// `None` if it is too long to be looked at.
    pub(super) value: Option<Bytes>,
    /// The length of its value.
    bytes: usize,
    pub(super) version: Seq,
    pub(super) expires: Option<LogTime>,
}

impl PrereadRows {
    /// Reads what `command` is decided by, each key once; `None` if nothing is.
    ///
    /// `as_of` is the replica's applied position from *before* the first read: the rows are at least this new.
    /// Values up to `full_value_max` bytes are logged whole after an append.
    ///
    /// # Errors
    /// Those of `read`; [`Refusal::ReadsTooLarge`].
    pub fn read<E: From<Refusal>>(
        command: &Command,
        as_of: Seq,
        full_value_max: usize,
        mut read: impl FnMut(&Bytes) -> Result<Option<StateRow>, E>,
    ) -> Result<Option<Self>, E> {
        if !command.needs_prior() {
            return Ok(None);
        }
        let mut prior = Self {
            as_of,
            rows: Vec::new(),
        };
        let mut bytes = 0;
        for (key, needed_bytes) in needed_bytes(command, full_value_max) {
            let Some(row) = read(key)? else { continue };
            let row = PrereadRow::new(row, needed_bytes);
            bytes += row.value.as_ref().map_or(0, Bytes::len);
            if bytes > VALUES_BYTES_MAX {
                return Err(Refusal::ReadsTooLarge.into());
            }
            prior.rows.push(row);
        }
        Ok(Some(prior))
    }

    /// What was read of a key.
    pub(super) fn row(&self, key: &[u8]) -> Option<&PrereadRow> {
        let at = self.rows.binary_search_by(|row| row.key[..].cmp(key));
        self.rows.get(at.ok()?)
    }

    /// Bytes of the values that came along.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = self.rows.iter().filter_map(|row| row.value.as_ref());
        values.map(Bytes::len).sum()
    }
}

impl PrereadRow {
    /// A row of which values up to `needed_bytes` bytes are looked at.
    pub(super) fn new(row: StateRow, needed_bytes: usize) -> Self {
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

/// The keys that decide about a command, in order, each with the length up to which its value is looked at.
fn needed_bytes(command: &Command, full_value_max: usize) -> BTreeMap<&Bytes, usize> {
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
        Command::Batch(batch) => {
            for condition in &batch.conditions {
                need(&condition.key, compared(&condition.expect));
            }
            for Change { key, op } in batch.changes.iter().chain(&batch.otherwise) {
                match op {
                    ChangeOp::Put { .. } => {}
                    ChangeOp::Delete => need(key, 0),
                    ChangeOp::Incr { .. } => need(key, DIGITS_MAX),
                    ChangeOp::Append { .. } | ChangeOp::SetTtl { .. } => need(key, full_value_max),
                }
            }
            for key in &batch.reads {
                need(key, limits::VALUE_BYTES_MAX);
            }
        }
        Command::OpenSession | Command::CloseSession(_) => {}
    }
    keys
}

/// A value of another length than the expected one is another value.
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

    /// What comes along with `command` if every key has this value.
    fn prior(command: &Command, value: &Bytes) -> Result<PrereadRows, Refusal> {
        let read = PrereadRows::read(command, Seq::new(9), 100, |key| {
            Ok::<_, Refusal>(Some(StateRow {
                key: key.clone(),
                value: value.clone(),
                version: Seq::new(3),
                expires: None,
            }))
        });
        read.map(|prior| prior.expect("rows decide"))
    }

    #[test]
    fn a_value_comes_along_only_if_it_is_looked_at() {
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
