//! The growth of a command: the keys and values that it writes, less those that it replaces or
//! deletes. It is judged by the rows that the head has read anyway, so that a put pays for a read
//! only if it would otherwise be refused.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::batch::{Batch, Change, ChangeOp};
use catena_proto::counter::DIGITS_MAX;
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::{Transaction, batch_of};

use super::batch::first_failed;
use super::decide::{CurrentRow, condition_holds};
use super::shortage::required_keys;
use super::stamps::Stamps;
use crate::replica::Refusal;

/// A request that may need space.
#[derive(Clone, Copy)]
pub(in crate::replica) enum Proposal<'a> {
    Command(&'a Command),
    /// One shard's part of a transaction.
    Part(&'a Transaction),
}

/// The most that a change writes.
#[derive(Clone, Copy)]
enum Written {
    Nothing,
    Deletion,
    /// A value of this length.
    Value(usize),
    /// An appended suffix of this length.
    Suffix(usize),
}

impl Written {
    const fn by_change(op: &ChangeOp) -> Self {
        match op {
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
                Self::Value(value.len())
            }
            ChangeOp::Incr { .. } => Self::Value(DIGITS_MAX),
            ChangeOp::Append { suffix } => Self::Suffix(suffix.len()),
            ChangeOp::SetTtl { .. } => Self::Nothing,
            ChangeOp::Delete => Self::Deletion,
        }
    }

    const fn by_write(op: &WriteOp) -> Self {
        match op {
            WriteOp::Put { value } | WriteOp::Cas { value, .. } => Self::Value(value.len()),
            WriteOp::Incr { .. } => Self::Value(DIGITS_MAX),
            WriteOp::Append { suffix } => Self::Suffix(suffix.len()),
            WriteOp::Delete => Self::Deletion,
        }
    }

    /// Returns the new size of a row of `old_bytes`. A missing row has the size 0.
    fn row_bytes(self, key: &[u8], old_bytes: u64) -> u64 {
        match self {
            Self::Nothing => old_bytes,
            Self::Deletion => 0,
            Self::Value(bytes) => (key.len() + bytes) as u64,
            Self::Suffix(bytes) => old_bytes.max(key.len() as u64) + bytes as u64,
        }
    }
}

impl<'a> Proposal<'a> {
    pub(super) const fn transaction(self) -> Option<&'a Transaction> {
        match self {
            Self::Command(Command::Transaction(transaction)) | Self::Part(transaction) => {
                Some(transaction)
            }
            Self::Command(_) => None,
        }
    }

    pub(super) const fn batch(self) -> Option<&'a Batch> {
        match self {
            Self::Command(command) => batch_of(command),
            Self::Part(part) => Some(&part.batch),
        }
    }

    /// Calls `visit` with each key that may change, and with its size if its row is new.
    pub(super) fn each_row(self, mut visit: impl FnMut(&Bytes, u64)) {
        match (self, self.batch()) {
            (_, Some(batch)) => {
                for Change { key, op } in batch.changes.iter().chain(&batch.otherwise) {
                    visit(key, Written::by_change(op).row_bytes(key, 0));
                }
            }
            (Self::Command(Command::Write { key, op }), _) => {
                visit(key, Written::by_write(op).row_bytes(key, 0))
            }
            (Self::Command(Command::LoadRows(rows)), _) => {
                for row in rows {
                    visit(&row.key, (row.key.len() + row.value.len()) as u64);
                }
            }
            (Self::Command(Command::MirrorRows(mirror)), _) => {
                for change in &mirror.rows {
                    visit(&change.key, change.bytes() as u64);
                }
            }
            _ => {}
        }
    }
}

/// The sizes of the rows that a command changes, with their keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sizes {
    pub(super) old_bytes: u64,
    pub(super) new_bytes: u64,
    /// The part of `new_bytes` that is not keys.
    pub(super) value_bytes: u64,
    pub(super) creates_row: bool,
}

impl Sizes {
    pub(super) const fn growth_bytes(self) -> u64 {
        self.new_bytes.saturating_sub(self.old_bytes)
    }
}

type CurrentRows<'a, 'row> = &'a dyn Fn(&Bytes) -> Result<Option<CurrentRow<'row>>, Refusal>;

/// The head's knowledge of the rows against which a command is judged.
pub(super) struct KnownRows<'a, 'row> {
    /// Returns a row that was read for the command.
    pub(super) current: CurrentRows<'a, 'row>,
    /// True if that includes the rows that plain puts replace.
    pub(super) has_replaced_rows: bool,
    /// Returns a lower bound on the size of any other row.
    pub(super) unread_bytes: &'a dyn Fn(&[u8]) -> u64,
    /// Selects the keys that count.
    pub(super) counts: &'a dyn Fn(&[u8]) -> bool,
    pub(super) stamps: &'a Stamps,
}

impl KnownRows<'_, '_> {
    /// Returns the growth of a command, or 0 if it frees as much as it writes.
    pub(super) fn growth_bytes(&self, proposal: Proposal<'_>) -> Result<u64, Refusal> {
        if let Some(batch) = proposal.batch() {
            let [then, otherwise] = self.sizes_of(batch)?.map(Sizes::growth_bytes);
            return Ok(then.max(otherwise));
        }
        let mut sizes = Sizes::default();
        match proposal {
            Proposal::Command(Command::Write { key, op }) => {
                if let WriteOp::Cas { expect, .. } = op
                    && *expect != Expect::Absent
                    && !condition_holds(expect, (self.current)(key)?.as_ref())?
                {
                    return Ok(0);
                }
                self.add(&mut sizes, key, Written::by_write(op), op.needs_prior())?;
            }
            Proposal::Command(Command::LoadRows(rows)) => {
                for row in rows {
                    self.add(&mut sizes, &row.key, Written::Value(row.value.len()), false)?;
                }
            }
            _ => {}
        }
        Ok(sizes.growth_bytes())
    }

    /// Returns the sizes for each branch. A condition in another shard can always select the second.
    pub(super) fn sizes_of(&self, batch: &Batch) -> Result<[Sizes; 2], Refusal> {
        let (read, required) = (BTreeSet::from_iter(batch.keys_read()), required_keys(batch));
        let may_free =
            |change: &Change| change.op == ChangeOp::Delete || required.contains(&change.key);
        // The rows that the batch would have freed may be gone. Its client must learn of the
        // conflict, and not of a lack of space.
        let is_outdated = batch.changes.iter().any(may_free)
            && first_failed(&batch.conditions, self.stamps, self.current)?.is_some();
        let mut sizes = [Sizes::default(); 2];
        let branches = sizes.iter_mut().zip([&batch.changes, &batch.otherwise]);
        for (sizes, changes) in branches.skip(is_outdated.into()) {
            for Change { key, op } in changes {
                self.add(sizes, key, Written::by_change(op), read.contains(key))?;
            }
        }
        Ok(sizes)
    }

    fn add(
        &self,
        sizes: &mut Sizes,
        key: &Bytes,
        written: Written,
        is_read: bool,
    ) -> Result<(), Refusal> {
        if !(self.counts)(key) {
            return Ok(());
        }
        let old_bytes = if is_read || self.has_replaced_rows {
            (self.current)(key)?.map_or(0, |row| (key.len() + row.bytes()) as u64)
        } else {
            (self.unread_bytes)(key)
        };
        let new_bytes = written.row_bytes(key, old_bytes);
        sizes.old_bytes += old_bytes;
        sizes.new_bytes += new_bytes;
        sizes.value_bytes += new_bytes.saturating_sub(key.len() as u64);
        sizes.creates_row |= old_bytes == 0 && new_bytes > 0;
        Ok(())
    }
}
